//! `weft bench threads`: two data threads with a volume and its load each, beside one of them alone.
//!
//! They share what an agent's threads share on a command's path: the reservations of six drives, and the metrics. Each has
//! its own chunks of those drives, which are memory. [`super::one_volume`] has the other rows.

use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Context as _;
use tokio::runtime::LocalRuntime;
use weft_block::memory::MemoryDrive;
use weft_proto::id::HostId;
use weft_proto::nvme::reservation::{PersistChange, RegisterAction, ReservationType};
use weft_target::reservation::{ReservedNamespace, SharedReservations};
use weft_volume::settings::Settings;

use super::engine::{DEVICE_BYTES, GEOMETRY, RANDOM_READ, RANDOM_WRITE, VOLUME_BYTES};
use crate::fixture::world::World;
use crate::load::device::{Clock, Load, Pattern};
use crate::measure::pairs::{Window, measure};
use crate::node::Node;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};

const THREADS: usize = 2;
const HOST: HostId = HostId([1; 16]);

/// Sends a thread its next load, and receives the result.
type Worker = (mpsc::Sender<Pattern>, mpsc::Receiver<anyhow::Result<Window>>);

pub(crate) fn run(node: &Node, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    let cpus = (node.allowed_cpus)();
    if cpus.len() < THREADS {
        output.note(format!("threads: not measured, since it needs {THREADS} CPUs"));
        return Ok(());
    }
    run_two_volumes(node, plan, &cpus, output)?;
    super::one_volume::run(node, plan, cpus[cpus.len() - 1], output)
}

fn run_two_volumes(node: &Node, plan: &Plan, cpus: &[usize], output: &mut Output) -> anyhow::Result<()> {
    let drives = LocalRuntime::new()?.block_on(reserve_drives())?;
    std::thread::scope(|scope| {
        // From both ends, since neighbouring CPUs may share a core.
        let start = |(index, cpu): (usize, usize)| -> Worker {
            let ((orders, ordered), (done, results), drives) = (mpsc::channel(), mpsc::channel(), &drives);
            scope.spawn(move || {
                (node.enter_data_thread)(index);
                let served = (node.pin)(cpu).and_then(|()| serve(node, drives, plan.window, &ordered, &done));
                served
                    .err()
                    .into_iter()
                    .for_each(|error| _ = done.send(Err(error)));
            });
            (orders, results)
        };
        let workers = Vec::from_iter([cpus[0], cpus[cpus.len() - 1]].into_iter().enumerate().map(start));
        // Both are ready before the first window.
        window(&workers, RANDOM_READ)?;
        for (name, pattern) in [("read", RANDOM_READ), ("write", RANDOM_WRITE)] {
            let paired = measure(
                plan.pairs,
                || window(&workers[..1], pattern),
                || window(&workers, pattern),
            )?;
            let heading = Heading {
                stage: "threads",
                workload: format!("two threads, 4+2, 4 KiB random {name}, depth 128 each"),
                unit: pattern.unit(),
                baseline_description: "one thread",
                goal: Some(Goal::RatioAtLeast(1.8)),
                processes: 1,
                drive_kind: "memory",
            };
            output.row(Row::new(heading, &paired));
        }
        Ok(())
    })
}

async fn reserve_drives() -> anyhow::Result<Vec<Arc<SharedReservations>>> {
    let mut drives = Vec::new();
    for _ in 0..GEOMETRY.n() {
        let drive = ReservedNamespace::open(MemoryDrive::preallocated(1 << 20), [0; 16], None)?;
        drive
            .register(HOST, RegisterAction::Register, false, 0, 1, PersistChange::Keep)
            .await?;
        drive
            .acquire(HOST, 1, ReservationType::WriteExclusiveAllRegistrants)
            .await?;
        drives.push(drive.share());
    }
    Ok(drives)
}

fn serve(
    node: &Node,
    drives: &[Arc<SharedReservations>],
    length: Duration,
    ordered: &mpsc::Receiver<Pattern>,
    done: &mpsc::Sender<anyhow::Result<Window>>,
) -> anyhow::Result<()> {
    let runtime = LocalRuntime::new()?;
    let join = |shared| ReservedNamespace::join(MemoryDrive::preallocated(DEVICE_BYTES), Arc::clone(shared));
    let devices = drives.iter().map(|shared| join(shared).local(HOST)).collect();
    let world = World::new((node.env)(), GEOMETRY, devices);
    let engine = runtime.block_on(world.open(Settings::default(), VOLUME_BYTES))?;
    let load = Load::new(Rc::new(engine.clone()), Clock::Wall);
    runtime.block_on(load.fill())?;
    for pattern in ordered {
        let _ = done.send(runtime.block_on(load.run(pattern, length)));
    }
    engine.abort();
    Ok(())
}

/// Runs one window on all `workers` at once, and adds up their rates.
fn window(workers: &[Worker], pattern: Pattern) -> anyhow::Result<Window> {
    workers.iter().for_each(|(orders, _)| _ = orders.send(pattern));
    let mut all = Window::default();
    for (_, results) in workers {
        let window = results.recv().context("a thread has ended")??;
        all.value += window.value;
        all.latency.merge(&window.latency);
    }
    Ok(all)
}
