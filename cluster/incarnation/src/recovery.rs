//! Reconstructs a cluster's metadata from its drives (`docs/design/recovery.md`). This module never writes to a drive.
//!
//! ```text
//!  labels, surviving maps ─► topology: nodes, drives, pools
//!  scanned chunks ─► roots: the newest of each volume, and its bands ─► placing: one chunk for each column ─► commands
//! ```

mod placing;
mod returned;
mod roots;
mod scanning;
mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use weft_block::Device;
use weft_proto::band::{Band, DriveClass, FoundChunk, Geometry, RootPointer};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{ClusterId, DriveId, DriveUuid, Epoch, VolumeId};
use weft_proto::nqn::Nqn;
use weft_state::map::{Cluster, ClusterMap, DriveHome, Origin};
use weft_state::model::Doubt;
use weft_state::recovery::{
    Catalog, CatalogNode, RecoveryCommand, RestoredCluster, RestoredVolume, VolumeRecord,
};
use weft_state::services::{Base, Services};
use weft_state::{Command, NextIds};
use weft_volume::format::header::HeaderKey;
use weft_volume::map::Root;
use weft_volume::seams::Env;

use placing::Draft;
use roots::{Newest, Scanned};
pub use scanning::{DeviceScanner, Scanner, scan_and_plan};
use scanning::{Partial, Unscanned};
use topology::Topology;

/// The note on a volume that no record lists.
pub const MAY_BE_DELETED: &str = "no record says that it still existed, so it may be a deleted volume";
/// The note on a deleted base or store that is restored.
const STILL_NEEDED: &str =
    "it was deleted, and returns because the older state of another volume has blocks in it";
/// The note on a volume that the missing drives can read and write by themselves.
pub const MAY_HAVE_SERVED_ALONE: &str =
    "the missing drives may have served it without the others, so blocks may have older contents";
/// The note on a volume whose pool no catalog has. The name of its new pool follows.
pub const POOL_UNKNOWN: &str = "its pool is unknown, so it goes into";
/// The note on a volume whose newest root was abandoned or is damaged.
pub const ROOT_INCOMPLETE: &str =
    "its newest root is incomplete; if it was ever complete, writes after the one before it may be lost";

/// The gap between the highest ID or epoch that was found and the first new one. The values in between may have been used on
/// drives that are missing.
const ID_GAP: u64 = 1 << 24;

/// Bands in one command, which is then about 1 MB.
const BANDS_PER_COMMAND: usize = 2048;

/// A drive that was scanned.
pub struct FoundDrive {
    /// Where the drive is now: in a server of [`Survey::servers`], or at an external target.
    pub place: Place,
    /// The name that the drive gets unless a catalog names it.
    pub name: String,
    /// The UUID in the drive's label.
    pub uuid: DriveUuid,
    /// The drive ID in the label, if the label has one.
    pub id: Option<DriveId>,
    /// The class in the label.
    pub class: DriveClass,
    /// The zones of a zoned drive.
    pub zones: Option<weft_proto::media::Zones>,
    /// The chunk area, as the label gives it.
    pub area_mib: std::ops::Range<u32>,
    /// The highest cluster generation in the drive's label and marks.
    pub generation: u64,
    /// The catalog in the label, if the label has one.
    pub catalog: Option<Catalog>,
    /// Reads the drive.
    pub device: Device,
    /// The chunks that the scan has found.
    pub chunks: Vec<FoundChunk>,
}

/// Where a [`FoundDrive`] is.
#[derive(Clone, Debug)]
pub enum Place {
    /// In the server of this name.
    Server(String),
    /// At an external target.
    External(DriveHome),
}

/// The input of a recovery: everything that was found on servers and drives.
pub struct Survey {
    /// The cluster ID in the labels.
    pub cluster: ClusterId,
    /// The key in the labels, which authenticates stripe headers.
    pub key: HeaderKey,
    /// The servers that take part. Their IDs are ignored. The first one becomes node 1.
    pub servers: Vec<CatalogNode>,
    /// The drives that were found.
    pub drives: Vec<FoundDrive>,
    /// The maps of surviving Raft members. The maps may be outdated, so they only fill in what the drives do not say.
    pub hints: Vec<ClusterMap>,
    /// The time, in seconds since 1970.
    pub unix_now: u64,
}

/// What the operator has decided.
#[derive(Clone)]
pub struct Choices {
    /// Volumes to leave out, by name or ID.
    pub without: BTreeSet<String>,
    /// Volumes to restore as they were before an earlier recovery that lacked drives, by name or ID.
    pub rewind: BTreeSet<String>,
    /// Block sizes of volumes whose roots have none, by name. The empty name stands for all others.
    pub block_bytes: BTreeMap<String, u32>,
    /// Returns the NQN of a volume whose root has none.
    pub nqn_of: fn(ClusterId, &str) -> Nqn,
}

