//! What a fabric makes of a drive that is slow, forgetful, taken over or forgotten, in simulated time.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::Device;
use weft_block::memory::MemoryDrive;
use weft_incarnation::fabric::{Fabric, IncarnationIdentity};
use weft_incarnation::metadata::{Metadata, ReplyFuture};
use weft_incarnation::published::Published;
use weft_incarnation::transport::{DriveTransport, FenceError, ReservationKey, ReservationReport};
use weft_proto::band::{Band, EpochGrant, Replacement};
use weft_proto::id::{DriveId, HostId, IncarnationId, VolumeId};
use weft_state::command::BandRequest;
use weft_state::command::ReplacementRequest;
use weft_state::{Command, Refusal, Reply};
use weft_volume::seams::{Drives as _, Env as _, Lease as _};
use weft_volume::testing::World;

const DRIVE: DriveId = DriveId(1);
const OWN: ReservationKey = ReservationKey(7);
const HOST: HostId = HostId([7; 16]);
const VICTIM: ReservationKey = ReservationKey(9);

/// A drive that does as it is told.
struct Told {
    registered: Cell<u32>,
    registrants: RefCell<Vec<(HostId, ReservationKey)>>,
    lost_reservation: Cell<bool>,
    /// Has its reservation put back in force by whoever asks.
    restores: Cell<bool>,
    /// Completes registrations too late to be heard.
    is_late: Cell<bool>,
    /// Cannot store who is registered.
    forgetful: Cell<bool>,
    /// Removes a victim, and gives up waiting for its commands.
    interrupts: Cell<bool>,
    /// The number of the connection, if it is an external target.
    connection: Cell<Option<u64>>,
    /// Whether an external target confirms that a victim's commands have ended.
    confirms: Cell<bool>,
    /// Keeps its completions for later.
    hangs: Rc<Published<bool>>,
}

impl Default for Told {
    fn default() -> Self {
        Self {
            registered: Cell::new(0),
            registrants: RefCell::default(),
            lost_reservation: Cell::new(false),
            restores: Cell::new(false),
            is_late: Cell::new(false),
            forgetful: Cell::new(false),
            interrupts: Cell::new(false),
            connection: Cell::new(None),
            confirms: Cell::new(false),
            hangs: Published::new(false),
        }
    }
}

type Fenced<T> = LocalBoxFuture<'static, Result<T, FenceError>>;

impl Told {
    fn complete<T: 'static>(&self, value: Result<T, FenceError>) -> Fenced<T> {
        let mut hangs = self.hangs.subscribe();
        async move {
            while *hangs.borrow_and_update() {
                hangs.changed().await;
            }
            value
        }
        .boxed_local()
    }

    fn forget_everybody(&self) {
        self.registrants.borrow_mut().clear();
    }
}

/// The way to it.
struct Way(Rc<Told>);

impl DriveTransport for Way {
    fn device(&self) -> Option<Device> {
        Some(MemoryDrive::new(4096, 16))
    }

    fn connection_number(&self) -> Option<u64> {
        self.0.connection.get()
    }

    fn confirm_fence(&self, _own: ReservationKey, _victim: ReservationKey) -> Option<Fenced<()>> {
        let confirmed = self.0.confirms.get().then_some(());
        let fenced = self.0.complete(confirmed.ok_or(FenceError::Unreachable));
        self.0.connection.get().map(|_| fenced)
    }

    fn restore_reservation(&self) -> Fenced<()> {
        if self.0.restores.get() {
            self.0.lost_reservation.set(false);
        }
        self.0.complete(Ok(()))
    }

    fn register(&self, own: ReservationKey) -> Fenced<()> {
        self.0.registered.set(self.0.registered.get() + 1);
        self.0.registrants.borrow_mut().push((HOST, own));
        self.0.complete(match self.0.is_late.get() {
            true => Err(FenceError::Unreachable),
            false => Ok(()),
        })
    }

