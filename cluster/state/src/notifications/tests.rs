use std::collections::BTreeMap;
use std::time::Duration;

use super::*;
use crate::events::Stamp;
use crate::health::{Check, ClusterHealth, RaftView, Watcher, assess};
use crate::secrets::Secret;
use crate::security::Role;
use crate::tests::{Checked, geometry};
use crate::{Level, map::Volume};

const START: u64 = 1_800_000_000;
const DAY: u64 = 86_400;

/// A cluster with the receiver `chat`, whose leader assesses it every two seconds.
struct Site {
    cluster: Checked,
    watcher: Watcher,
    seconds: u64,
}

fn add(name: &str, min_severity: Severity) -> Command {
    NotifyCommand::Add {
        name: name.to_owned(),
        channel: Channel::Webhook(Secret::new("https://example.org/hidden".to_owned())),
        shown: "https://example.org".to_owned(),
        min_severity,
    }
    .into()
}

fn found(code: &str, severity: Severity, subjects: &[&str], causes: &[&str]) -> Check {
    let owned = |names: &[&str]| names.iter().copied().map(str::to_owned).collect();
    Check {
        subjects: owned(subjects),
        count: subjects.len(),
        causes: owned(causes),
        ..Check::new(code, severity, code, &"act".into())
    }
}

fn warning(code: &str, subjects: &[&str], causes: &[&str]) -> Check {
    found(code, Severity::Warning, subjects, causes)
}

impl Site {
    fn new() -> Self {
        let mut cluster = Checked::cluster_at(Level::MAX, 3, 1024, geometry(2, 1));
        cluster.accept(add("chat", Severity::Warning));
        Self {
            cluster,
            watcher: Watcher::default(),
            seconds: 0,
        }
    }

    fn health(&self, time: u64) -> ClusterHealth {
        assess(&self.cluster.state, &BTreeMap::new(), &RaftView::default(), time)
    }

    /// Lets `seconds` pass with these checks. Returns the notices that `chat` has got, as `STATE CODE`.
    fn pass(&mut self, seconds: u64, checks: &[Check]) -> Vec<String> {
        let mut health = self.health(START);
        health.checks = checks.to_vec();
        for _ in 0..seconds / 2 {
            self.seconds += 2;
            let time = START + self.seconds;
            let recorded = self.cluster.state.notifications();
            if let Some(update) =
                self.watcher
                    .update(Duration::from_secs(self.seconds), time, recorded, &health)
            {
                let command = Command::from(NotifyCommand::Update(Box::new(update)));
                let stamped = command.stamped(
                    Level::MAX,
                    Stamp {
                        time,
                        ..Stamp::default()
                    },
                );
                assert_eq!(self.cluster.accept(stamped.clone()), Reply::Applied);
                assert_eq!(self.cluster.accept(stamped), Reply::Unchanged);
            }
        }
        self.take("chat")
    }

    fn take(&mut self, name: &str) -> Vec<String> {
        let queue = self.cluster.state.notifications().receivers[name].queue.clone();
        let name = name.to_owned();
        self.cluster.accept(
            NotifyCommand::Delivered {
                name,
                number: u64::MAX,
            }
            .into(),
        );
        let state = |notice: &Notice| {
            if notice.is_end {
                "ended"
            } else {
                notice.severity.label()
            }
        };
        queue
            .iter()
            .map(|notice| format!("{} {}", state(notice), notice.code))
            .collect()
    }

    fn mute(&mut self, code: &str, subject: Option<&str>, seconds: u64) {
        let now = START + self.seconds;
        let mute = Mute {
            code: code.to_owned(),
            subject: subject.map(str::to_owned),
            until: now + seconds,
        };
        self.cluster.accept(NotifyCommand::Mute { mute, now }.into());
    }

    fn events(&self) -> Vec<String> {
        let events = self.cluster.state.history.list(None, 1000).into_iter();
        let line =
            |event: crate::events::Event| Some(format!("{} {} {}", event.kind, event.code?, event.subject));
        events.filter_map(line).collect()
    }
}

const NOTHING: [&str; 0] = [];