/// Whether a volume can be restored, from the best outcome to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The volume is restored with every acknowledged write.
    Complete,
    /// The volume can be restored, but acknowledged writes may be missing.
    Doubtful,
    /// The volume can be restored once the operator states its block size.
    NeedsBlockSize,
    /// The volume cannot be restored.
    Lost,
    /// The operator has left the volume out.
    LeftOut,
}

/// What was found of one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The volume's ID.
    pub id: VolumeId,
    /// The volume's name, or its ID if the name is unknown.
    pub name: String,
    /// The volume's size in bytes and its geometry, if a root could be read.
    pub shape: Option<(u64, Geometry)>,
    /// Whether the volume can be restored.
    pub verdict: Verdict,
    /// The reasons for the verdict, and what else the operator should know.
    pub notes: Vec<String>,
}

/// The result of [`plan`].
pub struct Plan {
    /// The new generation of the cluster, for [`Command::Init`].
    pub cluster: Cluster,
    /// Each volume that was found or is expected.
    pub findings: Vec<Finding>,
    /// The volumes that still have stripes on the drives, but that the catalog records as deleted.
    pub deleted: BTreeSet<VolumeId>,
    /// The names of the drives that the cluster had and that were not found.
    pub missing_drives: Vec<String>,
    /// The names of the drives that an earlier recovery did not find, and that were found now.
    pub returned_drives: Vec<String>,
    /// The volumes of [`Choices::rewind`] that could be rewound.
    pub rewound: BTreeSet<VolumeId>,
    /// Whether the missing servers may have kept running alone, and so may hold volumes that are not among the findings.
    pub may_lack_volumes: bool,
    /// The ID of each drive that was found.
    pub drive_ids: BTreeMap<DriveUuid, DriveId>,
    /// The commands that restore the complete and the doubtful volumes. They follow `Init` and the raise of the level.
    pub commands: Vec<Command>,
}

impl Plan {
    /// Returns the root from which each volume is restored.
    #[must_use]
    pub fn roots(&self) -> BTreeMap<VolumeId, RootPointer> {
        let roots = self.commands.iter().filter_map(|command| match command {
            Command::Recovery(RecoveryCommand::RestoreVolume(volume)) => Some((volume.id, volume.root)),
            _ => None,
        });
        roots.collect()
    }
}

/// A volume that is going to be restored, before its bands are placed.
struct Chosen {
    name: String,
    record: VolumeRecord,
    size_bytes: u64,
    newest: Newest,
}

/// Reconstructs the metadata from drives that were scanned whole. Only roots are read. A failed read makes its volume count
/// as lost, so the caller has to discard the plan after any device error other than a medium error.
pub fn plan(env: Rc<dyn Env>, survey: Survey, choices: Choices) -> LocalBoxFuture<'static, Plan> {
    async move {
        match attempt(&env, &survey, &choices, &Partial::default()).await {
            Ok(plan) => plan,
            Err(_) => unreachable!("all drives were scanned whole"),
        }
    }
    .boxed_local()
}

