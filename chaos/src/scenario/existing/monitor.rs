//! Follows a cluster whose faults the run does not know beforehand, and says what happens as it happens.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use weft_client::view;
use weft_health::ClusterHealth;
use weft_state::ClusterMap;
use weft_state::redundancy::VolumeHealth;

use crate::scenario::figures::{Figure, Round, milliseconds};
use crate::scenario::load::Load;
use crate::scenario::observer::{self, Observer};
use crate::scenario::{Report, say};

/// A pause that goes on is announced after this time, and again whenever its length has doubled.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(1);

/// What has been seen so far.
pub(super) struct Monitor {
    map: ClusterMap,
    started: Duration,
    /// The last line about the health of the scratch volumes.
    health: String,
    episodes: Vec<Episode>,
    /// By volume: the number of pauses printed, and the length at which the present one was last announced.
    printed: BTreeMap<u16, (usize, Duration)>,
}

/// A time in which a scratch volume lacked redundancy, or the cluster moved data.
struct Episode {
    start: Duration,
    end: Option<Duration>,
    /// From when until when a scratch volume was seen to lack redundancy.
    exposed: Option<Range<Duration>>,
}

impl Monitor {
    pub(super) fn new(map: ClusterMap, started: Duration) -> Self {
        Self {
            map,
            started,
            health: String::new(),
            episodes: Vec::new(),
            printed: BTreeMap::new(),
        }
    }

    pub(super) fn poll(&mut self, observer: &Observer, load: &Load) {
        self.print_pauses(load);
        let line = match observer.map().and_then(|map| Ok((map, observer.health()?))) {
            Ok((map, health)) => {
                self.follow_map(map, load);
                self.follow_health(&health, load)
            }
            Err(_) => "no leader replies".to_owned(),
        };
        if line != self.health {
            say(load.watch.began, &line);
            self.health = line;
        }
    }

    fn print_pauses(&mut self, load: &Load) {
        for (volume, pauses) in load.pauses() {
            let (printed, announced) = self.printed.entry(volume.index).or_default();
            for pause in pauses.iter().skip(*printed) {
                let (length, start) = (milliseconds(pause.end - pause.start), pause.start.as_secs_f64());
                let text = format!(
                    "pause: hosts of {} waited for {length:.0} ms from {start:.3} s",
                    volume.name
                );
                say(load.watch.began, &text);
                *announced = Duration::ZERO;
            }
            *printed = pauses.len();
            let oldest = load.timeline().oldest_in_flight(volume.index);
            let waited = oldest.map_or(Duration::ZERO, |submitted| load.now() - submitted);
            if waited >= ANNOUNCE_AFTER.max(2 * *announced) {
                say(
                    load.watch.began,
                    &format!("hosts of {} have been waiting for {waited:.0?}", volume.name),
                );
                *announced = waited;
            }
        }
    }

    fn follow_map(&mut self, map: ClusterMap, load: &Load) {
        for node in map.nodes.values() {
            if self.map.nodes.get(&node.id).map(|known| known.state) != Some(node.state) {
                say(load.watch.began, &format!("node {} is {}", node.name, node.state));
            }
        }
        for volume in &load.volumes {
            let owner = |map: &ClusterMap| Some(map.volume_named(&volume.name)?.phase.owner()?.node);
            if let Some(node) = owner(&map).filter(|node| Some(*node) != owner(&self.map)) {
                say(
                    load.watch.began,
                    &format!("{} owns {}", view::node_name(&map, node), volume.name),
                );
            }
        }
        let paths = observer::paths(&map);
        if !paths.is_empty() {
            load.watch.set_paths(paths);
        }
        self.map = map;
    }

    /// Updates the episodes, and returns a line about the scratch volumes.
    fn follow_health(&mut self, health: &ClusterHealth, load: &Load) -> String {
        let volumes = load
            .volumes
            .iter()
            .filter_map(|volume| self.map.volume_named(&volume.name));
        let volumes = volumes.filter_map(|volume| health.volumes.get(&volume.id));
        let Some(weakest) = volumes.max_by_key(|volume| volume.health) else {
            return "the scratch volumes are gone".to_owned();
        };
        let is_moving = health.recovery.progress.remaining_bytes() > 0;
        self.observe(load.now(), weakest.health != VolumeHealth::Healthy, is_moving);
        format!(
            "the weakest scratch volume is {}, with {} failures to spare{}",
            weakest.health,
            weakest.failures_to_spare,
            if is_moving {
                "; the cluster has data to move"
            } else {
                ""
            }
        )
    }

    fn observe(&mut self, now: Duration, is_exposed: bool, is_moving: bool) {
        if let Some(open) = self.episodes.last_mut().filter(|episode| episode.end.is_none()) {
            if is_exposed {
                open.exposed.get_or_insert(now..now).end = now;
            } else if !is_moving || open.exposed.is_some() {
                // Data may go on moving, but a further loss gets a time to full redundancy of its own.
                open.end = Some(now);
            }
        } else if is_exposed || is_moving {
            self.episodes.push(Episode {
                start: now,
                end: None,
                exposed: is_exposed.then_some(now..now),
            });
        }
    }

    /// Adds a round for each pause and each episode of a load that `ended` then.
    pub(super) fn finish(mut self, load: &Load, ended: Duration, report: &mut Report) {
        self.print_pauses(load);
        let mut pauses = Vec::new();
        for (volume, ended_pauses) in load.pauses() {
            for pause in ended_pauses {
                let mut round = Round::new(format!(
                    "pause of {} at {:.3} s",
                    volume.name,
                    pause.start.as_secs_f64()
                ));
                round.set(Figure::Failover, milliseconds(pause.end - pause.start));
                report.rounds.push(round);
                pauses.push(pause);
            }
        }
        pauses.sort_by_key(|pause| pause.start);
        let latencies = |window: Range<Duration>| -> Vec<Duration> {
            let parts = without(window, &pauses).into_iter();
            parts.flat_map(|part| load.timeline().latencies(&part)).collect()
        };
        let mut calm_since = self.started;
        for episode in self.episodes {
            let end = episode.end.unwrap_or(ended);
            let what = if episode.exposed.is_some() {
                "redundancy is lost"
            } else {
                "data moves"
            };
            let mut round = Round::new(format!("{what} at {:.3} s", episode.start.as_secs_f64()));
            match (episode.exposed, episode.end) {
                (Some(exposed), Some(end)) => {
                    round.set(Figure::FullRedundancy, (end - exposed.start).as_secs_f64())
                }
                (Some(_), None) => report
                    .notes
                    .push("full redundancy had not returned at the end".to_owned()),
                (None, _) => {}
            }
            report.add_round(
                round,
                latencies(calm_since..episode.start),
                latencies(episode.start..end),
            );
            calm_since = end;
        }
        report.before.extend(latencies(calm_since..ended));
    }
}

/// Returns the parts of `window` outside `gaps`, which are ordered by their start.
fn without(mut window: Range<Duration>, gaps: &[Range<Duration>]) -> Vec<Range<Duration>> {
    let mut parts = Vec::new();
    for gap in gaps {
        parts.push(window.start..gap.start.min(window.end));
        window.start = window.start.max(gap.end);
    }
    parts.push(window);
    parts.retain(|part| !part.is_empty());
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_are_cut_out_of_a_window() {
        let seconds = |start, end| Duration::from_secs(start)..Duration::from_secs(end);
        let gaps = [seconds(0, 11), seconds(13, 16), seconds(14, 15), seconds(30, 31)];
        assert_eq!(
            without(seconds(10, 20), &gaps),
            [seconds(11, 13), seconds(16, 20)]
        );
    }
}