    fn report(&self) -> Fenced<ReservationReport> {
        self.0.complete(Ok(ReservationReport {
            in_force: !self.0.lost_reservation.get(),
            registrants: self.0.registrants.borrow().clone(),
        }))
    }

    fn preempt_and_abort(&self, _own: ReservationKey, victim: ReservationKey) -> Fenced<()> {
        let mut registrants = self.0.registrants.borrow_mut();
        let before = registrants.len();
        registrants.retain(|(_, key)| *key != victim);
        let found = registrants.len() < before;
        self.0.complete(match (self.0.forgetful.get(), found) {
            // Internal Error.
            (true, _) => Err(FenceError::Refused { status: 0x006 }),
            // Command Interrupted.
            (false, true) if self.0.interrupts.get() => Err(FenceError::Refused { status: 0x021 }),
            (false, true) => Ok(()),
            (false, false) => Err(FenceError::Conflict),
        })
    }
}

struct Scene {
    world: Rc<World>,
    life: IncarnationId,
    fabric: Rc<Fabric>,
    drive: Rc<Told>,
}

impl Scene {
    fn new() -> Self {
        let world = World::new(1);
        let life = world.incarnation();
        let identity = IncarnationIdentity {
            incarnation: IncarnationId(3),
            host_id: HOST,
            key: OWN,
        };
        let fabric = Fabric::new(identity, world.env(life));
        let drive = Rc::new(Told::default());
        fabric.add(DRIVE, Rc::new(Way(Rc::clone(&drive))));
        Self {
            world,
            life,
            fabric,
            drive,
        }
    }

    /// A scene with an external target at which this incarnation is registered.
    fn external() -> Self {
        let scene = Self::new();
        scene.drive.connection.set(Some(1));
        scene.pass(500);
        assert!(scene.fabric.device(DRIVE).is_some());
        scene
    }

    /// Lets Raft reply that this incarnation is alive, or dead.
    fn let_raft_reply(&self, is_alive: bool) {
        let reply = match is_alive {
            true => Ok(Reply::Unchanged),
            false => Err(Refusal::IncarnationIsDead(IncarnationId(3))),
        };
        let keep = Rc::clone(&self.fabric).keep_registrations_on_record(Rc::new(Says(reply)));
        self.world.env(self.life).spawn(Box::pin(keep));
        self.pass(1_000);
    }

    fn pass(&self, milliseconds: u64) {
        self.world
            .run_for(Duration::from_millis(milliseconds))
            .expect("the world goes on");
    }

    fn is_fenced(&self) -> bool {
        self.fabric.wait_until_fenced().now_or_never().is_some()
    }

    fn fence(&self) -> Result<(), FenceError> {
        let fabric = Rc::clone(&self.fabric);
        let fence = async move { fabric.fence(DRIVE, VICTIM).await };
        self.world.block_on(self.life, fence).expect("the world goes on")
    }
}

#[test]
fn an_incarnation_registers_once_and_keeps_its_lease_by_polling() {
    let scene = Scene::new();
    scene.pass(2000);
    assert_eq!(scene.drive.registered.get(), 1);
    assert!(scene.fabric.device(DRIVE).is_some());
    let confirmed = scene.fabric.confirmed_at(DRIVE).expect("the drive was looked at");
    assert!(scene.world.now() <= confirmed.after(Duration::from_millis(300)));
    scene.drive.hangs.replace(true);
    scene.pass(2000);
    let stale = scene.fabric.confirmed_at(DRIVE).expect("it was");
    assert!(
        stale <= confirmed.after(Duration::from_millis(300)),
        "no answer confirms nothing"
    );
    assert!(!scene.is_fenced());
}

#[test]
fn a_registration_that_is_missing_ends_the_incarnation_and_is_not_made_again() {
    let scene = Scene::new();
    scene.pass(500);
    scene.drive.forget_everybody();
    scene.pass(1000);
    assert!(scene.is_fenced());
    assert_eq!(scene.drive.registered.get(), 1);
}

