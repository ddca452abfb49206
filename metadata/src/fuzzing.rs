//! Doors for the fuzzer, which exist only in its builds (`--cfg fuzzing`): the log's records and everything that comes
//! in an envelope. `testing/fuzz` uses them; each function panics on a finding.

mod healing;
pub(crate) mod judge;
mod recovery;
mod secrets;

use std::collections::BTreeSet;

use openraft::raft::{AppendEntriesRequest, VoteRequest};
use weft_proto::band::{
    BandPurpose, ChunkAddress, ChunkSize, Geometry, Replacement, RootPointer, RootUpdate,
};
use weft_proto::id::{
    BandId, ClusterId, DriveId, DriveUuid, Epoch, HostId, IncarnationId, NodeId, PoolId, StripeNumber,
    VolumeId,
};
use weft_state::command::{NewDrive, NewNode, NewPool, NewVolume, ReplacementRequest};
use weft_state::delta::{Changed, MapDelta, MapVersions};
use weft_state::invariants::violations;
use weft_state::layout::{DriveChunks, VolumeLayout};
use weft_state::map::{Cluster, DomainLevel, DriveClass, DriveHome, Presentation, Settings};
use weft_state::{BandPage, ClusterMap, ClusterState, Command};

use self::judge::Judge;
use crate::envelope::{self, Kind};
use crate::raft::TypeConfig;
use crate::raft::messages::{
    self, AppendReply, AppendRequest, SnapshotHead, SnapshotReply, TransferReply, TransferRequest, VoteReply,
};
use crate::raft::types::{SnapshotMeta, Vote};
use crate::wire::{Proposed, Query, QueryReply, SecurityRequest};

/// Bytes of an envelope before its body.
pub const ENVELOPE_HEADER_BYTES: usize = 24;

/// Opens a Raft log: `bytes` are a segment if `framed`, else the bodies of records.
pub fn raft_log(bytes: &[u8], framed: bool) {
    crate::log::fuzzing::log(bytes, framed);
}

/// Inputs of [`raft_log`].
#[must_use]
pub fn raft_log_seeds() -> Vec<(bool, Vec<u8>)> {
    crate::log::fuzzing::seeds()
}

/// Opens an envelope, or a body that is put into one; `kind` says what it should hold. A command that opens is applied
/// to a small cluster, whose invariants must hold afterwards.
pub fn envelope(kind: u8, bytes: &[u8], sealed: bool) {
    let mut judge = Judge::new(bytes, sealed);
    match kind % 13 {
        kind @ 0..=2 => crate::store::fuzz(kind, &mut judge),
        3 => judge.judge::<DriveChunks>(Kind::PART),
        4 => judge.judge::<VolumeLayout>(Kind::PART),
        5 => {
            if let Some(Proposed::Command(command)) = judge.open::<Proposed>(Kind::PROPOSAL) {
                let mut state = STATE.with(Clone::clone);
                let _ = state.apply(*command);
                let found = violations(&state);
                assert!(found.is_empty(), "{found:#?}");
            }
        }
        6 => {
            judge.judge::<Query>(Kind::QUERY);
            // Callers without a certificate can send this one.
            Judge::new(bytes, sealed).judge::<SecurityRequest>(Kind::PROPOSAL);
        }
        7 => judge.judge::<QueryReply>(Kind::QUERY),
        8 => {
            judge.judge::<ClusterMap>(Kind::MAP);
            if let Some(delta) = Judge::new(bytes, sealed).open::<MapDelta>(Kind::DELTA) {
                let (version, mut maps) = (
                    delta.version(),
                    STATE.with(|state| MapVersions::new(state.map.clone().into())),
                );
                assert!(maps.advance(delta).is_err() || maps.current().version == version);
            }
        }
        9 => {
            if let Some(request) = judge.open::<AppendRequest>(Kind::RAFT) {
                let _ = AppendEntriesRequest::<TypeConfig>::try_from(request);
            }
        }
        11 => {
            if let Some(report) = judge.open(Kind::REPORT) {
                STATE.with(|state| healing::use_report(state, report));
            }
            if let Some(update) = judge.open::<weft_state::report::ReportUpdate>(Kind::REPORT_UPDATE) {
                let base = update.base.map(|_| update.report.clone());
                STATE.with(|state| healing::use_report(state, update.apply(base)));
            }
        }
        12 => {
            judge.judge::<weft_state::events::Event>(Kind::PART);
            judge.judge::<weft_state::events::Head>(Kind::PART);
        }
        _ => {
            judge.judge::<AppendReply>(Kind::RAFT);
            judge.judge::<messages::VoteRequest>(Kind::RAFT);
            judge.judge::<VoteReply>(Kind::RAFT);
            judge.judge::<TransferRequest>(Kind::RAFT);
            judge.judge::<TransferReply>(Kind::RAFT);
            judge.judge::<SnapshotReply>(Kind::RAFT);
            if let Some(head) = judge.open::<SnapshotHead>(Kind::RAFT) {
                let _ = head.into_meta();
            }
        }
    }
}

