//! Large clusters: presenting nodes, working sets, and each node's view of the map.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weft_placement::DriveClass;
use weft_proto::band::{BandPurpose, ChunkSize};
use weft_proto::id::{DriveId, DriveUuid, IncarnationId, NodeId, StripeNumber, VolumeId};

use super::{Checked, geometry, new_node};
use crate::command::BandRequest;
use crate::command::recovery::Catalog;
use crate::command::{NewDrive, ReplacementRequest};
use crate::constants::{Constant, NODES_MAX};
use crate::delta::{MapDelta, MapVersions, NodeView, ViewUpdate};
use crate::leader::LeaderCore;
use crate::leader::propose::{propose_bands, propose_replacement};
use crate::map::{Drive, DriveCondition, DriveHome, DriveState, Node, Origin, Presentation, Volume};
use crate::state::journal::Changed;
use crate::{ClusterMap, Command, Level, Refusal, Reply};

/// Twelve nodes with a drive each, which behave as a large cluster does. Nobody is registered anywhere.
fn large() -> Checked {
    let mut cluster = Checked::cluster(12, 257, geometry(2, 1));
    cluster
        .state
        .map
        .drives
        .values_mut()
        .for_each(|drive| drive.registrations.clear());
    for (constant, value) in [
        (Constant::MeshNodesMax, 0),
        (Constant::PresentingNodesMax, 0),
        (Constant::WorkingSetBands, 1),
    ] {
        cluster.accept(Command::SetConstant { constant, value });
    }
    cluster
}

fn presenting(volume: &Volume) -> BTreeSet<NodeId> {
    match &volume.presentation {
        Presentation::Nodes(nodes) => nodes.clone(),
        Presentation::All => panic!("all nodes present {}", volume.name),
    }
}

impl Checked {
    fn nodes_of(&self, volume: VolumeId) -> BTreeSet<NodeId> {
        presenting(&self.state.map.volumes[&volume])
    }

    /// Grants a band as the leader and the owner would, and returns its drives.
    fn grant_on_demand(&mut self, volume: VolumeId) -> Result<Vec<DriveId>, Refusal> {
        let owner = self.state.map.volumes[&volume].phase.owner().unwrap();
        self.next_request += 1;
        let request = BandRequest {
            volume,
            epoch: owner.epoch,
            request: self.next_request,
            purpose: BandPurpose::Internal,
            chunk_size: ChunkSize::Mib8,
            count: 1,
            patient: true,
            tier: Default::default(),
        };
        let mut proposed = propose_bands(&self.state, &request);
        if let Err(Refusal::RegisterFirst { drives, .. }) = proposed {
            let incarnation = owner.incarnation;
            self.accept(Command::RecordRegistrations { incarnation, drives });
            proposed = propose_bands(&self.state, &request);
        }
        match self.accept(proposed?) {
            Reply::Bands(bands) => Ok(bands[0].columns.iter().map(|chunk| chunk.drive).collect()),
            reply => panic!("{reply:?}"),
        }
    }
}

/// The states in which a drive belongs to no working set, but placement uses the drive if nothing else works.
const LAST_RESORTS: [fn(&mut Drive); 2] = [
    |drive| drive.draining = Some(Origin::Operator),
    |drive| drive.condition = DriveCondition::Slow,
];

/// Returns a large cluster and a volume whose owner is registered nowhere.
fn large_with_owner() -> (Checked, VolumeId) {
    let mut cluster = large();
    let volume = cluster.volume("v");
    let node = *cluster.nodes_of(volume).first().unwrap();
    cluster.begin(volume, node.0).unwrap();
    (cluster, volume)
}

#[test]
fn an_owner_registers_outside_its_working_set_if_a_band_needs_that() {
    for demote in LAST_RESORTS {
        let (mut cluster, volume) = large_with_owner();
        cluster.state.map.drives.values_mut().skip(1).for_each(demote);
        // The first attempt registers with the working set, which has a single drive.
        let granted = cluster
            .grant_on_demand(volume)
            .or_else(|_| cluster.grant_on_demand(volume));
        assert!(granted.unwrap().len() >= 2);
    }
}

