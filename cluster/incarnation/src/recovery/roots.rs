//! Chooses the root from which a volume is recovered, and the bands that belong to it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use weft_block::Device;
use weft_proto::band::{FoundChunk, RootPointer};
use weft_proto::deliberate::{Bug, planted};
use weft_proto::id::{BandId, DriveId, Epoch, StripeNumber, VolumeId};
use weft_proto::units::BLOCK_BYTES;
use weft_volume::engine::RootReader;
use weft_volume::map::{Root, RootBandState};
use weft_volume::seams::{Drives, Env};
use weft_volume::settings::VolumeIdentity;

use super::Survey;
use super::placing::Draft;
use super::scanning::Partial;
use super::topology::Topology;

/// The chunks of one volume, by band.
pub(super) type Scanned<'a> = BTreeMap<BandId, Vec<(DriveId, &'a FoundChunk)>>;

/// The root that counts, and what goes with it.
pub(super) struct Newest {
    pub(super) root: Root,
    pub(super) pointer: RootPointer,
    /// The highest epoch on the drives, whether it has served or not.
    pub(super) last_epoch: Epoch,
    /// The end of the highest block that a host has written.
    pub(super) written_bytes: u64,
    pub(super) bands: Vec<Draft>,
    /// Why acknowledged writes may be missing.
    pub(super) doubts: Vec<String>,
    /// Whether the operator has asked for the root from before an earlier recovery, and this is that root.
    pub(super) is_rewound: bool,
    /// The description that replaces the root's, because a rewind keeps the present settings.
    pub(super) settings: Option<weft_state::recovery::VolumeRecord>,
}

impl Newest {
    /// Returns the description of the volume, unless the root is from before level 3.
    pub(super) fn record(&self) -> Option<weft_state::recovery::VolumeRecord> {
        serde_json::from_slice(self.root.extensions.get(&Root::VOLUME_RECORD)?).ok()
    }
}

/// What the headers say of one epoch.
#[derive(Default)]
struct EpochLog {
    /// Each root's stripe, and the columns whose shard of it is intact.
    roots: BTreeMap<u64, (RootPointer, BTreeSet<u8>)>,
    last_plain_stripe: u64,
    closed_through: u64,
}

struct FoundDevices(BTreeMap<DriveId, Device>);

impl Drives for FoundDevices {
    fn device(&self, drive: DriveId) -> Option<Device> {
        self.0.get(&drive).cloned()
    }
}

pub(super) fn by_volume<'a>(survey: &'a Survey, topology: &Topology) -> BTreeMap<VolumeId, Scanned<'a>> {
    let mut volumes: BTreeMap<VolumeId, Scanned<'a>> = BTreeMap::new();
    for drive in &survey.drives {
        for chunk in &drive.chunks {
            let copies = volumes
                .entry(chunk.volume)
                .or_default()
                .entry(chunk.band)
                .or_default();
            copies.push((topology.ids[&drive.uuid], chunk));
        }
    }
    volumes
}

/// Finds the newest root of the last epoch that has served.
pub(super) async fn newest(
    env: &Rc<dyn Env>,
    survey: &Survey,
    topology: &Topology,
    scanned: Option<&Scanned<'_>>,
    partial: &Partial,
) -> Result<Newest, String> {
    let no_root = || "no root was found: it was never opened, or its drives are missing".to_owned();
    let scanned = scanned.ok_or_else(no_root)?;
    let reader = reader(env, survey, topology, scanned).ok_or_else(no_root)?;
    let epochs = epoch_logs(scanned);
    let unreadable = |error| format!("its newest root cannot be read: {error}");
    let mut doubts = Vec::new();
    let mut chosen = None;
    for log in epochs.values().rev() {
        let is_decodable =
            |(pointer, intact): &&(RootPointer, BTreeSet<u8>)| intact.len() >= usize::from(pointer.w);
        let decodable = log
            .roots
            .values()
            .rev()
            .find(is_decodable)
            .map(|(pointer, _)| *pointer);
        // A takeover writes nothing after its root until the epoch is committed.
        let has_served = log
            .roots
            .keys()
            .next()
            .is_some_and(|first| log.last_plain_stripe > *first);
        let newest_stripe = log.roots.keys().next_back().copied();
        if newest_stripe != decodable.map(|pointer| pointer.stripe.0)
            && newest_stripe <= Some(log.closed_through)
        {
            doubts.push(super::ROOT_INCOMPLETE.into());
        }
        let Some(pointer) = decodable else {
            if has_served {
                return Err("too little is left of the roots of its last owner".into());
            }
            continue;
        };
        let head = reader.head(pointer).await.map_err(unreadable)?;
        let counts = has_served || !head.is_first_of_epoch();
        // If no epoch has served, the volume is empty, and any first root will do.
        if counts || chosen.is_none() {
            chosen = Some((pointer, head));
        }
        if counts {
            break;
        }
    }
    let (pointer, head) = chosen.ok_or_else(no_root)?;
    let root = reader.load(head).await.map_err(unreadable)?;
    if partial.is_newer_than(topology, &root) {
        doubts.push("the scan sets belong to a later root".into());
    }
    let bands = bands_of(topology, scanned, partial, &root, pointer, &mut doubts);
    let chunks = || scanned.values().flatten().map(|(_, chunk)| chunk);
    Ok(Newest {
        last_epoch: epochs.keys().copied().fold(root.epoch, Epoch::max),
        written_bytes: chunks().map(|chunk| chunk.host_blocks_end).max().unwrap_or(0) * BLOCK_BYTES as u64,
        root,
        pointer,
        bands,
        doubts,
        is_rewound: false,
        settings: None,
    })
}