/// Reconstructs the metadata, or returns what has to be scanned first.
fn attempt<'a>(
    env: &Rc<dyn Env>,
    survey: &'a Survey,
    choices: &'a Choices,
    partial: &'a Partial,
) -> LocalBoxFuture<'a, Result<Plan, Unscanned>> {
    let env = Rc::clone(env);
    async move {
        let mut topology = Topology::new(&*env, survey);
        let scanned = roots::by_volume(survey, &topology);
        let mut next = topology.next_ids();
        // Freed bands may have had higher IDs than any that was scanned.
        next.band = partial
            .sets
            .values()
            .map(|set| set.next_band)
            .fold(next.band, u64::max);
        for absence in &topology.catalog.cluster.absences {
            next.band = next.band.max(absence.first_band.0);
            next.volume = next.volume.max(absence.unknown.end.0);
        }
        raise_above(&mut next, &scanned);
        let mut findings = Vec::new();
        let mut chosen: BTreeMap<VolumeId, Chosen> = BTreeMap::new();
        let mut drafts = Vec::new();
        let expected = topology
            .catalog
            .volumes
            .iter()
            .chain(topology.returned.lost_volumes());
        let expected = BTreeSet::from_iter(expected.copied());
        let ids = BTreeSet::from_iter(scanned.keys().chain(&expected).copied());
        // Newest first: of two volumes with one name, the older was deleted.
        let is_deleted =
            |id: &VolumeId| topology.catalog.has_deleted(*id) && !topology.returned.may_bring_back(*id);
        let (mut deleted, mut pending): (BTreeSet<_>, BTreeSet<_>) = ids.into_iter().partition(is_deleted);
        let mut needed = BTreeSet::new();
        while let Some(id) = pending.pop_last() {
            let hint = topology.hint.as_ref().and_then(|map| map.volumes.get(&id));
            let mut finding = Finding {
                id,
                name: hint.map_or_else(|| id.to_string(), |volume| volume.name.clone()),
                shape: None,
                verdict: Verdict::Complete,
                notes: Vec::new(),
            };
            let newest = roots::newest(&env, survey, &topology, scanned.get(&id), partial).await;
            let found = match newest {
                Ok(newest) => {
                    let newest =
                        returned::review(&env, survey, &topology, choices, &scanned, &chosen, newest).await;
                    examine(&*env, &topology, choices, &chosen, newest, &mut finding)
                }
                Err(reason) => {
                    finding.worsen(Verdict::Lost, reason);
                    None
                }
            };
            if needed.contains(&id) {
                finding.notes.push(STILL_NEEDED.into());
            } else if !expected.contains(&id) {
                finding.notes.push(MAY_BE_DELETED.into());
            }
            if choices.without.contains(&finding.name) || choices.without.contains(&id.to_string()) {
                finding.verdict = Verdict::LeftOut;
            } else if let Some(mut found) = found {
                topology.note_listed_drives(&*env, &found.newest.bands);
                drafts.append(&mut found.newest.bands);
                // The missing drives may have a newer root, which did without a base or a store that was deleted since.
                let services = &found.record.services;
                let sources = services
                    .cloned_from()
                    .into_iter()
                    .chain(services.sharing.held_snapshots().copied());
                for source in sources.filter(|_| !topology.missing.is_empty()) {
                    if deleted.remove(&source.volume) {
                        needed.insert(source.volume);
                        pending.insert(source.volume);
                    }
                }
                chosen.insert(id, found);
            }
            findings.push(finding);
        }
        findings.sort_by_key(|finding| finding.id);
        for finding in &mut findings {
            if let Some(found) = chosen.get(&finding.id) {
                check_missing(&topology, found, &drafts, finding);
            }
        }
        // A volume that is doubtful only because of its base or store is whole once that base or store is whole.
        returned::record_absence(&mut topology, &next, &findings, &chosen);
        check_stores(&chosen, &mut findings);
        check_bases(&chosen, &mut findings);
        returned::check_rewinds_together(&mut chosen, &mut findings);
        let doubtful = findings
            .iter()
            .find(|finding| matches!(finding.verdict, Verdict::Doubtful | Verdict::Lost));
        if let Some(finding) = doubtful.filter(|_| !partial.sets.is_empty()) {
            return Err(Unscanned::Everything(finding.name.clone()));
        }
        let in_doubt = placing::chunks_in_doubt(&drafts);
        if !in_doubt.is_empty() {
            return Err(Unscanned::Chunks(in_doubt));
        }
        let bands = placing::place(&*env, &mut topology, drafts);
        Ok(finish(
            topology,
            next,
            findings,
            deleted,
            chosen,
            bands,
            survey.unix_now,
        ))
    }
    .boxed_local()
}

impl Finding {
    fn worsen(&mut self, verdict: Verdict, note: String) {
        self.verdict = self.verdict.max(verdict);
        self.notes.push(note);
    }
}

fn raise_above(next: &mut NextIds, scanned: &BTreeMap<VolumeId, Scanned<'_>>) {
    for (_, chunk) in scanned.values().flat_map(|bands| bands.values().flatten()) {
        next.volume = next.volume.max(chunk.volume.0);
        next.layer = next.layer.max(chunk.layer.0);
        next.band = next.band.max(chunk.band.0);
    }
    next.volume += ID_GAP;
    next.layer += ID_GAP;
    next.band += ID_GAP;
}