#[test]
fn an_owner_registers_outside_its_working_set_if_a_rebuild_needs_that() {
    for demote in LAST_RESORTS {
        let (mut cluster, volume) = large_with_owner();
        let columns = cluster.grant_on_demand(volume).unwrap();
        let band = *cluster.state.layouts[&volume].bands.keys().next().unwrap();
        let update = cluster.root(volume, band, &[]);
        cluster.accept(Command::FinishTakeover {
            update,
            recovered: None,
            ended_at: StripeNumber(7),
        });
        let drives = cluster.state.map.drives.values_mut();
        drives.filter(|drive| drive.id != columns[0]).for_each(demote);
        let state = DriveState::Failed;
        cluster.accept(Command::SetDriveState {
            drive: columns[0],
            state,
        });
        let owner = cluster.state.map.volumes[&volume].phase.owner().unwrap();
        let request = ReplacementRequest {
            volume,
            epoch: owner.epoch,
            request: 99,
            band,
            column: 0,
            version: 0,
        };
        let refusal = propose_replacement(&cluster.state, &request).unwrap_err();
        let Refusal::RegisterFirst { drives, .. } = refusal else {
            panic!("{refusal:?}");
        };
        let incarnation = owner.incarnation;
        cluster.accept(Command::RecordRegistrations { incarnation, drives });
        let reply = cluster.accept(propose_replacement(&cluster.state, &request).unwrap());
        assert!(matches!(reply, Reply::Replacement(granted) if !columns.contains(&granted.chunk.drive)));
    }
}

#[test]
fn volumes_keep_their_paths_when_the_cluster_outgrows_the_slots() {
    let (mut cluster, old, _) = Checked::serving_at(Level::SERVICES);
    for index in 4..=u32::from(NODES_MAX) {
        cluster.accept(Command::AddNode(new_node(index)));
    }
    assert_eq!(
        cluster.refuse(Command::AddNode(new_node(128))),
        Refusal::TooManyNodes
    );
    cluster.state.map.level = Level::MAX;
    assert!(!cluster.state.map.names_presenting_nodes());
    let extra = NodeId(128);
    assert_eq!(
        cluster.accept(Command::AddNode(new_node(128))),
        Reply::Node(extra)
    );
    let kept = &cluster.state.map.volumes[&old];
    assert_eq!(presenting(kept), (1..=127).map(NodeId).collect());
    assert!(
        presenting(kept)
            .into_iter()
            .all(|node| kept.slot(node) == Node::place(node))
    );
    let refusal = cluster.refuse(Command::Present {
        volume: old,
        node: extra,
    });
    weft_message::assert_says!(refusal, "127 nodes at most");

    let new = cluster.volume("new");
    assert_eq!(
        cluster.nodes_of(new),
        [1, 2, 3].map(NodeId).into(),
        "the nodes that are up"
    );
    cluster.accept(Command::Present {
        volume: new,
        node: extra,
    });
    let volume = &cluster.state.map.volumes[&new];
    assert_eq!(
        (volume.slot(NodeId(1)), volume.slot(extra)),
        (1, 0),
        "both have place 1"
    );
    let presentation = Presentation::All;
    cluster.refuse(Command::SetPresentation {
        volume: new,
        presentation,
    });
}

#[test]
fn a_volume_fails_over_to_a_presenting_node_and_gets_a_new_path() {
    let mut cluster = large();
    let volume = cluster.volume("v");
    let before = cluster.nodes_of(volume);
    let first = *before.first().unwrap();
    cluster.begin(volume, first.0).unwrap();
    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(first.0.into()),
    });
    let mut leader = LeaderCore::default();
    (1..=12).for_each(|id| _ = leader.heartbeat(Duration::ZERO, IncarnationId(id)));
    let decided = leader.decide(Duration::ZERO, &cluster.state.map).command.unwrap();
    cluster.accept(decided);
    let owner = cluster.state.map.volumes[&volume].phase.owner().unwrap().node;
    assert!(before.len() == 3 && before.contains(&owner) && owner != first);
    assert_eq!(cluster.nodes_of(volume).difference(&before).count(), 1);
}

