//! Two secure clusters replicate a group of volumes, and each round injects one fault after one step of a cycle or a failover.
//!
//! Every clone of a point and every promoted group must equal the primary after some write, without a gap. A planned failover must
//! lose no write, and a failback must keep the writes that a forced promotion has left behind.

mod history;
mod sites;
mod worst_day;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use self::history::{History, Host, VOLUME_BYTES, VOLUMES};
use self::sites::{Fault, GROUP, Sites};
use super::{Report, Settings};
use crate::interrupt::Interrupts;

/// How long a fault lasts before the round goes on.
const FAULT_TIME: Duration = Duration::from_secs(2);

/// The step after which a round injects its fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The primary has a new point.
    Taken,
    /// The replicas have a writer.
    Begun,
    /// All data is copied.
    Finished,
    Demoted,
    Promoted,
}

/// The number of combinations of a step and a fault.
pub(super) const ROUNDS: usize = 32;

fn combinations() -> Vec<(Step, Fault)> {
    let steps = [
        Step::Taken,
        Step::Begun,
        Step::Finished,
        Step::Demoted,
        Step::Promoted,
    ];
    let all = steps
        .into_iter()
        .flat_map(|step| Fault::ALL.map(|fault| (step, fault)));
    // No runner writes during a change of roles, and a promoted group needs no link.
    let is_idle = |combination: &(Step, Fault)| {
        matches!(
            combination,
            (Step::Demoted | Step::Promoted, Fault::RunnerPaused) | (Step::Promoted, Fault::Link)
        )
    };
    all.filter(|combination| !is_idle(combination)).collect()
}

struct Run {
    sites: Sites,
    history: History,
    host: Option<Host>,
    report: Report,
}

pub(super) fn run(settings: &Settings, directory: &Path, interrupts: &Interrupts) -> anyhow::Result<Report> {
    let began = Instant::now();
    let mut run = Run {
        sites: Sites::form(settings, directory, interrupts.clone())?,
        history: History::default(),
        host: None,
        report: Report::new(settings.scenario.name(), settings.load.seed),
    };
    let mut rounds = combinations();
    rounds.shuffle(&mut StdRng::seed_from_u64(settings.load.seed));
    if !run.sites.can_cut_link() {
        rounds.retain(|(_, fault)| *fault != Fault::Link);
        run.report
            .notes
            .push("the link was not cut, which needs network namespaces".to_owned());
    }
    let outcome = run.start().and_then(|()| {
        for (round, (step, fault)) in rounds.into_iter().take(settings.rounds).enumerate() {
            let is_forced = round % 2 == 0;
            let done = match step {
                Step::Demoted | Step::Promoted => run.fail_over(step, fault),
                _ if is_forced => run
                    .interrupt_cycle(step, fault)
                    .and_then(|known| run.force(known)),
                _ => run.interrupt_cycle(step, fault).and_then(|_| run.drill(fault)),
            };
            let outcome = done.with_context(|| format!("{fault:?} after the step {step:?}"))?;
            super::say(began, &format!("{fault:?} after the step {step:?}: {outcome}"));
        }
        super::say(began, &run.take_out_the_only_copy()?);
        super::say(began, &run.set_the_primary_back()?);
        run.sites.check_no_panics()
    });
    interrupts.check()?;
    run.report
        .failures
        .extend(outcome.err().map(|error| format!("{error:#}")));
    run.report.data_bytes = VOLUMES.len() as u64 * VOLUME_BYTES;
    Ok(run.report)
}

impl Run {
    fn start(&mut self) -> anyhow::Result<()> {
        self.start_host()?;
        self.sites.start_replication()
    }

    fn start_host(&mut self) -> anyhow::Result<()> {
        let paths = self.sites.attach()?;
        self.host = Some(Host::start(&self.history, paths));
        Ok(())
    }

    fn stop_host(&mut self) -> anyhow::Result<()> {
        if let Some(host) = self.host.take() {
            self.report.harvest.commands += host.stop()?;
            self.sites.detach()?;
        }
        Ok(())
    }

    /// Reads the volume or snapshot `name_of` each member at `site`, and returns the number of writes that led to those contents.
    fn writes_in(&mut self, site: usize, name_of: impl Fn(&str) -> String) -> anyhow::Result<usize> {
        let images = VOLUMES
            .iter()
            .map(|volume| self.sites.read(site, &name_of(volume)));
        let images = images.collect::<anyhow::Result<Vec<_>>>()?;
        self.report.data_bytes_verified += VOLUMES.len() as u64 * VOLUME_BYTES;
        self.history
            .writes_in(&images)
            .with_context(|| format!("the group of {}", name_of(VOLUMES[0])))
    }

    /// Completes a cycle, and returns the number of writes that its point must have.
    fn sync(&self) -> anyhow::Result<usize> {
        let acknowledged = self.history.acknowledged();
        self.sites
            .at_replica(&format!("replication sync {GROUP} --wait --timeout 1m"))?;
        Ok(acknowledged)
    }

    fn await_writes(&self, count: usize) -> anyhow::Result<()> {
        let wanted = self.history.acknowledged() + count;
        self.sites
            .wait("the host writes", || Ok(self.history.acknowledged() >= wanted))
    }

