//! Throttles in simulated time, in front of a device that serves one command at a time.

use weft_proto::id::IncarnationId;

use super::*;
use crate::testing::World;

const SERVICE: Duration = Duration::from_micros(50);
const FREE: Limits = Limits {
    iops: 0,
    bytes_per_second: 0,
    burst: Duration::from_millis(100),
    weight: 100,
};

struct Server {
    env: Rc<dyn Env>,
    busy_until: Cell<Timestamp>,
    /// The LBAs of the writes, in order.
    written: RefCell<Vec<u64>>,
}

impl BlockDevice for Server {
    fn info(&self) -> DeviceInfo {
        DeviceInfo {
            block_bytes: 4096,
            blocks: 1 << 20,
            transfer_bytes_max: 1 << 20,
            volatile_write_cache: false,
            deallocated_reads_zero: true,
        }
    }

    fn read(&self, _: LbaRange) -> Io<Bytes> {
        self.busy_until
            .update(|until| until.max(self.env.now()).after(SERVICE));
        let done = self.env.sleep_until(self.busy_until.get());
        Io::running(async move {
            done.await;
            Ok(Bytes::new())
        })
    }

    fn write(&self, start: Lba, _: &[Bytes], _: Durability) -> Io<()> {
        self.written.borrow_mut().push(start.0);
        Io::ready(Ok(()))
    }

    fn write_zeroes(&self, range: LbaRange, _: bool, durability: Durability) -> Io<()> {
        self.write(range.start, &[], durability)
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        self.write(ranges[0].start, &[], Durability::Cached)
    }

    fn flush(&self) -> Io<()> {
        Io::ready(Ok(()))
    }
}

struct Scene {
    world: Rc<World>,
    host: IncarnationId,
    server: Rc<Server>,
    scheduler: Rc<Scheduler>,
}

impl Scene {
    fn new() -> Self {
        let world = World::new(1);
        let host = world.incarnation();
        let env: Rc<dyn Env> = world.env(host);
        let server = Rc::new(Server {
            env: Rc::clone(&env),
            busy_until: Cell::new(Timestamp(0)),
            written: RefCell::default(),
        });
        let scheduler = Scheduler::new(env);
        world.run_for(Duration::from_secs(10)).unwrap();
        Self {
            world,
            host,
            server,
            scheduler,
        }
    }

    /// Returns a volume that is read at `depth` in `blocks`, and the count of its reads.
    fn loaded(&self, limits: Limits, depth: usize, blocks: u64) -> (Throttle, Rc<Cell<u64>>) {
        let (throttle, count) = (
            self.scheduler.throttle(self.server.clone(), limits),
            Rc::new(Cell::new(0)),
        );
        for _ in 0..depth {
            let (throttle, count) = (throttle.clone(), Rc::clone(&count));
            self.server.env.spawn(Box::pin(async move {
                let range = LbaRange {
                    start: Lba(0),
                    count: blocks,
                };
                while throttle.read(range).await.is_ok() {
                    count.update(|count| count + 1);
                }
            }));
        }
        (throttle, count)
    }

    /// Asserts how many reads each volume completes in the next second, within 3 %.
    #[track_caller]
    fn expect(&self, rates: &[(&Cell<u64>, u64)]) {
        rates.iter().for_each(|(count, _)| count.set(0));
        self.world.run_for(Duration::from_secs(1)).unwrap();
        for (count, rate) in rates {
            assert!(
                count.get().abs_diff(*rate) <= rate * 3 / 100,
                "{} instead of {rate}",
                count.get()
            );
        }
    }
}

#[test]
fn the_lower_limit_holds_after_one_burst_and_changes_at_once() {
    let scene = Scene::new();
    let mut limits = Limits {
        iops: 1000,
        burst: Duration::from_secs(2),
        ..FREE
    };
    let (throttle, count) = scene.loaded(limits, 8, 16);
    scene.expect(&[(&count, 3000)]);
    scene.expect(&[(&count, 1000)]);
    limits.bytes_per_second = 200 << 16;
    throttle.set_limits(limits);
    scene.expect(&[(&count, 200)]);
    throttle.set_limits(FREE);
    scene.expect(&[(&count, 20_000)]);
    assert!(throttle.is_open() && throttle.delayed_commands() > 2000);
    let io = throttle.with_waits(HostIo::default());
    assert!(io.read_time + io.write_time > Duration::from_secs(1), "{io:?}");
}

#[test]
fn busy_volumes_share_by_weight_and_an_unused_share_goes_to_the_others() {
    let scene = Scene::new();
    let (heavy, heavy_count) = scene.loaded(Limits { weight: 300, ..FREE }, 32, 1);
    let (_light, light_count) = scene.loaded(FREE, 64, 1);
    scene.world.run_for(Duration::from_millis(50)).unwrap();
    scene.expect(&[(&heavy_count, 15_000), (&light_count, 5000)]);
    heavy.set_limits(Limits {
        weight: 300,
        iops: 1000,
        ..FREE
    });
    scene.world.run_for(Duration::from_millis(50)).unwrap();
    scene.expect(&[(&heavy_count, 1000), (&light_count, 19_000)]);
}

#[test]
fn commands_keep_their_order_when_a_limit_is_lifted_and_abandoned_ones_never_start() {
    let scene = Scene::new();
    let throttle = scene
        .scheduler
        .throttle(scene.server.clone(), Limits { iops: 10, ..FREE });
    let write = |lba| throttle.write(Lba(lba), &[], Durability::Cached);
    let mut writes: Vec<_> = (0..6).map(write).collect();
    assert_eq!(*scene.server.written.borrow(), [0, 1]);
    drop(writes.remove(4));
    throttle.set_limits(FREE);
    writes.push(write(6));
    scene
        .world
        .block_on(scene.host, futures_util::future::join_all(writes))
        .unwrap();
    assert_eq!(*scene.server.written.borrow(), [0, 1, 2, 3, 5, 6]);
}
