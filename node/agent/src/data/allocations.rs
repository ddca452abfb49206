//! Tests that the data path does not allocate per command, using the benchmarks' load generators.
//!
//! The whole data path runs on the test's thread: target or emulated controller, route, engine, initiator, and the
//! targets of six drives. Buffer pools allocate while they fill, and bands, checkpoints and timers allocate now and
//! then. So each test sends rounds of commands until one round allocates nothing, which cannot happen if every command
//! or stripe allocates.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::mpsc::channel;
use std::time::Duration;

use tokio::net::UnixListener;
use tokio::runtime::LocalRuntime;
use tokio::sync::Notify;
use tokio::task::spawn_local;
use weft_bench::testing::{
    Clock, DRIVE_BYTES, GEOMETRY, GUEST_DEPTH_MAX, Guest, GuestLoad, Host, Idle, Load, Workload, World,
    connect_drives, drive, hostnqn, noise, present, registry, subnqn,
};
use weft_block::Device;
use weft_block::drive::{Drive, DriveOptions, create_file};
use weft_block::memory::MemoryDrive;
use weft_initiator::HostIdentity;
use weft_proto::id::HostId;
use weft_proto::units::{BLOCK_BYTES, MIB};
use weft_target::vfio_user::{self, Attachment, Doorbells};
use weft_target::{Source, serve};
use weft_volume::settings::Settings;

use crate::data::env::TokioEnv;
use crate::data::route::{Served, Slot};

const BLOCKS: u64 = MIB / BLOCK_BYTES as u64;
const ROUNDS_MAX: usize = 300;

/// Sends rounds from another thread while this one serves, until a round allocates nothing on this thread.
fn assert_no_allocation<Round: FnMut()>(
    runtime: &LocalRuntime,
    name: &str,
    connect: impl FnOnce() -> Round + Send,
) {
    /// Signals the end of a round when dropped, so also if the round panics.
    struct Ended<'a>(&'a Notify);
    impl Drop for Ended<'_> {
        fn drop(&mut self) {
            self.0.notify_one();
        }
    }
    let ended = Notify::new();
    std::thread::scope(|scope| {
        let (start, started) = channel::<Ended<'_>>();
        scope.spawn(move || {
            let mut round = connect();
            started.into_iter().for_each(|_ended| round());
        });
        let mut fewest = u64::MAX;
        for _ in 0..ROUNDS_MAX {
            start.send(Ended(&ended)).expect("the host thread is running");
            let counted = allocation_counter::measure(|| runtime.block_on(ended.notified()));
            fewest = fewest.min(counted.count_total);
            if fewest == 0 {
                return;
            }
        }
        panic!("{name}: every round took {fewest} allocations or more");
    });
}

/// Checks reads and writes of 4 and 128 KiB, at QD1 and at higher depths.
fn assert_no_allocation_over_tcp(runtime: &LocalRuntime, source: Source) {
    let address = runtime.block_on(listen(source));
    for (blocks, depth) in [(1, 1), (1, 32), (32, 2)] {
        for reads in [100, 0] {
            let workload = Workload {
                reads,
                blocks,
                area: (0, BLOCKS),
                sequential: false,
                depth,
            };
            assert_no_allocation(runtime, &format!("{workload:?}"), || {
                let mut host = Host::to_target(address, &subnqn(), 1, &noise(128 << 10).into()).unwrap();
                host.idle = Idle::Sleep;
                move || drop(host.run(&workload, Duration::ZERO).unwrap())
            });
        }
    }
}

async fn listen(source: Source) -> SocketAddr {
    let (listener, registry) = present(source).await.unwrap();
    let address = listener.local_addr().unwrap();
    spawn_local(serve(listener, registry));
    address
}

/// Returns a fully written 4+2 volume on remote drives, behind the route that its owner presents to hosts.
async fn volume() -> Source {
    let mut addresses = Vec::new();
    for _ in 0..GEOMETRY.n() {
        addresses.push(listen(drive(MemoryDrive::device(DRIVE_BYTES)).unwrap()).await);
    }
    let drives = connect_drives(&addresses).await.unwrap();
    let world = World::new(
        Rc::new(TokioEnv::new()),
        GEOMETRY,
        drives.into_iter().map(|drive| drive as Device).collect(),
    );
    let engine = world.open(Settings::default(), MIB).await.unwrap();
    let device: Device = Rc::new(engine.clone());
    Load::new(Rc::clone(&device), Clock::Wall).fill().await.unwrap();
    engine.checkpoint().await.unwrap();
    let slot = Slot::new(subnqn(), device.info());
    slot.set_served(Served::Here(device));
    Source::PerAssociation(Rc::new(move |association, arrival| {
        let host = HostIdentity {
            hostnqn: association.hostnqn.clone(),
            hostid: association.hostid,
        };
        slot.device(host, association.kato, arrival)
    }))
}

#[test]
fn a_host_s_command_to_a_volume_allocates_nothing() {
    let runtime = LocalRuntime::new().unwrap();
    assert_no_allocation_over_tcp(&runtime, runtime.block_on(volume()));
}

#[test]
#[ignore = "needs io_uring"]
fn a_command_to_a_file_drive_allocates_nothing() {
    let (runtime, directory) = (LocalRuntime::new().unwrap(), tempfile::tempdir().unwrap());
    let path = directory.path().join("drive");
    create_file(&path, MIB).unwrap();
    let file = runtime
        .block_on(Drive::open(&path, DriveOptions::default()))
        .unwrap();
    assert!(
        !file.uses_threads(),
        "this test needs io_uring, which is not permitted here"
    );
    assert_no_allocation_over_tcp(&runtime, drive(file.device()).unwrap());
}

#[test]
fn a_guest_s_command_to_a_volume_allocates_nothing() {
    let (runtime, directory) = (LocalRuntime::new().unwrap(), tempfile::tempdir().unwrap());
    let registry = registry(runtime.block_on(volume())).unwrap();
    for (read, depth) in [(true, 1), (true, 32), (false, 1), (false, 32)] {
        let name = format!("read {read}, depth {depth}");
        let path = directory.path().join(&name);
        let attachment = Attachment {
            subsystem: subnqn(),
            hostnqn: hostnqn(),
            hostid: HostId([9; 16]),
            doorbells: Doorbells::Trapped,
        };
        let listener = runtime.block_on(async { UnixListener::bind(&path) }).unwrap();
        runtime.spawn_local(vfio_user::serve(
            listener,
            Rc::clone(&registry),
            attachment,
            std::future::pending(),
        ));
        let blocks = BLOCKS;
        assert_no_allocation(&runtime, &name, || {
            let mut guest = Guest::connect(&path).unwrap();
            let mut round = move |read, depth| {
                drop(
                    guest
                        .run(GuestLoad { read, depth, blocks }, Duration::ZERO)
                        .unwrap(),
                )
            };
            // Read first: guest memory starts zeroed, and the engine would store zeroes as records instead of blocks.
            round(true, GUEST_DEPTH_MAX);
            move || round(read, depth)
        });
    }
}