thread_local! {
    static STATE: ClusterState = {
        let mut state = ClusterState::default();
        for command in commands() {
            let _ = state.apply(command);
        }
        state
    };
}

/// A cluster of three with a pool, and a volume that is served and rebuilt.
fn commands() -> Vec<Command> {
    let mut commands = vec![Command::Init(Cluster {
        id: ClusterId([1; 16]),
        name: "fuzz".into(),
        authentication_key: [2; 32],
        fencing_host_id: HostId([3; 16]),
        fencing_key: 4,
        absences: Vec::new(),
        generation: 0,
        settings: Settings::default(),
    })];
    for index in 1..=3 {
        commands.push(Command::AddNode(NewNode {
            name: format!("node-{index}"),
            rack: None,
            control_address: format!("127.0.0.1:{}", 1000 + index),
            nvme_address: format!("127.0.0.1:{}", 2000 + index),
            data_dir: 0,
            max_level: weft_state::Level::MAX,
        }));
        commands.push(Command::StartIncarnation {
            node: NodeId(index),
            host_id: HostId([10 + index as u8; 16]),
            key: u64::from(index),
            max_level: weft_state::Level::MAX,
        });
        commands.push(Command::AddDrive(NewDrive {
            indirection_unit: Default::default(),
            uuid: DriveUuid([index as u8; 16]),
            name: format!("drive-{index}"),
            home: DriveHome::Node(NodeId(index)),
            class: DriveClass::Tlc,
            start_mib: 1,
            end_mib: 201,
            registrants_max: 16,
            zones: None,
        }));
    }
    commands.push(Command::RaiseLevel {
        level: weft_state::Level::MAX,
        supported_by: (1..=3).map(IncarnationId).collect(),
    });
    commands.push(Command::SetConstant {
        constant: weft_state::constants::Constant::GrantsRemembered,
        value: 16,
    });
    let drives: BTreeSet<DriveId> = (1..=3).map(DriveId).collect();
    for index in 1..=3 {
        commands.push(Command::RecordRegistrations {
            incarnation: IncarnationId(index),
            drives: drives.clone(),
        });
    }
    commands.push(Command::CreatePool(NewPool {
        name: "pool".into(),
        geometry: Geometry { k: 2, m: 1 },
        domain: DomainLevel::Node,
        classes: BTreeSet::from([DriveClass::Tlc]),
    }));
    commands.push(Command::CreateVolume(NewVolume {
        name: "volume".into(),
        pool: PoolId(1),
        size_bytes: 1 << 24,
        block_bytes: 4096,
        geometry: None,
        uuid: [7; 16],
        subnqn: "nqn.2026-01.example:volume".parse().expect("a name"),
        allowed_hosts: BTreeSet::new(),
        presentation: Presentation::All,
        preferred: None,
        compression: None,
        labels: Default::default(),
        filters: Vec::new(),
        extra: Default::default(),
    }));
    commands.push(Command::BeginTakeover {
        node: NodeId(1),
        incarnation: IncarnationId(1),
        volumes: vec![(VolumeId(1), Epoch(0))],
    });
    commands.push(Command::GrantBands {
        tier: Default::default(),
        volume: VolumeId(1),
        epoch: Epoch(1),
        request: 1,
        purpose: BandPurpose::Internal,
        chunk_size: ChunkSize::Mib1,
        proposals: vec![weft_state::command::BandProposal {
            geometry: Geometry { k: 2, m: 1 },
            drives: drives.into_iter().collect(),
        }],
    });
    commands.push(Command::FinishTakeover {
        update: RootUpdate {
            volume: VolumeId(1),
            epoch: Epoch(1),
            expected_version: 0,
            root: RootPointer {
                band: BandId(1),
                row: 0,
                start: 0,
                w: 1,
                d: 1,
                stripe: StripeNumber(1),
            },
            freed: Vec::new(),
            in_doubt: Vec::new(),
            usage: None,
            coverage: Default::default(),
        },
        recovered: None,
        ended_at: StripeNumber(0),
    });
    // A column of its only band is replaced, on the drive where it was, and is about to be once more.
    for (request, version) in [(2, 0), (3, 1)] {
        let request = ReplacementRequest {
            volume: VolumeId(1),
            epoch: Epoch(1),
            request,
            band: BandId(1),
            column: 2,
            version,
        };
        let drive = DriveId(3);
        commands.push(Command::GrantReplacement { request, drive });
        commands.push(Command::InstallReplacement {
            volume: VolumeId(1),
            epoch: Epoch(1),
            replacement: Replacement {
                serial: 0,
                request: 2,
                band: BandId(1),
                column: 2,
                version: 0,
                chunk: ChunkAddress {
                    drive: DriveId(3),
                    offset_mib: 2,
                },
            },
            drained: false,
        });
    }
    commands.push(Command::ReturnReplacement {
        volume: VolumeId(1),
        epoch: Epoch(1),
        replacement: Replacement {
            serial: 0,
            request: 4,
            band: BandId(1),
            column: 1,
            version: 1,
            chunk: ChunkAddress {
                drive: DriveId(3),
                offset_mib: 4,
            },
        },
        drained: true,
    });
    commands
}

