//! The rows of `weft bench threads` in which one volume has two threads. The baseline is the same thread when it hands
//! nothing over.
//!
//! The volume's thread has a core to itself. The second thread has the last core, which on a small machine also runs the host
//! and the drives. It has no time to spare there, so the rows of CPU time make the volume's thread hand its jobs over anyway.

use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, mpsc};

use anyhow::Context as _;
use tokio::runtime::LocalRuntime;
use tokio::sync::oneshot;
use weft_block::Device;
use weft_block::drive::{Drive, DriveOptions, create_file};
use weft_block::jobs::{self, Crew, Kind, Policy};
use weft_block::memory::MemoryDrive;
use weft_block::polling::{SPAN_DEFAULT, keep_awake};
use weft_encryption::{VolumeCipher, VolumeKey};
use weft_proto::compression::Compression;
use weft_proto::id::VolumeId;
use weft_volume::settings::Settings;

use super::engine::{DEVICE_BYTES, GEOMETRY, RANDOM_READ, VOLUME_BYTES};
use crate::fixture::cluster::{DRIVES, start_drives};
use crate::fixture::peer;
use crate::fixture::target::{present, random, subnqn};
use crate::fixture::world::World;
use crate::load::device::{Clock, Load, PAYLOAD_BYTES, Pattern};
use crate::load::host::{Host, Idle, Workload};
use crate::load::payload::{noise, text};
use crate::machine::CpuClock;
use crate::measure::pairs::{Window, measure};
use crate::node::Node;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};

/// What is handed over in each row of CPU time. Each row adds a step to the one before.
const STEPS: [(&str, &[Kind]); 3] = [
    ("drives' I/O", &[Kind::Initiator]),
    ("drives' and host's I/O", &[Kind::Initiator, Kind::Target]),
    ("all", &Kind::ALL),
];

/// A workload for the host's thread, and where its result goes.
type Order = (Workload, oneshot::Sender<anyhow::Result<Window>>);

/// The volume's thread.
struct Owner<'a> {
    node: &'a Node,
    plan: &'a Plan,
    runtime: LocalRuntime,
    rows: Vec<Row>,
}

pub(super) fn run(node: &Node, plan: &Plan, second_cpu: usize, output: &mut Output) -> anyhow::Result<()> {
    let crew = Crew::new(2);
    let (stop, stopped) = oneshot::channel::<()>();
    let rows = std::thread::scope(|scope| {
        let second = scope.spawn(|| {
            (node.enter_data_thread)(1);
            (node.pin)(second_cpu)?;
            LocalRuntime::new()?.block_on(async {
                tokio::task::spawn_local(keep_awake(SPAN_DEFAULT));
                crew.join(1, Policy::Never);
                let _ = stopped.await;
            });
            anyhow::Ok(())
        });
        let rows = scope.spawn(|| measure_all(node, plan, &crew)).join();
        drop(stop);
        second.join().ok().context("the second thread has panicked")??;
        rows.ok().context("the volume's thread has panicked")?
    })?;
    rows.into_iter().for_each(|row| output.row(row));
    Ok(())
}

fn measure_all(node: &Node, plan: &Plan, crew: &Arc<Crew>) -> anyhow::Result<Vec<Row>> {
    plan.cores.pin_to_subject()?;
    // It outlives the runtime, which has its drives open.
    let directory = tempfile::tempdir()?;
    let mut owner = Owner {
        node,
        plan,
        runtime: LocalRuntime::new()?,
        rows: Vec::new(),
    };
    owner.runtime.block_on(async { crew.join(0, Policy::Never) });
    owner.measure_large_commands()?;
    owner.measure_local_drives(directory.path())?;
    owner.measure_over_tcp()?;
    Ok(owner.rows)
}

fn heading(workload: String, unit: &'static str, goal: Option<Goal>) -> Heading {
    Heading {
        stage: "threads",
        workload: format!("one volume, {workload}"),
        unit,
        baseline_description: "one thread",
        goal,
        processes: 1,
        drive_kind: "memory",
    }
}

/// Makes the calling thread's CPU time for each I/O of a window its value.
fn own_cpu(window: impl FnOnce() -> anyhow::Result<Window>) -> anyhow::Result<Window> {
    let clock = CpuClock::now();
    let mut window = window()?;
    window.value = clock.elapsed().0.as_secs_f64() * 1e6 / window.latency.count() as f64;
    Ok(window)
}

