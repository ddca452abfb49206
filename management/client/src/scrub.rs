//! Scrubs: passes that verify every shard of a volume, and repair damaged ones.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::Serialize;
use weft_message::Reason;
use weft_proto::id::VolumeId;
use weft_state::map::{Origin, Phase, Volume};
use weft_state::model::Operation;
use weft_state::{ClusterMap, Command, Scope};

use crate::volume::volume_named;
use crate::{Client, Error, Result, unix_now};

/// Attempts to start a pass. One fails only if the leader starts a periodic pass at the same moment.
const START_ATTEMPTS: usize = 3;

/// The scrub passes of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ScrubStatus {
    /// The volume's name.
    pub volume: String,
    /// The volume's ID.
    #[serde(skip)]
    pub id: VolumeId,
    /// Whether it has an owner that is up and serves it. A pass makes no progress otherwise.
    #[serde(skip)]
    pub has_owner: bool,
    /// The pass in progress, and the last passes that have ended.
    #[serde(flatten)]
    #[serde(serialize_with = "crate::shapes::shaped::<crate::shapes::ScrubInfo, _, _>")]
    #[schemars(with = "crate::shapes::ScrubInfo")]
    pub scrub: weft_state::scrub::ScrubState,
}

/// A scrub pass that an operator has started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct StartedScrub {
    /// The volume's name.
    pub volume: String,
    /// The volume's ID.
    #[serde(skip)]
    pub id: VolumeId,
    /// The number of the pass. It has ended once `last` or `partial` has this number or a
    /// higher one.
    pub pass: u64,
    /// Whether an operator had started it before.
    pub already_running: bool,
}

impl Client {
    /// Starts a pass over each of the named volumes and over their bases and stores, or over all volumes if there are no names. It replaces a periodic
    /// pass in progress.
    pub async fn start_scrub(&self, names: &[String]) -> Result<Vec<StartedScrub>> {
        let scope = scope_unless_all(names);
        let first = self.read_map(scope.as_ref()).await?;
        let volumes = select(&first, names)?;
        let mut map = first.clone();
        for _ in 0..=START_ATTEMPTS {
            let (mut started, mut commands) = (Vec::new(), Vec::new());
            for before in &volumes {
                let Some(volume) = map
                    .volumes
                    .get(&before.id)
                    .filter(|volume| volume.allows(Operation::Maintain))
                else {
                    continue;
                };
                let finished = volume
                    .scrub
                    .ended()
                    .filter(|pass| pass.number > before.scrub.passes);
                let mut passes = volume.scrub.running.into_iter().chain(finished);
                match passes.find(|pass| pass.by == Origin::Operator) {
                    Some(pass) => started.push(StartedScrub {
                        volume: volume.name.clone(),
                        id: volume.id,
                        pass: pass.number,
                        already_running: pass.number <= before.scrub.passes,
                    }),
                    None => commands.push(Command::StartScrub {
                        volume: volume.id,
                        pass: volume.scrub.passes + 1,
                        at: unix_now(),
                        by: Origin::Operator,
                    }),
                }
            }
            if commands.is_empty() {
                return Ok(started);
            }
            self.propose_all(commands).await?;
            map = self.read_map(scope.as_ref()).await?;
        }
        Err(Error::refused("periodic scrubs kept starting at the same time")
            .because(Reason::Busy)
            .with_hint("try again"))
    }

    /// Returns the scrub passes of the named volumes and of their bases and stores, or of all volumes if there are no names.
    pub async fn scrub_status(&self, names: &[String]) -> Result<Vec<ScrubStatus>> {
        let map = self.read_map(scope_unless_all(names).as_ref()).await?;
        let status = |volume| ScrubStatus::new(&map, volume);
        Ok(select(&map, names)?.into_iter().map(status).collect())
    }

    /// Returns the scrub passes of those `started` volumes that still exist.
    pub async fn scrub_progress(&self, started: &[StartedScrub]) -> Result<Vec<ScrubStatus>> {
        let scope = Scope::of(started.iter().map(|scrub| scrub.id));
        let map = self.map_of(&scope).await?;
        let volumes = map
            .existing_volumes()
            .filter(|volume| scope.ids.contains(&volume.id));
        Ok(volumes.map(|volume| ScrubStatus::new(&map, volume)).collect())
    }
}

impl ScrubStatus {
    fn new(map: &ClusterMap, volume: &Volume) -> Self {
        Self {
            volume: volume.name.clone(),
            id: volume.id,
            has_owner: matches!(volume.phase, Phase::Serving { owner } if map.is_live(owner.incarnation)),
            scrub: volume.scrub,
        }
    }
}

fn scope_unless_all(names: &[String]) -> Option<Scope> {
    (!names.is_empty()).then(|| crate::snapshot::scope_of(names))
}

/// Returns the named volumes, followed by the bases and stores that hold their data, or all volumes if there are no names.
fn select<'a>(map: &'a ClusterMap, names: &[String]) -> Result<Vec<&'a Volume>> {
    let mut selected = BTreeSet::new();
    for name in names {
        let volume = volume_named(map, name)?;
        selected.insert(volume.id);
        selected.extend(
            map.all_sources(volume)
                .iter()
                .map(|source| source.snapshot.volume),
        );
    }
    let is_selected = |volume: &&Volume| names.is_empty() || selected.contains(&volume.id);
    let mut volumes = Vec::from_iter(map.existing_volumes().filter(is_selected));
    volumes.sort_by_key(|volume| !names.contains(&volume.name));
    Ok(volumes)
}