/// Completes the finding of a volume whose root was read. Returns the volume unless it cannot be restored.
fn examine(
    env: &dyn Env,
    topology: &Topology,
    choices: &Choices,
    newer: &BTreeMap<VolumeId, Chosen>,
    newest: Newest,
    finding: &mut Finding,
) -> Option<Chosen> {
    let root = &newest.root;
    let hint = topology
        .hint
        .as_ref()
        .and_then(|map| map.volumes.get(&root.volume));
    // Hosts may have written beyond the root's size before the root of a resize was durable.
    let size_bytes = root
        .size_bytes
        .max(newest.written_bytes)
        .max(hint.map_or(0, |volume| volume.size_bytes));
    finding.shape = Some((size_bytes, root.geometry));
    finding.name.clone_from(&root.name);
    if newer.values().any(|other| other.name == root.name) {
        finding.name = format!("recovered-{}", root.volume);
        finding
            .notes
            .push(format!("it was called {}, as a newer volume is", root.name));
    }
    for doubt in &newest.doubts {
        finding.worsen(Verdict::Doubtful, doubt.clone());
    }
    let stored = newest.settings.clone().or_else(|| newest.record());
    let derived_nqn = || (choices.nqn_of)(root.cluster, &format!("recovered-{}", root.volume));
    let mut record = match stored.or_else(|| hint.map(VolumeRecord::of)) {
        Some(record) => record,
        None => {
            let stated = choices
                .block_bytes
                .get(&finding.name)
                .or(choices.block_bytes.get(""));
            let Some(&block_bytes) = stated else {
                let note = format!(
                    "its root is from before level 3; add `--block-size {}=4096` or `=512`",
                    finding.name
                );
                finding.worsen(Verdict::NeedsBlockSize, note);
                return None;
            };
            finding
                .notes
                .push("its root is from before level 3, so it gets a new UUID and no allowed hosts".into());
            VolumeRecord {
                uuid: topology::random_uuid(env),
                subnqn: (choices.nqn_of)(root.cluster, &finding.name),
                block_bytes,
                pool: topology.catalog.pools[0].id,
                allowed_hosts: BTreeSet::new(),
                authentication: BTreeMap::new(),
                hosts: BTreeMap::new(),
                services: Default::default(),
                was_moved: false,
            }
        }
    };
    if topology.has_labelled_catalog && !topology.catalog.omits_hosts {
        // The root of a volume without an owner may still name a secret that was removed long ago.
        record.authentication.clear();
    }
    if newer.values().any(|other| other.record.subnqn == record.subnqn) {
        record.subnqn = derived_nqn();
    }
    if topology.pool(record.pool).is_none() {
        let pool = &topology.catalog.pools[0];
        finding.notes.push(format!("{POOL_UNKNOWN} {}", pool.name));
        record.pool = pool.id;
    }
    Some(Chosen {
        name: finding.name.clone(),
        record,
        size_bytes,
        newest,
    })
}

/// Marks a volume as doubtful if the missing drives can hold more columns of a band than the band has parity, and so may
/// hide whole stripes and newer roots. Does the same if the missing servers may have kept running alone.
fn check_missing(topology: &Topology, volume: &Chosen, drafts: &[Draft], finding: &mut Finding) {
    let own = drafts.iter().filter(|draft| draft.band.volume == finding.id);
    let parity = own
        .clone()
        .map(|draft| draft.band.geometry.m)
        .chain(topology.catalog.parity.get(&finding.id).copied())
        .fold(volume.newest.root.geometry.m, u8::min);
    let pools = Vec::from_iter(topology.pools_of(finding.id, volume.record.pool));
    let bands = own.map(|draft| &draft.band);
    let missing = pools
        .iter()
        .map(|pool| topology.missing_columns(pool, parity))
        .chain([topology.missing_outside(&pools, bands, parity)])
        .max()
        .unwrap_or(0);
    if missing <= usize::from(parity) && planted(Bug::RecoveryTrustsFlag) {
        return;
    }
    if missing > usize::from(parity) {
        let note = format!(
            "the missing drives may hold {missing} shards of a stripe and it tolerates {parity}, so blocks may be \
             unreadable or have older contents"
        );
        finding.worsen(Verdict::Doubtful, note);
    } else if topology.may_be_left_behind() {
        let note = "the missing servers may have gone on without these, so blocks may have older contents";
        finding.worsen(Verdict::Doubtful, note.into());
    } else if topology.may_have_served_alone(&volume.newest.root, &pools) {
        finding.worsen(Verdict::Doubtful, MAY_HAVE_SERVED_ALONE.into());
    }
}

/// Marks a volume that shares blocks as doubtful unless its store is complete.
fn check_stores(chosen: &BTreeMap<VolumeId, Chosen>, findings: &mut [Finding]) {
    let complete = findings
        .iter()
        .filter(|finding| finding.verdict == Verdict::Complete);
    let complete = BTreeSet::from_iter(complete.map(|finding| finding.id));
    for finding in findings {
        let Some(found) = chosen.get(&finding.id) else {
            continue;
        };
        let section = found.newest.root.extensions.get(&Root::STORE);
        let mut holds = found.record.services.sharing.held_snapshots();
        if section.is_some_and(|snapshot| !snapshot.is_empty())
            && !holds.any(|hold| complete.contains(&hold.volume))
        {
            let note =
                "its pool's store is doubtful, lost or left out, so its shared blocks may be unreadable";
            finding.worsen(Verdict::Doubtful, note.into());
        }
    }
}