#[test]
fn a_drive_that_lost_its_reservation_is_not_trusted_and_fences_nobody() {
    let scene = Scene::new();
    scene.pass(500);
    scene.drive.lost_reservation.set(true);
    scene.drive.forget_everybody();
    scene.pass(1000);
    assert!(!scene.is_fenced(), "it says nothing of who was fenced");
    assert!(scene.fabric.device(DRIVE).is_none());
    assert_eq!(scene.fence(), Err(FenceError::NotRegistered));
}

/// What Raft says to this incarnation.
struct Says(Result<Reply, Refusal>);

impl Metadata for Says {
    fn propose(&self, command: Command) -> ReplyFuture<Reply> {
        let recorded = matches!(command, Command::RecordRegistrations { .. });
        assert!(recorded, "{command:?}");
        let said = self.0.clone();
        async move { said.map_err(Into::into) }.boxed_local()
    }

    fn grant_bands(&self, _: BandRequest) -> ReplyFuture<Vec<Band>> {
        unreachable!()
    }

    fn grant_replacement(&self, _: ReplacementRequest) -> ReplyFuture<Replacement> {
        unreachable!()
    }

    fn epoch_grant(&self, _: VolumeId) -> ReplyFuture<Option<EpochGrant>> {
        unreachable!()
    }

    fn bands(&self, _: VolumeId) -> ReplyFuture<Option<Vec<Band>>> {
        unreachable!()
    }
}

/// An external target that loses power does that, and whoever lives goes on with what lies there.
#[test]
fn a_drive_that_forgot_everybody_is_trusted_again_once_raft_knows_that_nobody_fenced_this_incarnation_there()
{
    let dead = Refusal::IncarnationIsDead(IncarnationId(3));
    for (said, trusted) in [(Ok(Reply::Unchanged), true), (Err(dead), false)] {
        let scene = Scene::new();
        scene.pass(500);
        scene.drive.lost_reservation.set(true);
        scene.drive.forget_everybody();
        scene.drive.restores.set(true);
        scene.pass(9_000);
        assert_eq!(scene.drive.registered.get(), 1, "others may not have noticed yet");
        scene.pass(3_000);
        assert_eq!(scene.drive.registered.get(), 2);
        assert!(scene.fabric.device(DRIVE).is_none(), "nobody has asked Raft");
        assert_eq!(scene.fence(), Err(FenceError::NotRegistered));
        let keep = Rc::clone(&scene.fabric).keep_registrations_on_record(Rc::new(Says(said)));
        scene.world.env(scene.life).spawn(Box::pin(keep));
        scene.pass(1_000);
        assert_eq!(scene.fabric.device(DRIVE).is_some(), trusted);
        assert!(!scene.is_fenced());
        assert_eq!(scene.drive.registered.get(), 2);
    }
}

/// What was registered is in the next report, whether the command completed or not.
#[test]
fn raft_is_asked_of_a_registration_whose_completion_was_lost() {
    let scene = Scene::new();
    scene.pass(500);
    scene.drive.lost_reservation.set(true);
    scene.drive.forget_everybody();
    scene.drive.restores.set(true);
    scene.drive.is_late.set(true);
    let dead = Refusal::IncarnationIsDead(IncarnationId(3));
    let keep = Rc::clone(&scene.fabric).keep_registrations_on_record(Rc::new(Says(Err(dead))));
    scene.world.env(scene.life).spawn(Box::pin(keep));
    scene.pass(15_000);
    assert_eq!(scene.drive.registered.get(), 2);
    assert!(scene.fabric.device(DRIVE).is_none(), "somebody fenced it there");
}

#[test]
fn what_a_forgotten_drive_returns_counts_for_nothing() {
    let scene = Scene::new();
    scene.pass(500);
    // A poll of it is under way, and would not find the registration.
    scene.drive.forget_everybody();
    scene.drive.hangs.replace(true);
    scene.pass(350);
    scene.fabric.remove(DRIVE);
    scene.drive.hangs.replace(false);
    scene.pass(2000);
    assert!(!scene.is_fenced());
    assert!(scene.fabric.known().is_empty());
    let fabric = Rc::downgrade(&scene.fabric);
    drop(scene.fabric);
    scene
        .world
        .run_for(Duration::from_secs(1))
        .expect("the world goes on");
    assert!(fabric.upgrade().is_none(), "nobody attends the drive any more");
}