impl Owner<'_> {
    /// Adds the row that compares `window` under `policy` with the same on one thread.
    fn compare(
        &mut self,
        heading: Heading,
        policy: Policy,
        window: impl Fn(&LocalRuntime) -> anyhow::Result<Window>,
    ) -> anyhow::Result<()> {
        let under = |policy| {
            jobs::set_policy(policy);
            window(&self.runtime)
        };
        let paired = measure(self.plan.pairs, || under(Policy::Never), || under(policy))?;
        jobs::set_policy(Policy::Never);
        self.rows.push(Row::new(heading, &paired));
        Ok(())
    }

    fn measure_large_commands(&mut self) -> anyhow::Result<()> {
        let devices = (0..GEOMETRY.n()).map(|_| MemoryDrive::preallocated(DEVICE_BYTES));
        let world = World::new((self.node.env)(), GEOMETRY, devices.collect());
        let engine = self.runtime.block_on(async {
            let opening = world.opening(Settings::default(), VOLUME_BYTES);
            opening.encrypt();
            opening.open().await
        })?;
        engine.unlock(Rc::new(VolumeCipher::new(VolumeId(1), &VolumeKey::generate())));
        engine.set_compression(Compression::Zstd);
        let load = Load::with_payload(text(PAYLOAD_BYTES).into(), Rc::new(engine.clone()), Clock::Wall);
        self.runtime.block_on(load.fill())?;
        for (name, read) in [("read", true), ("write", false)] {
            let pattern = Pattern {
                read,
                random: false,
                depth: 32,
            };
            let workload = format!("zstd and encryption, 128 KiB {name}, depth 32");
            let heading = heading(workload, pattern.unit(), Some(Goal::RatioAtLeast(1.6)));
            let length = self.plan.window;
            self.compare(heading, Policy::Saturated, |runtime| {
                runtime.block_on(load.run(pattern, length))
            })?;
        }
        engine.abort();
        Ok(())
    }

    fn measure_local_drives(&mut self, directory: &Path) -> anyhow::Result<()> {
        let mut devices: Vec<Device> = Vec::new();
        for index in 0..GEOMETRY.n() {
            let path = directory.join(index.to_string());
            create_file(&path, DEVICE_BYTES)?;
            let drive = self
                .runtime
                .block_on(Drive::open(&path, DriveOptions::default()))?;
            devices.push(drive.device());
        }
        let world = World::new((self.node.env)(), GEOMETRY, devices);
        let engine = self
            .runtime
            .block_on(world.open(Settings::default(), VOLUME_BYTES))?;
        let load = Load::new(Rc::new(engine.clone()), Clock::Wall);
        self.runtime.block_on(load.fill())?;
        let workload = "its thread's CPU, local 4 KiB read, hands over drives' I/O".to_owned();
        let heading = Heading {
            drive_kind: "file",
            ..heading(workload, "µs", None)
        };
        let length = self.plan.window;
        self.compare(heading, Policy::Large(&[Kind::Initiator]), |runtime| {
            own_cpu(|| runtime.block_on(load.run(RANDOM_READ, length)))
        })?;
        engine.abort();
        Ok(())
    }

    fn measure_over_tcp(&mut self) -> anyhow::Result<()> {
        let plan = self.plan;
        let drives = start_drives(plan.cores, &std::env::current_exe()?)?;
        plan.cores.pin_to_subject()?;
        let address = self.runtime.block_on(async {
            let source = peer::volume(self.node, drives.iter().map(|drive| drive.address).collect()).await?;
            let (listener, registry) = present(source).await?;
            let address = listener.local_addr()?;
            tokio::task::spawn_local(weft_target::serve(listener, registry));
            anyhow::Ok(address)
        })?;
        let (orders, ordered) = mpsc::channel();
        std::thread::scope(|scope| {
            scope.spawn(move || run_host(plan, address, &ordered));
            self.measure_with_host(orders)
        })
    }

    fn measure_with_host(&mut self, orders: mpsc::Sender<Order>) -> anyhow::Result<()> {
        let window = move |runtime: &LocalRuntime, workload| {
            let (done, result) = oneshot::channel();
            let _ = orders.send((workload, done));
            runtime.block_on(result).context("the host has ended")?
        };
        let heading = |workload, goal| Heading {
            processes: DRIVES as u32 + 1,
            ..heading(workload, "µs", goal)
        };
        // Without polling, which would use all the time that is saved.
        for (name, reads) in [("read", 100), ("write", 0)] {
            for (step, kinds) in STEPS {
                let workload = format!("its thread's CPU, 4 KiB {name} over TCP, hands over {step}");
                let goal = (kinds == Kind::ALL).then_some(Goal::RatioAtMost(0.6));
                self.compare(heading(workload, goal), Policy::Large(kinds), |runtime| {
                    own_cpu(|| window(runtime, random(reads, 128)))
                })?;
            }
        }
        self.runtime.spawn_local(keep_awake(SPAN_DEFAULT));
        for (name, reads) in [("read", 100), ("write", 0)] {
            let workload = format!("4 KiB {name} over TCP, depth 1, p50");
            let heading = heading(workload, Some(Goal::RatioAtMost(1.05)));
            self.compare(heading, Policy::Saturated, |runtime| {
                let mut window = window(runtime, random(reads, 1))?;
                window.value = window.latency.quantile_us(0.5).unwrap_or(f64::NAN);
                Ok(window)
            })?;
        }
        Ok(())
    }
}

/// Runs one window for each order. It connects at the first, when the volume's thread serves.
fn run_host(plan: &Plan, address: SocketAddr, ordered: &mpsc::Receiver<Order>) {
    let mut connected = None;
    let mut window = |workload| {
        let host = match &mut connected {
            Some(host) => host,
            None => {
                plan.cores.pin_to_host()?;
                connected.insert(Host::to_target(address, &subnqn(), 1, &noise(128 << 10).into())?)
            }
        };
        host.idle = Idle::Sleep;
        host.run(&workload, plan.window)
    };
    for (workload, done) in ordered {
        let _ = done.send(window(workload));
    }
}