fn epoch_logs(scanned: &Scanned<'_>) -> BTreeMap<Epoch, EpochLog> {
    let mut epochs: BTreeMap<Epoch, EpochLog> = BTreeMap::new();
    for (_, chunk) in scanned.values().flatten() {
        let log = epochs.entry(chunk.epoch).or_default();
        log.last_plain_stripe = log.last_plain_stripe.max(chunk.last_plain_stripe.0);
        log.closed_through = log.closed_through.max(chunk.closed_through.0);
        for (pointer, is_intact) in &chunk.roots {
            let (_, intact) = log
                .roots
                .entry(pointer.stripe.0)
                .or_insert((*pointer, BTreeSet::new()));
            intact.extend(is_intact.then_some(chunk.column));
        }
    }
    epochs
}

/// Returns a reader over the best copy of each column that was found.
fn reader(
    env: &Rc<dyn Env>,
    survey: &Survey,
    topology: &Topology,
    scanned: &Scanned<'_>,
) -> Option<RootReader> {
    let devices = survey
        .drives
        .iter()
        .map(|drive| (topology.ids[&drive.uuid], drive.device.clone()));
    let identity = VolumeIdentity {
        cluster: survey.cluster,
        key: survey.key,
        name: String::new(),
    };
    let bands = scanned
        .values()
        .map(|copies| Draft::inferred(topology, copies).for_reading());
    RootReader::new(
        Rc::clone(env),
        Rc::new(FoundDevices(devices.collect())),
        identity,
        bands.collect(),
    )
}

/// Returns the bands that `root` lists, and those that its epoch opened after it.
fn bands_of(
    topology: &Topology,
    scanned: &Scanned<'_>,
    partial: &Partial,
    root: &Root,
    pointer: RootPointer,
    doubts: &mut Vec<String>,
) -> Vec<Draft> {
    let map = &root.map;
    let counted = map
        .runs
        .iter()
        .flat_map(|run| &run.page_counts)
        .chain(&map.record_counts);
    let counted: BTreeSet<BandId> = counted.map(|(band, _)| *band).collect();
    let mut drafts = Vec::new();
    let mut vanished = 0;
    for listed in &root.bands {
        let copies = scanned.get(&listed.band.id).map_or(&[][..], Vec::as_slice);
        let mut draft = Draft::listed(topology, &listed.band, copies);
        let is_found =
            draft.presume(topology, partial, listed.state == RootBandState::Sealed) || !copies.is_empty();
        // A band without a stripe is left out. Its owner may have returned it.
        if is_found || counted.contains(&listed.band.id) {
            vanished += usize::from(!is_found);
            drafts.push(draft);
        }
    }
    if vanished > 0 {
        doubts.push(format!("nothing is left of {vanished} of its bands"));
    }
    let listed: BTreeSet<BandId> = root.bands.iter().map(|listed| listed.band.id).collect();
    for (band, copies) in scanned.iter().filter(|(band, _)| !listed.contains(band)) {
        // A band that the root or an earlier one has freed had no stripe after the capture.
        let first = copies
            .iter()
            .map(|(_, chunk)| chunk.first_stripe)
            .min()
            .unwrap_or(StripeNumber(0));
        let is_newer = copies[0].1.epoch == root.epoch && first >= root.stripe_next;
        if *band == pointer.band || is_newer && !planted(Bug::RecoverListedBandsOnly) {
            drafts.push(Draft::inferred(topology, copies));
        }
    }
    drafts
}