#[test]
fn a_key_that_is_not_found_is_fenced_where_the_reservation_is_in_force() {
    let scene = Scene::new();
    scene.pass(500);
    scene
        .drive
        .registrants
        .borrow_mut()
        .push((HostId([9; 16]), VICTIM));
    assert_eq!(scene.fence(), Ok(()));
    assert_eq!(scene.fence(), Ok(()), "fenced by somebody before");
    scene.drive.lost_reservation.set(true);
    assert_eq!(scene.fence(), Err(FenceError::NotInForce));
}

#[test]
fn a_victim_that_would_be_back_after_a_restart_is_not_fenced() {
    let scene = Scene::new();
    scene.pass(500);
    scene
        .drive
        .registrants
        .borrow_mut()
        .push((HostId([9; 16]), VICTIM));
    scene.drive.forgetful.set(true);
    assert_eq!(scene.fence(), Err(FenceError::Refused { status: 0x006 }));
    assert_eq!(
        scene.fence(),
        Err(FenceError::Refused { status: 0x006 }),
        "though its key is gone from the report"
    );
    scene.drive.forgetful.set(false);
    assert_eq!(scene.fence(), Ok(()));
}

#[test]
fn a_drive_that_does_not_respond_within_half_a_second_is_not_fenced() {
    let scene = Scene::new();
    scene.pass(500);
    scene.drive.hangs.replace(true);
    let before = scene.world.now();
    assert_eq!(scene.fence(), Err(FenceError::Unreachable));
    assert_eq!(scene.world.now(), before.after(Duration::from_millis(500)));
}

#[test]
fn the_conflict_after_an_interrupted_preempt_is_no_fence() {
    let scene = Scene::new();
    scene.pass(500);
    scene
        .drive
        .registrants
        .borrow_mut()
        .push((HostId([9; 16]), VICTIM));
    scene.drive.interrupts.set(true);
    assert_eq!(scene.fence(), Err(FenceError::Refused { status: 0x021 }));
    assert!(scene.fence().is_err());
}

/// Another agent's preempt has removed the key, and may have been interrupted.
#[test]
fn a_key_that_an_external_target_does_not_find_is_fenced_only_once_that_is_confirmed() {
    let scene = Scene::external();
    assert!(scene.fence().is_err());
    scene.drive.confirms.set(true);
    assert_eq!(scene.fence(), Ok(()));
}

#[test]
fn a_registration_that_a_restarted_target_lacks_is_restored_only_by_a_live_incarnation() {
    for is_alive in [true, false] {
        let scene = Scene::external();
        scene.drive.forget_everybody();
        scene.drive.connection.set(Some(2));
        scene.pass(2_000);
        assert!(!scene.is_fenced() && scene.fabric.device(DRIVE).is_none());
        assert_eq!(scene.drive.registered.get(), 1, "Raft has not replied yet");
        scene.let_raft_reply(is_alive);
        assert_eq!(scene.fabric.device(DRIVE).is_some(), is_alive);
        assert_eq!(scene.drive.registered.get(), if is_alive { 2 } else { 1 });
    }
}

/// The incarnation may have been fenced since that list was written.
#[test]
fn a_registration_that_a_restarted_target_has_gives_a_dead_incarnation_no_access_and_no_lease() {
    for is_alive in [true, false] {
        let scene = Scene::external();
        let confirmed = scene.fabric.confirmed_at(DRIVE);
        scene.drive.connection.set(Some(2));
        assert!(scene.fabric.device(DRIVE).is_none());
        scene.pass(1_000);
        scene.let_raft_reply(is_alive);
        assert_eq!(scene.fabric.device(DRIVE).is_some(), is_alive);
        assert_eq!(scene.fabric.confirmed_at(DRIVE) > confirmed, is_alive);
    }
}