/// Marks a clone as doubtful unless its base is complete. `findings` are in the order of IDs, so a base precedes its clones.
fn check_bases(chosen: &BTreeMap<VolumeId, Chosen>, findings: &mut [Finding]) {
    let mut complete = BTreeMap::new();
    for finding in findings {
        let Some(services) = chosen.get(&finding.id).map(|found| &found.record.services) else {
            continue;
        };
        let is_complete = |base: &Base| {
            let source: Option<&&Services> = complete.get(&base.volume);
            let snapshot = source.and_then(|source| source.snapshots.get(&base.snapshot));
            snapshot.is_some_and(|snapshot| snapshot.uuid == base.uuid)
        };
        if !services.cloned_from().iter().all(is_complete) {
            let note = "the volume that it was cloned from is doubtful, lost or left out, so its inherited blocks may be \
                        unreadable";
            finding.worsen(Verdict::Doubtful, note.into());
        }
        if finding.verdict == Verdict::Complete {
            complete.insert(finding.id, services);
        }
    }
}

fn finish(
    topology: Topology,
    mut next: NextIds,
    findings: Vec<Finding>,
    deleted: BTreeSet<VolumeId>,
    chosen: BTreeMap<VolumeId, Chosen>,
    bands: Vec<Band>,
    unix_now: u64,
) -> Plan {
    let may_lack_volumes = topology.may_be_left_behind();
    let topological = topology.next_ids();
    (next.node, next.drive) = (topological.node, topological.drive);
    let Topology {
        mut catalog,
        missing,
        ids,
        returned,
        ..
    } = topology;
    catalog.parity.clear();
    catalog.evacuated.clear();
    let names = catalog.drives.iter().filter(|drive| missing.contains(&drive.id));
    let missing_drives = names.map(|drive| drive.name.clone()).collect();
    let names = catalog
        .drives
        .iter()
        .filter(|drive| returned.drives.contains(&drive.uuid));
    let returned_drives = names.map(|drive| drive.name.clone()).collect();
    let rewound = chosen.iter().filter(|(_, volume)| volume.newest.is_rewound);
    let rewound = rewound.map(|(id, _)| *id).collect();
    let cluster = catalog.cluster.clone();
    let mut commands = vec![RecoveryCommand::RestoreCluster(Box::new(RestoredCluster {
        catalog,
        missing,
        next,
    }))];
    // A column that was not found may read as empty, and only a scrub reveals that.
    let scrub = |volume: &VolumeId| Command::StartScrub {
        volume: *volume,
        pass: 1,
        at: unix_now,
        by: Origin::Operator,
    };
    let scrubs: Vec<Command> = chosen.keys().map(scrub).collect();
    let mut bands: BTreeMap<_, Band> = bands.into_iter().map(|band| (band.id, band)).collect();
    for (id, volume) in chosen {
        let Newest {
            root,
            pointer,
            last_epoch,
            is_rewound,
            ..
        } = volume.newest;
        let doubt = if is_rewound {
            Doubt::Rewind
        } else {
            Doubt::Recovery
        };
        let is_doubtful = |finding: &Finding| finding.id == id && finding.verdict == Verdict::Doubtful;
        commands.push(RecoveryCommand::RestoreVolume(Box::new(RestoredVolume {
            id,
            name: volume.name,
            size_bytes: volume.size_bytes,
            geometry: root.geometry,
            layer: root.layer,
            record: volume.record,
            epoch: Epoch(last_epoch.0 + ID_GAP),
            root: pointer,
            root_band: bands
                .remove(&pointer.band)
                .expect("a root's own band is always kept"),
            root_version: root.root_version,
            ended: root.ended,
            doubt: findings.iter().any(is_doubtful).then_some(doubt),
        })));
    }
    let bands: Vec<Band> = bands.into_values().collect();
    commands.extend(
        bands
            .chunks(BANDS_PER_COMMAND)
            .map(|page| RecoveryCommand::RestoreBands(page.to_vec())),
    );
    Plan {
        cluster,
        findings,
        deleted,
        missing_drives,
        returned_drives,
        rewound,
        may_lack_volumes,
        drive_ids: ids,
        commands: commands
            .into_iter()
            .map(Command::Recovery)
            .chain(scrubs)
            .collect(),
    }
}