#[test]
fn one_cause_gives_one_notice_and_one_end_across_leaders() {
    let mut site = Site::new();
    let outage = [
        warning("volume_critical", &["db"], &["node_down"]),
        warning("node_down", &["n2"], &[]),
    ];
    // The consequence shows first.
    assert_eq!(site.pass(4, &[warning("volume_critical", &["db"], &[])]), NOTHING);
    assert_eq!(site.pass(60, &outage), ["warning node_down"]);
    site.watcher = Watcher::default();
    assert_eq!(site.pass(3600, &outage), NOTHING);
    site.watcher = Watcher::default();
    assert_eq!(
        site.pass(60, &[warning("volume_degraded", &["db"], &[])]),
        NOTHING
    );
    assert_eq!(site.pass(60, &[]), ["ended node_down"]);
    assert!(site.cluster.state.notifications().incidents.is_empty());
    let of_node = Vec::from_iter(
        site.events()
            .into_iter()
            .filter(|event| event.contains("node_down")),
    );
    assert_eq!(
        of_node,
        ["finding_appeared node_down n2", "finding_ended node_down n2"]
    );
}

#[test]
fn a_consequence_that_outlasts_its_cause_is_told_by_itself() {
    let mut site = Site::new();
    let outage = [
        warning("volume_degraded", &["db"], &["node_down"]),
        warning("node_down", &["n2"], &[]),
    ];
    site.pass(60, &outage);
    let told = site.pass(400, &[warning("volume_degraded", &["db"], &[])]);
    assert_eq!(told, ["ended node_down", "warning volume_degraded"]);
}

#[test]
fn a_short_finding_is_an_event_and_no_notice() {
    let mut site = Site::new();
    site.pass(4, &[found("volume_unavailable", Severity::Error, &["db"], &[])]);
    assert_eq!(site.pass(60, &[]), NOTHING);
    assert_eq!(site.events().len(), 2);
}

#[test]
fn a_worse_stage_ends_nothing_and_reaches_the_receivers_of_errors() {
    let mut site = Site::new();
    site.cluster.accept(add("pager", Severity::Error));
    assert_eq!(
        site.pass(60, &[warning("pool_nearly_full", &["p"], &[])]),
        ["warning pool_nearly_full"]
    );
    assert_eq!(
        site.pass(60, &[found("pool_full", Severity::Error, &["p"], &[])]),
        ["error pool_full"]
    );
    assert_eq!(site.pass(60, &[]), ["ended pool_full"]);
    assert_eq!(site.take("pager"), ["error pool_full", "ended pool_full"]);
}

#[test]
fn a_second_subject_is_told_and_a_stream_of_subjects_is_paced() {
    let mut site = Site::new();
    let names = Vec::from_iter((0..120).map(|index| format!("v{index}")));
    let mut told = Vec::new();
    for count in 1..=names.len() {
        let mut check = warning("backup_failed", &[], &[]);
        check.subjects = names[..count.min(100)].to_vec();
        check.count = count;
        told.push(site.pass(30, &[check]).len());
    }
    assert_eq!(told[..2], [1, 1]);
    assert!(told.iter().sum::<usize>() <= 8, "{told:?}");
    assert!(
        site.events()
            .iter()
            .all(|event| event.starts_with("finding_appeared"))
    );
}

#[test]
fn a_flapping_finding_is_told_a_few_times() {
    let mut site = Site::new();
    let mut told = Vec::new();
    for _ in 0..60 {
        told.extend(site.pass(30, &[warning("drive_slow", &["d"], &[])]));
        told.extend(site.pass(30, &[]));
    }
    assert_eq!(
        told,
        ["warning drive_slow", "ended drive_slow", "warning drive_slow"]
    );
    assert_eq!(site.pass(60, &[]), ["ended drive_slow"]);
}

