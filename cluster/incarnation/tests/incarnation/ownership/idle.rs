//! Idle volumes: what they cost, and what makes them active again.

use weft_buffer::PooledFuture;
use weft_proto::units::LbaRange;
use weft_volume::scheduler::Scheduler;
use weft_volume::seams::Timestamp;

use super::*;

/// Counts the readings of the clock, the timers and the tasks. Every check of an engine's lease reads the clock.
struct Counting {
    inner: Rc<dyn Env>,
    calls: Rc<Cell<u64>>,
}

impl Counting {
    fn counted(&self) -> &dyn Env {
        self.calls.update(|calls| calls + 1);
        &*self.inner
    }
}

impl Env for Counting {
    fn now(&self) -> Timestamp {
        self.counted().now()
    }

    fn sleep_until(&self, deadline: Timestamp) -> PooledFuture<()> {
        self.counted().sleep_until(deadline)
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        self.counted().spawn(task);
    }

    fn scheduler(&self) -> Rc<Scheduler> {
        self.inner.scheduler()
    }

    fn random_u64(&self) -> u64 {
        self.inner.random_u64()
    }
}

impl Scene {
    fn run_for(&self, millis: u64) {
        let result = self.world.run_for(Duration::from_millis(millis));
        result.expect("the world goes on");
    }

    fn start_periodic_work(&self) {
        let incarnation = self.world.incarnation();
        let env = self.world.env(incarnation);
        env.spawn(Box::pin(Rc::clone(&self.ownership).heal()));
        env.spawn(Box::pin(Rc::clone(&self.ownership).keep_within_bounds()));
    }

    fn wait_until_idle(&self) {
        self.run_for(30_000);
        let shown = self.shown.0.borrow();
        let active = shown.keys().filter(|volume| !self.ownership.is_idle(**volume));
        assert_eq!(Vec::from_iter(active), [&VOLUME; 0]);
    }
}

#[test]
fn more_idle_volumes_add_no_periodic_work() {
    let calls = Rc::<Cell<u64>>::default();
    let scene = Scene::with_env(|inner| {
        let calls = Rc::clone(&calls);
        Rc::new(Counting { inner, calls })
    });
    scene.start_periodic_work();
    take_over(&scene.service);
    let calls_with = |added: std::ops::RangeInclusive<u64>| {
        for volume in added.clone().map(VolumeId) {
            add_volume(&scene.service, volume, PoolId(1));
            take_over_volume(&scene.service, volume);
        }
        scene.follow();
        scene.wait_until_idle();
        assert_eq!(scene.shown.0.borrow().len() as u64, *added.end());
        calls.set(0);
        scene.run_for(90_000);
        calls.get()
    };
    // The roots of more than eight volumes would exceed the bound on the logs of this node.
    let few = calls_with(2..=2);
    let many = calls_with(3..=8);
    // One call in each second for each added volume would make 540.
    assert!(many < few + 90, "{few} calls with 2 volumes, and {many} with 8");
}

#[test]
fn roots_that_alone_exceed_the_bound_on_logs_are_not_written_again() {
    let scene = Scene::new();
    scene.start_periodic_work();
    take_over(&scene.service);
    for volume in (2..=10).map(VolumeId) {
        add_volume(&scene.service, volume, PoolId(1));
        take_over_volume(&scene.service, volume);
    }
    scene.follow();
    scene.wait_until_idle();
    let engines = Vec::from_iter((1..=10).map(|volume| scene.engine(VolumeId(volume))));
    assert!(engines.iter().map(Engine::log_bytes).sum::<u64>() > NODE_LOG_BYTES);
    assert!(engines.iter().all(|engine| engine.stats().checkpoints == 1));
}

#[test]
fn a_read_a_change_of_the_map_and_a_silent_drive_each_make_a_volume_active() {
    let scene = Scene::new();
    scene.start_periodic_work();
    take_over(&scene.service);
    scene.follow();
    let engine = scene.engine(VOLUME);

    scene.wait_until_idle();
    let range = LbaRange {
        start: Lba(0),
        count: 1,
    };
    let reader = engine.clone();
    let read = async move { reader.read(range).await.is_ok() };
    let read = scene.world.block_on(scene.world.incarnation(), read);
    assert!(read.expect("the world goes on"));
    scene.run_for(1);
    assert!(!scene.ownership.is_idle(VOLUME));

    scene.wait_until_idle();
    add_pool_with_volume(&scene.service, VolumeId(2), DriveClass::Tlc);
    scene.run_for(1);
    assert!(!scene.ownership.is_idle(VOLUME));

    scene.wait_until_idle();
    scene.cut.set(true);
    for _ in 0..200 {
        scene.run_for(10);
        assert!(engine.is_leased() || !scene.ownership.is_idle(VOLUME));
    }
    assert!(!scene.ownership.report().volumes[&VOLUME].leased);
}