#[test]
fn a_move_adds_its_node_and_the_last_detach_drops_unused_ones() {
    let mut cluster = large();
    let (volume, host) = (
        cluster.volume("v"),
        "nqn.2026-01.example:host"
            .parse::<weft_proto::nqn::Nqn>()
            .unwrap(),
    );
    cluster.accept(Command::AllowHost {
        volume,
        host: host.clone(),
        shared: None,
    });
    for node in (1..=12).map(NodeId) {
        cluster.accept(Command::RequestMove {
            volume,
            to: Some(node),
        });
    }
    assert_eq!(cluster.nodes_of(volume).len(), 12);
    cluster.accept(Command::DisallowHost { volume, host });
    assert!(cluster.nodes_of(volume).len() == 3 && cluster.nodes_of(volume).contains(&NodeId(12)));
}

#[test]
fn an_owner_writes_to_few_drives_at_a_time_and_still_fills_the_pool_evenly() {
    let mut cluster = large();
    let volume = cluster.volume("v");
    cluster.begin(volume, 1).unwrap();
    let first = cluster.grant_on_demand(volume).unwrap();
    let registered = |cluster: &Checked| {
        let drives = cluster.state.map.drives.values();
        BTreeSet::from_iter(
            drives
                .filter(|drive| drive.is_registered(IncarnationId(1)))
                .map(|drive| drive.id),
        )
    };
    assert_eq!(registered(&cluster), BTreeSet::from_iter(first));
    assert_eq!(registered(&cluster), cluster.state.map.initial_drives(NodeId(1)));
    let mut chunks: BTreeMap<DriveId, u32> = BTreeMap::new();
    for _ in 0..63 {
        for drive in cluster.grant_on_demand(volume).unwrap() {
            *chunks.entry(drive).or_default() += 1;
        }
    }
    // Half of the pool: 16 chunks for each drive.
    assert!(
        chunks.len() == 12 && chunks.values().all(|count| (8..=19).contains(count)),
        "{chunks:?}"
    );
    while cluster.grant_on_demand(volume).is_ok() {}
    let free: u64 = cluster
        .state
        .chunks
        .values()
        .map(|chunks| chunks.space.available(ChunkSize::Mib8))
        .sum();
    // Each drive keeps its share of the room for takeovers, which can cost it one chunk.
    assert!(free <= 12, "{free} chunks were left");
}

#[test]
fn an_external_drive_without_room_is_left_to_those_that_have_a_place() {
    let mut cluster = large();
    let subnqn = "nqn.2026-01.example:box".parse().unwrap();
    let home = DriveHome::External {
        transport: weft_proto::fabrics::TransportType::Tcp,
        address: "box:4420".into(),
        subnqn,
        nsid: 1,
        target_name: "box".into(),
    };
    cluster.accept(Command::AddDrive(NewDrive {
        uuid: DriveUuid([99; 16]),
        name: "external".into(),
        home,
        class: DriveClass::Tlc,
        start_mib: 1,
        end_mib: 257,
        registrants_max: 2,
        indirection_unit: Default::default(),
        zones: None,
    }));
    let external = DriveId(13);
    assert!((1..=12).all(|node| !cluster.state.map.initial_drives(NodeId(node)).contains(&external)));
    for (name, node, has_place) in [("a", 1, true), ("bb", 2, false)] {
        let volume = cluster.volume(name);
        cluster.begin(volume, node).unwrap();
        let drives = Vec::from_iter((0..40).flat_map(|_| cluster.grant_on_demand(volume).unwrap()));
        assert_eq!(drives.contains(&external), has_place);
    }
}

/// The leader's versions of the map, and one node's.
struct Following {
    leader: MapVersions,
    view: NodeView,
    node: MapVersions,
}