#[test]
fn a_mute_ends_and_hides_no_other_subject_and_no_error() {
    let mut site = Site::new();
    site.mute("node_down", Some("n2"), 600);
    let down = warning("node_down", &["n2"], &[]);
    let degraded = warning("volume_degraded", &["db"], &["node_down"]);
    assert_eq!(site.pass(60, &[down.clone(), degraded]), NOTHING);
    let unavailable = found("volume_unavailable", Severity::Error, &["db"], &["node_down"]);
    assert_eq!(
        site.pass(60, &[unavailable, down.clone()]),
        ["error volume_unavailable"]
    );
    assert_eq!(
        site.pass(60, std::slice::from_ref(&down)),
        ["ended volume_unavailable"]
    );
    assert_eq!(site.pass(600, std::slice::from_ref(&down)), ["warning node_down"]);
    site.mute("node_down", Some("n2"), 600);
    assert_eq!(site.pass(60, &[down]), NOTHING);
    assert_eq!(
        site.pass(60, &[warning("node_down", &["n2", "n3"], &[])]),
        ["warning node_down"]
    );
}

#[test]
fn a_new_receiver_learns_of_open_causes_and_a_queue_is_bounded() {
    let mut site = Site::new();
    let checks = Vec::from_iter((0..60).map(|index| warning(&format!("code{index}"), &["x"], &[])));
    assert_eq!(site.pass(60, &checks).len(), QUEUE_MAX);
    site.cluster.accept(add("late", Severity::Warning));
    assert_eq!(site.cluster.state.notifications().receivers["late"].dropped, 10);
    assert_eq!(
        site.cluster.accept(add("late", Severity::Warning)),
        Reply::Unchanged
    );
    site.cluster.refuse(add("late", Severity::Error));
}

#[test]
fn only_an_administrator_sets_a_receiver_and_nobody_reads_its_secret() {
    let site = Site::new();
    let state = &site.cluster.state;
    let command = add("other", Severity::Note);
    assert!(state.map.role_may(&Role::Administrator, &command));
    assert!(!state.map.role_may(
        &Role::VolumeOperator(state.map.pools.keys().copied().collect()),
        &command
    ));
    assert!(!state.map.node_may(weft_proto::id::NodeId(1), &command));
    assert!(!format!("{state:?} {:?}", state.notifications().status(0)).contains("hidden"));
    Checked::cluster_at(Level::FLOOR, 3, 1024, geometry(2, 1)).refuse(command);
}

/// Returns the growth and the days until the pool is full, after it has stored `mib` on consecutive days.
fn forecast(mib: &[u64]) -> (Option<i64>, Option<u64>, bool) {
    let mut site = Site::new();
    let volume = site.cluster.volume("v");
    let Volume { pool, .. } = site.cluster.state.map.volumes[&volume];
    for (day, mib) in (0..).zip(mib) {
        let update = HealthUpdate {
            revision: day,
            usage: Some((START + day * DAY, [(pool, mib << 20)].into())),
            ..HealthUpdate::default()
        };
        site.cluster
            .accept(NotifyCommand::Update(Box::new(update)).into());
    }
    let health = site.health(START + (mib.len() as u64 - 1) * DAY);
    let capacity = health.pools[&pool];
    let days = capacity.full_in_seconds.map(|seconds| seconds / DAY);
    let growth = capacity.growth_bytes_per_day;
    assert_eq!(
        days,
        growth
            .filter(|bytes| *bytes > 0)
            .map(|bytes| capacity.free_bytes / bytes as u64)
    );
    let warns = health.checks.iter().any(|check| check.code == "pool_full_soon");
    (
        growth.map(|bytes| bytes >> 20),
        days.map(|days| days.min(15)),
        warns,
    )
}

#[test]
fn growth_leaves_out_one_import_and_warns_two_weeks_ahead() {
    assert_eq!(forecast(&[0, 900]), (None, None, false));
    assert_eq!(forecast(&[0, 900, 900, 900]), (Some(0), None, false));
    assert_eq!(forecast(&[0, 10, 910, 920, 930]), (Some(10), Some(15), false));
    assert_eq!(
        forecast(&[900, 910, 20, 30]).0,
        Some(10),
        "nor does a deletion hide the growth"
    );
    let (growth, _, warns) = forecast(&[0, 0, 0, 0, 0, 0, 0, 0, 200, 400, 600]);
    assert_eq!((growth, warns), (Some(200), true));
}