#[test]
fn a_registration_that_vanishes_under_one_connection_to_an_external_target_is_a_fence() {
    let scene = Scene::external();
    scene.drive.forget_everybody();
    scene.pass(1_000);
    assert!(scene.is_fenced());
}

/// The incarnation may have been fenced between its two registrations.
#[test]
fn a_drive_that_has_moved_is_trusted_only_by_a_live_incarnation() {
    for is_alive in [true, false] {
        let scene = Scene::new();
        scene.pass(500);
        scene.fabric.remove(DRIVE);
        scene.drive.forget_everybody();
        scene.fabric.add(DRIVE, Rc::new(Way(Rc::clone(&scene.drive))));
        scene.pass(1_000);
        scene.let_raft_reply(is_alive);
        assert_eq!(scene.fabric.device(DRIVE).is_some(), is_alive);
    }
}

#[test]
fn a_drive_without_a_lease_rests_and_is_checked_at_once_when_one_needs_it() {
    let scene = Scene::new();
    // Just before the next check of a resting drive.
    scene.pass(10_400);
    let age = || scene.world.now().since(scene.fabric.confirmed_at(DRIVE).unwrap());
    assert!(!scene.fabric.has_lost(DRIVE, Duration::from_millis(500)));
    assert!(age() > Duration::from_secs(1), "{:?}", age());
    for _ in 0..30 {
        scene.pass(1);
        assert!(age() <= Duration::from_millis(300), "{:?}", age());
        scene.pass(900);
    }
}

impl Scene {
    /// Adds the drive anew, to this fabric and to that of a second thread. That one has a connection of its own.
    fn with_follower(&self) -> (Rc<Fabric>, Rc<Told>) {
        let follower = Fabric::follower(self.fabric.link(), self.world.env(self.life));
        let connection = Rc::new(Told::default());
        connection.connection.set(self.drive.connection.get());
        let confirmation = self.fabric.add(DRIVE, Rc::new(Way(Rc::clone(&self.drive))));
        follower.add_confirmed(DRIVE, Rc::new(Way(Rc::clone(&connection))), confirmation);
        self.let_raft_reply(true);
        assert!(follower.device(DRIVE).is_some());
        (follower, connection)
    }
}

#[test]
fn a_follower_never_registers_and_uses_a_drive_only_while_the_first_thread_does() {
    let scene = Scene::new();
    let (follower, connection) = scene.with_follower();
    assert_eq!(connection.registered.get(), 0);
    assert_eq!(follower.confirmed_at(DRIVE), scene.fabric.confirmed_at(DRIVE));
    scene
        .drive
        .registrants
        .borrow_mut()
        .push((HostId([9; 16]), VICTIM));
    let fencing = Rc::clone(&follower);
    let fenced = scene
        .world
        .block_on(scene.life, async move { fencing.fence(DRIVE, VICTIM).await });
    assert_eq!(fenced.unwrap(), Ok(()));
    assert!(
        scene
            .drive
            .registrants
            .borrow()
            .iter()
            .all(|(_, key)| *key != VICTIM)
    );
    scene.fabric.remove(DRIVE);
    assert!(follower.device(DRIVE).is_none() && follower.confirmed_at(DRIVE).is_none());
    follower.give_up();
    scene.pass(1);
    assert!(scene.is_fenced());
}

#[test]
fn a_follower_that_has_reconnected_to_an_external_target_waits_for_a_later_check() {
    let scene = Scene::external();
    let (follower, connection) = scene.with_follower();
    // The first thread has not noticed yet that the target has restarted.
    scene.drive.hangs.replace(true);
    connection.connection.set(Some(2));
    scene.pass(2_000);
    assert!(scene.fabric.device(DRIVE).is_some() && follower.device(DRIVE).is_none());
    scene.drive.hangs.replace(false);
    scene.pass(1_000);
    assert!(follower.device(DRIVE).is_some());
}