    /// Leaves `fault` in force. Returns the number of writes that the replicas' recovery point must have.
    fn interrupt_cycle(&mut self, step: Step, fault: Fault) -> anyhow::Result<usize> {
        let known = self.sync()?;
        // The cycle needs several batches, which the limit on bandwidth spreads over seconds.
        self.await_writes(600)?;
        let former = self.sites.newest_point(self.sites.primary)?;
        let started = self.sites.at_replica(&format!("replication sync {GROUP}"))?;
        let request = started["last_request"]
            .as_u64()
            .context("a request has a number")?;
        let mut was_copying = false;
        self.sites.wait("the cycle reaches the step", || {
            let map = self.sites.map(self.sites.replica())?;
            let group = map.replication_group(GROUP).context("the group is gone")?;
            let has_writer = group
                .replicas()
                .any(|replica| replica.cycle.is_some_and(|cycle| cycle.writer != 0));
            was_copying |= has_writer;
            Ok(group.has_completed(request)
                || match step {
                    Step::Taken => self.sites.newest_point(self.sites.primary)? != former,
                    Step::Begun => has_writer,
                    _ => was_copying && !has_writer,
                })
        })?;
        self.sites.inject(fault)?;
        std::thread::sleep(FAULT_TIME);
        Ok(known)
    }

    fn drill(&mut self, fault: Fault) -> anyhow::Result<String> {
        if fault == Fault::RunnerPaused {
            // Another runner ends this cycle and a further cycle. The writes of the paused runner then arrive late.
            self.sync()?;
            self.sync()?;
        }
        self.sites.heal()?;
        let known = self.sync()?;
        self.sites.at_replica(&format!("replication drill {GROUP}"))?;
        let writes = self.writes_in(self.sites.replica(), |volume| format!("{volume}-drill"))?;
        ensure!(
            writes >= known,
            "the point has {writes} writes, but {known} were acknowledged before its cycle"
        );
        for volume in VOLUMES {
            self.sites.at_replica(&format!("volume delete {volume}-drill"))?;
        }
        Ok(format!("the drill has all {known} writes before its cycle"))
    }

    fn force(&mut self, known: usize) -> anyhow::Result<String> {
        self.sites.restore_power_of_replica()?;
        let promoted = self.sites.at_replica(&format!(
            "replication promote {GROUP} --force --two-primaries --yes"
        ))?;
        let point = promoted["recovery_point"]["name"]
            .as_str()
            .context("a promotion has a point")?;
        let writes = self.writes_in(self.sites.replica(), str::to_owned)?;
        ensure!(
            writes >= known,
            "the promoted group has {writes} writes, but a point with {known} was complete"
        );
        self.sites.heal()?;
        self.stop_host()?;
        let at_source = self.writes_in(self.sites.primary, |volume| format!("{volume}@{point}"))?;
        ensure!(
            at_source == writes,
            "{point} has {at_source} writes at its source, and {writes} after the promotion"
        );

        self.sites.at_primary(&format!("replication demote {GROUP}"))?;
        self.sites.swap_roles();
        let status = self
            .sites
            .at_replica(&format!("replication sync {GROUP} --wait --timeout 1m"))?;
        let diverged = status["diverged"][0]
            .as_str()
            .and_then(|name| name.split_once('@'));
        let (_, diverged) = diverged.context("the failback has kept no diverged snapshot")?;
        let all = self.history.acknowledged();
        let kept = self.writes_in(self.sites.replica(), |volume| format!("{volume}@{diverged}"))?;
        ensure!(kept == all, "the diverged snapshots have {kept} of {all} writes");
        for volume in VOLUMES {
            self.sites
                .at_replica(&format!("snapshot delete {volume}@{diverged}"))?;
        }
        self.history.truncate(writes);
        self.start_host()?;
        Ok(format!(
            "promoted by force after write {writes}, and the failback has kept the other {}",
            all - writes
        ))
    }

    fn fail_over(&mut self, step: Step, fault: Fault) -> anyhow::Result<String> {
        self.await_writes(100)?;
        self.stop_host()?;
        let primary = self.sites.primary;
        if step == Step::Promoted {
            self.sites.at_primary(&format!("replication demote {GROUP}"))?;
            self.sync()?;
        }
        let (site, verb) = if step == Step::Demoted {
            (primary, "demote")
        } else {
            (self.sites.replica(), "promote")
        };
        let mut command = self.sites.spawn(site, &format!("replication {verb} {GROUP}"))?;
        self.sites.wait("the role changes", || {
            let map = self.sites.map(site)?;
            let is_primary = map
                .replication_group(GROUP)
                .context("the group is gone")?
                .is_primary();
            Ok(is_primary == (step == Step::Promoted) || command.try_wait()?.is_some())
        })?;
        self.sites.inject(fault)?;
        std::thread::sleep(FAULT_TIME);
        self.sites.heal()?;
        command.wait()?;
        // After a promotion the former primary may already follow, and then has nothing to demote.
        if step == Step::Demoted {
            self.sites.at_primary(&format!("replication demote {GROUP}"))?;
        }
        self.sites.at_replica(&format!("replication promote {GROUP}"))?;
        self.sites.check_closed_to_hosts(primary)?;
        let all = self.history.acknowledged();
        let writes = self.writes_in(self.sites.replica(), str::to_owned)?;
        ensure!(writes == all, "the promoted group has {writes} of {all} writes");
        self.sites.swap_roles();
        self.start_host()?;
        Ok(format!("the planned failover has all {all} writes"))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_default_rounds_cover_every_combination() {
        assert_eq!(super::combinations().len(), super::ROUNDS);
    }
}
