//! The checked load against a cluster that exists. Its operator injects the faults, and this run injects none.
//!
//! The run changes nothing but its own scratch volumes, which it deletes at the end.

mod monitor;

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use weft_client::{ErrorKind, VolumeSpec, format_bytes};
use weft_proto::units::MIB;

use self::monitor::Monitor;
use super::load::Load;
use super::observer::Observer;
use super::{LoadSettings, Report, say};
use crate::interrupt::Interrupts;

/// Longest run. Its history is kept in memory, and grows by about 2 GiB an hour.
pub const DURATION_MAX: Duration = Duration::from_secs(60 * 60);

/// Names of scratch volumes start with this.
const PREFIX: &str = "chaos-scratch";
/// Time to search for a leader, after which the monitor says that there is none.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the deletion of the scratch volumes is retried.
const DELETION_LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A run against a cluster that exists.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Control addresses of one or more of its agents.
    pub addresses: Vec<String>,
    /// The pool of the scratch volumes, which get its erasure code.
    pub pool: String,
    /// How long the load runs.
    pub duration: Duration,
    /// What the hosts do.
    pub load: LoadSettings,
}

/// Creates the scratch volumes, runs the load, checks it, and deletes the volumes. A signal ends the load early, and a
/// second one skips the check.
///
/// # Errors
/// The load did not start, or its check was skipped. Every other failure is in the report.
pub fn run(settings: &Settings) -> anyhow::Result<Report> {
    let began = Instant::now();
    let observer = Observer::new(&settings.addresses, identity()?, QUERY_TIMEOUT)?;
    ensure!(
        !observer.map()?.requires_host_secrets,
        "this cluster requires a secret of every host, and the hosts of weft-chaos have none; rehearse on a cluster without \
         `weft security set --require-host-secrets on`"
    );
    // Not from the seed, so that several runs can share a cluster.
    let mut specs = settings
        .load
        .volume_specs(&format!("{PREFIX}-{:08x}-", random_tag()))?;
    for spec in &mut specs {
        spec.options.pool = Some(settings.pool.clone());
    }
    check_room(&observer, settings, &specs)?;

    let interrupts = Interrupts::listen()?;
    let mut created = Vec::new();
    let outcome = create(&observer, &specs, &mut created).and_then(|()| {
        say(
            began,
            &format!("created the scratch volumes {}", created.join(" and ")),
        );
        let (settings, specs, signals) = (settings.clone(), specs.clone(), interrupts.clone());
        // On a thread of its own, because hosts may wait for minutes on a cluster that does not serve them.
        let worker = std::thread::spawn(move || load_and_check(&settings, &specs, &signals, began));
        while !worker.is_finished() {
            ensure!(
                interrupts.count() < 2,
                "interrupted twice, so nothing was checked"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        worker.join().unwrap_or_else(|_| bail!("the load panicked"))
    });
    let left = delete(&observer, &created, &interrupts, began);
    match outcome {
        Ok(mut report) => {
            report.failures.extend(left);
            Ok(report)
        }
        Err(error) => {
            left.iter().for_each(|text| say(began, text));
            Err(error)
        }
    }
}

fn random_tag() -> u32 {
    use rand::{Rng as _, SeedableRng as _};
    rand::rngs::StdRng::from_os_rng().random()
}

/// Refuses a run that could fill the pool, which would harm its other volumes.
fn check_room(observer: &Observer, settings: &Settings, specs: &[VolumeSpec]) -> anyhow::Result<()> {
    let pool = observer.block_on(observer.client.pool(&settings.pool))?;
    let health = observer.health();
    let health = health.context("the cluster may be of an older release")?;
    let free = health
        .pools
        .get(&pool.pool.id)
        .map_or(0, |capacity| capacity.free_bytes);
    let needed = 2 * specs.iter().map(|spec| spec.size_bytes()).sum::<u64>();
    ensure!(
        needed <= free,
        "pool {} has {} free for hosts, and this run wants {}, twice the size of its volumes; use less --data or \
         another --pool",
        settings.pool,
        format_bytes(free),
        format_bytes(needed)
    );
    Ok(())
}

/// Creates the volumes, and adds each name to `created` unless the cluster is known to have refused it.
fn create(observer: &Observer, specs: &[VolumeSpec], created: &mut Vec<String>) -> anyhow::Result<()> {
    for (index, spec) in (0..).zip(specs) {
        let outcome = observer.block_on(observer.client.create_volume(spec));
        if outcome
            .as_ref()
            .err()
            .is_none_or(|error| error.kind() == ErrorKind::Unreachable)
        {
            created.push(spec.name.clone());
        }
        outcome.with_context(|| format!("create volume {}", spec.name))?;
        super::load::attach_hosts(observer, &spec.name, index)?;
    }
    Ok(())
}

fn load_and_check(
    settings: &Settings,
    specs: &[VolumeSpec],
    interrupts: &Interrupts,
    began: Instant,
) -> anyhow::Result<Report> {
    let observer = Observer::new(&settings.addresses, identity()?, QUERY_TIMEOUT)?;
    let map = observer.map()?;
    let mut load = Load::new(&settings.load, specs, &map, began)?;
    let mut report = Report::new("existing cluster", settings.load.seed);
    let note = "authentication of hosts is not tested, because this run's hosts have no secrets";
    report.notes.push(note.to_owned());
    report.write_mib_per_second = load.fill(|| interrupts.count() > 0)? / MIB as f64;
    load.run();
    let mut monitor = Monitor::new(map, load.now());
    let end = Instant::now() + settings.duration;
    say(
        began,
        &format!(
            "the load runs for {:?}; inject faults now, or end it with Ctrl-C",
            settings.duration
        ),
    );
    while Instant::now() < end && interrupts.count() == 0 && load.check().is_ok() {
        monitor.poll(&observer, &load);
        std::thread::sleep(POLL_INTERVAL);
    }
    if interrupts.count() > 0 {
        say(began, "interrupted; a second Ctrl-C skips the check");
        report.notes.push("a signal ended the load early".to_owned());
    }
    let ended = load.now();
    load.stop_hosts(&mut report);
    // The last commands may have waited for a failover, and nothing can be read back through the failed node.
    monitor.poll(&observer, &load);
    load.finish(&mut report);
    monitor.finish(&load, ended, &mut report);
    Ok(report)
}

/// Deletes the volumes, until a further signal arrives. Returns a message for each that may be left.
fn delete(observer: &Observer, names: &[String], interrupts: &Interrupts, began: Instant) -> Vec<String> {
    let (deadline, signals) = (Instant::now() + DELETION_LIMIT, interrupts.count());
    let delete = |name: &String| loop {
        match observer.block_on(observer.client.delete_volume(name, true)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                if Instant::now() >= deadline || interrupts.count() > signals {
                    return Some(format!(
                        "volume {name} is left ({error}); run `weft volume delete {name} --force`"
                    ));
                }
                say(
                    began,
                    &format!("cannot delete {name} yet, Ctrl-C gives up: {error}"),
                );
                std::thread::sleep(Duration::from_secs(1));
            }
            _ => {
                say(began, &format!("deleted {name}"));
                return None;
            }
        }
    };
    names.iter().filter_map(delete).collect()
}

/// Returns the credentials that `weft` would present.
fn identity() -> anyhow::Result<weft_security::Identity> {
    let explicit = std::env::var_os("WEFT_CREDENTIAL").map(std::path::PathBuf::from);
    Ok(weft_client::CredentialStore::open(explicit.as_deref())?.identity())
}