/// Inputs of [`fn@envelope`]: kind and envelope.
#[must_use]
pub fn envelope_seeds() -> Vec<(u8, Vec<u8>)> {
    let state = STATE.with(Clone::clone);
    let mut seeds: Vec<(u8, Vec<u8>)> = (0..).zip(crate::store::fuzz_seeds(&state)).collect();
    seeds.extend(
        state
            .chunks
            .values()
            .take(1)
            .map(|chunks| (3, envelope::seal(Kind::PART, chunks))),
    );
    seeds.extend(
        state
            .layouts
            .values()
            .map(|layout| (4, envelope::seal(Kind::PART, layout))),
    );
    for command in commands()
        .into_iter()
        .chain(healing::commands())
        .chain(recovery::commands())
        .chain(secrets::commands())
    {
        let proposed = Proposed::Command(Box::new(command));
        seeds.push((5, envelope::seal(Kind::PROPOSAL, &proposed)));
    }
    let batch = Proposed::Command(Box::new(Command::Batch(commands())));
    seeds.push((5, envelope::seal(Kind::PROPOSAL, &batch)));
    seeds.extend(healing::seeds(&state));
    let query = Query::EpochGrant(VolumeId(1), BandPage::ALL);
    seeds.push((6, envelope::seal(Kind::QUERY, &query)));
    let enable = SecurityRequest::Enable {
        administrator: "admin".to_owned(),
        key: weft_state::security::PublicKey(vec![4; 65]),
    };
    seeds.push((6, envelope::seal(Kind::PROPOSAL, &enable)));
    let grant = state.epoch_grant(VolumeId(1), BandPage::ALL);
    seeds.push((7, envelope::seal(Kind::QUERY, &QueryReply::EpochGrant(grant))));
    seeds.push((8, envelope::seal(Kind::MAP, &state.map)));
    let mut later = state.map.head();
    later.version.0 += 1;
    let delta = MapDelta::new(&state.map, &later, &Changed::between(&state.map, &later));
    seeds.push((8, envelope::seal(Kind::DELTA, &delta)));
    let append = AppendEntriesRequest::<TypeConfig> {
        vote: Vote::new(3, 1),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    seeds.push((9, envelope::seal(Kind::RAFT, &AppendRequest::from(append))));
    let vote = messages::VoteRequest::from(VoteRequest::<TypeConfig>::new(Vote::new(3, 1), None));
    seeds.push((10, envelope::seal(Kind::RAFT, &vote)));
    let head = SnapshotHead::new(Vote::new(3, 1), &SnapshotMeta::default());
    seeds.push((10, envelope::seal(Kind::RAFT, &head)));
    seeds
}