impl Following {
    /// Returns whether the node was sent anything.
    fn follow(&mut self, map: &ClusterMap, even_empty: bool) -> bool {
        let known = self.leader.current();
        let _ = self
            .leader
            .advance(MapDelta::new(known, map, &Changed::between(known, map)));
        match self.view.update(&self.leader, even_empty) {
            ViewUpdate::Delta(delta) => self.node.advance(*delta).map(|_| true).unwrap(),
            ViewUpdate::None => false,
            ViewUpdate::Outdated => panic!("the deltas are kept"),
        }
    }

    #[track_caller]
    fn expect(&self, whole: &ClusterMap, volumes: &[VolumeId]) {
        let mut expected = ClusterMap {
            is_partial: true,
            ..whole.clone()
        };
        expected.volumes.retain(|id, _| volumes.contains(id));
        assert_eq!(**self.node.current(), expected);
    }
}

#[test]
fn a_node_is_sent_its_volumes_with_their_bases_and_clones_and_no_others() {
    let mut cluster = large();
    (1..=12).for_each(|id| cluster.register(IncarnationId(id)));
    let base = cluster.volume("base");
    let owner = *cluster.nodes_of(base).first().unwrap();
    cluster.serve(base, owner.0);
    let snapshot = cluster.snapshot(base, "s");
    let clone = cluster.cloned(base, snapshot, "clone");
    let involved = &cluster.nodes_of(base) | &cluster.nodes_of(clone);
    let mut strangers = (1..=12).map(NodeId).filter(|node| !involved.contains(node));
    let start = |node, map: &ClusterMap| {
        let (view, part) = NodeView::new(node, map);
        let (leader, node) = (
            MapVersions::new(Arc::new(map.clone())),
            MapVersions::new(Arc::new(part)),
        );
        Following { leader, view, node }
    };
    let (reader, successor) = (strangers.next().unwrap(), strangers.next().unwrap());
    let (mut of_reader, mut of_successor) = (
        start(reader, &cluster.state.map),
        start(successor, &cluster.state.map),
    );
    of_reader.expect(&cluster.state.map, &[]);
    assert!(
        !Catalog::of(of_reader.node.current(), Some(clone))
            .unwrap()
            .has_deleted(base)
    );

    cluster.accept(Command::ResizeVolume {
        volume: clone,
        size_bytes: 2 << 30,
    });
    assert!(!of_reader.follow(&cluster.state.map, false) && of_reader.view.lags());
    assert!(of_reader.follow(&cluster.state.map, true) && !of_reader.view.lags());
    cluster.accept(Command::Present {
        volume: clone,
        node: reader,
    });
    of_reader.follow(&cluster.state.map, false);
    of_reader.expect(&cluster.state.map, &[base, clone]);

    cluster.accept(Command::MarkDead {
        incarnation: IncarnationId(owner.0.into()),
    });
    cluster.begin(base, successor.0).unwrap();
    of_successor.follow(&cluster.state.map, false);
    of_successor.expect(&cluster.state.map, &[base, clone]);

    cluster.accept(Command::DeleteVolume { volume: clone });
    of_reader.follow(&cluster.state.map, false);
    of_reader.expect(&cluster.state.map, &[base]);
}

#[test]
fn a_cluster_refuses_one_volume_more_than_its_limit() {
    let mut cluster = Checked::cluster(3, 1 << 20, geometry(2, 1));
    let first = cluster.volume("first");
    // Checking the invariants of so many volumes would take minutes.
    let state = &mut cluster.state;
    for number in 2..crate::map::VOLUMES_MAX {
        let id = VolumeId((1_000_000 + number).try_into().unwrap());
        let copy = state.map.volumes[&first].clone();
        state.map.volumes.insert(id, copy);
    }
    let mut create = |name| state.apply(Command::CreateVolume(super::new_volume(name)));
    let last = create("last");
    assert!(matches!(last, Reply::Volume(_)), "{last:?}");
    let refusal = create("more").accepted().unwrap_err();
    weft_message::assert_says!(refusal, "32768 volumes");
    assert_eq!(create("last"), last, "a repeated request is no new volume");
    assert_eq!(state.map.volumes.len(), crate::map::VOLUMES_MAX);
}
