//! The model's verdicts, and the rules of level 8. Every invariant is checked after each command.

mod consent;
mod gaps;
mod stores;

use weft_placement::{DomainLevel, DriveClass};
use weft_proto::band::{Geometry, Tier};
use weft_proto::id::{NodeId, PoolId, SnapshotId, StripeNumber, VolumeId};
use weft_proto::space::SpaceUsage;
use weft_proto::units::MIB;

use super::gaps::{Cause, Closing};
use super::protection::Protection;
use super::record::{Services, Strength};
use crate::command::pools::TierCommand;
use crate::command::services::ServiceCommand;
use crate::command::{Command, NewPool, NewVolume, Reply};
use crate::health::{self, Code, RaftView, Severity};
use crate::level::Level;
use crate::map::Phase;
use crate::map::pool::FastPool;
use crate::map::services::{Base, WrappedKey};
use crate::report::{AgentReport, Reports};
use crate::state::ClusterState;
use crate::tests::{Checked, geometry, new_node, new_volume};

const POOL: PoolId = PoolId(1);

/// Five servers with one drive each, and a pool of 2+1.
fn cluster(level: Level) -> Checked {
    let mut cluster = Checked::cluster(5, 1024, geometry(2, 1));
    cluster.state.map.level = level;
    cluster
}

fn described(name: &str, geometry: Geometry) -> NewVolume {
    NewVolume {
        geometry: Some(geometry),
        ..new_volume(name)
    }
}

fn strength(failures: u8) -> Strength {
    Strength {
        drives: failures,
        servers: failures,
        racks: 0,
    }
}

fn moved(volume: VolumeId, pool: PoolId) -> Command {
    let geometry = None;
    TierCommand::MoveVolume {
        volume,
        pool,
        geometry,
    }
    .into()
}

impl Checked {
    /// Applies a command that creates a volume, and has node 1 serve the volume.
    fn created(&mut self, command: impl Into<Command>) -> VolumeId {
        let Reply::Volume(id) = self.accept(command.into()) else {
            panic!("no volume was created");
        };
        self.begin(id, 1).unwrap();
        self.finish_opening(id);
        id
    }

    fn finish_opening(&mut self, id: VolumeId) {
        let band = self.band_in(id, Tier::Capacity);
        let mut update = self.root(id, band.id, &[]);
        update.usage = self.state.layouts[&id]
            .usage
            .map(|usage| usage.published)
            .or(Some(SpaceUsage::default()));
        self.accept(Command::FinishTakeover {
            update,
            recovered: None,
            ended_at: StripeNumber(0),
        });
    }

    fn served(&mut self, name: &str, geometry: Geometry) -> VolumeId {
        self.created(Command::CreateVolume(described(name, geometry)))
    }

    fn clone_as(&mut self, volume: VolumeId, new: NewVolume, key: Option<WrappedKey>) -> VolumeId {
        if self.state.map.volumes[&volume].services.snapshots.is_empty() {
            self.snapshot(volume, "s");
        }
        self.created(ServiceCommand::Clone {
            volume,
            snapshot: SnapshotId(1),
            new: Box::new(new),
            key,
        })
    }

    fn other_pool(
        &mut self,
        name: &str,
        geometry: Geometry,
        domain: DomainLevel,
        class: DriveClass,
    ) -> PoolId {
        let new = NewPool {
            name: name.into(),
            geometry,
            domain,
            classes: [class].into(),
        };
        match self.accept(Command::CreatePool(new)) {
            Reply::Pool(id) => id,
            reply => panic!("{reply:?}"),
        }
    }

    /// Starts the next epoch of `volume`. Its former bands stay.
    fn next_epoch(&mut self, volume: VolumeId) {
        self.accept(Command::Handover {
            volume,
            epoch: self.state.map.volumes[&volume].epoch,
            last_stripe: StripeNumber(1),
            in_doubt: Vec::new(),
            to: NodeId(1),
        });
        self.finish_opening(volume);
    }

    /// Publishes a root that frees all bands of former epochs, and has this many shared bytes.
    fn publish(&mut self, volume: VolumeId, shared_bytes: u64) {
        let layout = &self.state.layouts[&volume];
        let epoch = self.state.map.volumes[&volume].epoch;
        let former = layout.bands.values().filter(|record| record.band.epoch < epoch);
        let freed = Vec::from_iter(former.map(|record| record.band.id));
        let mut update = self.root(volume, layout.root.unwrap().band, &freed);
        update.usage = Some(SpaceUsage {
            shared_bytes,
            ..SpaceUsage::default()
        });
        self.accept(Command::PublishRoot { update });
    }

    /// Returns the reports of healthy owners, whose volumes store `bytes` each.
    fn reports_of(&self, bytes: u64) -> Reports {
        let mut reports = Reports::new();
        for volume in self.state.map.volumes.values() {
            let Phase::Serving { owner } = volume.phase else {
                continue;
            };
            let agent = reports
                .entry(owner.node)
                .or_insert_with(|| AgentReport::new(owner.incarnation));
            let report = agent.volumes.entry(volume.id).or_default();
            report.epoch = Some(owner.epoch);
            report.leased = true;
            report.stored_bytes = bytes;
        }
        reports
    }

    fn verdict(&self, volume: VolumeId) -> Protection {
        self.state.protections(&self.reports_of(MIB))[&volume].clone()
    }

    fn gaps(&self, volume: VolumeId) -> Vec<(Cause, Closing)> {
        let gaps = self.verdict(volume).gaps;
        gaps.iter().map(|gap| (gap.cause, gap.closing)).collect()
    }

    /// Applies what the leader proposes for gaps and stores, and returns how many commands that were.
    fn lead(&mut self) -> usize {
        let reports = self.reports_of(MIB);
        let commands = [
            self.state.soundness_updates(&reports),
            self.state.due_remedies(&reports),
        ]
        .concat();
        for command in &commands {
            assert_eq!(self.accept(command.clone()), Reply::Applied, "{command:?}");
        }
        commands.len()
    }

    fn finding(&self, code: Code) -> Option<(Severity, String)> {
        let health = health::assess(&self.state, &self.reports_of(MIB), &RaftView::default(), 0);
        let mut checks = health.checks.into_iter();
        checks
            .find(|check| check.code == code.label())
            .map(|check| (check.severity, check.message))
    }

    fn is_flattening(&self, clone: VolumeId) -> bool {
        self.state.map.volumes[&clone]
            .services
            .base
            .is_some_and(|base| base.is_flattening)
    }
}

#[test]
fn a_volume_is_as_weak_as_its_oldest_band() {
    let mut cluster = cluster(Level::MAX);
    let volume = cluster.served("v", geometry(2, 1));
    assert_eq!(cluster.gaps(volume), []);
    let geometry = geometry(2, 2);
    cluster.accept(Command::SetGeometry { volume, geometry });
    cluster.next_epoch(volume);
    let verdict = cluster.verdict(volume);
    assert_eq!((verdict.promised, verdict.achieved), (strength(2), strength(1)));
    assert_eq!(cluster.gaps(volume), [(Cause::FormerCode, Closing::Copying)]);
    assert_eq!(verdict.gaps[0].remaining_bytes, 3 * MIB);
    assert_eq!(
        cluster.finding(Code::ProtectionGap),
        None,
        "the operator has asked for this work"
    );

    cluster.publish(volume, 0);
    assert_eq!(
        (cluster.verdict(volume).achieved, cluster.gaps(volume)),
        (strength(2), vec![])
    );
}

#[test]
fn fast_bands_of_a_former_code_are_a_gap_and_keep_their_pool() {
    let mut cluster = cluster(Level::MAX);
    cluster.add_drives_of(DriveClass::Scm, 256);
    let fast = cluster.other_pool("fast", geometry(1, 1), DomainLevel::Node, DriveClass::Scm);
    let set_fast = |fast_pool| {
        Command::from(TierCommand::SetFastPool {
            pool: POOL,
            fast_pool,
        })
    };
    cluster.accept(set_fast(Some(FastPool {
        pool: fast,
        may_be_weaker: false,
    })));
    let volume = cluster.served("v", geometry(2, 1));
    cluster.accept(Command::SetPoolGeometry {
        pool: fast,
        geometry: geometry(1, 2),
    });
    cluster.band_in(volume, Tier::Fast);
    let geometry = geometry(2, 2);
    cluster.accept(Command::SetGeometry { volume, geometry });
    cluster.next_epoch(volume);
    let verdict = cluster.verdict(volume);
    assert_eq!(
        verdict.gaps[0].remaining_bytes,
        (3 + 2) * MIB,
        "one band of each tier"
    );
    assert_eq!(verdict.pools, [POOL, fast].into());

    cluster.accept(set_fast(None));
    cluster.next_epoch(volume);
    let refusal = cluster.refuse(Command::DeletePool { pool: fast }).to_string();
    weft_message::assert_says!(refusal, "still hold data of volume v");
    cluster.publish(volume, 0);
    assert_eq!(cluster.verdict(volume).pools, [POOL].into());
    cluster.accept(Command::DeletePool { pool: fast });
}

#[test]
fn a_server_that_changes_its_rack_changes_the_verdict() {
    let mut cluster = cluster(Level::MAX);
    let pool = cluster.other_pool("racks", geometry(2, 1), DomainLevel::Rack, DriveClass::Tlc);
    let volume = cluster.created(Command::CreateVolume(NewVolume {
        pool,
        ..new_volume("v")
    }));
    assert_eq!(cluster.verdict(volume).achieved.racks, 1);
    for node in 1..=4 {
        let mut update = new_node(node);
        update.rack = Some("one".into());
        let node = NodeId(node);
        cluster.accept(Command::UpdateNode { node, update });
    }
    assert_eq!(cluster.verdict(volume).achieved, strength(1));
    assert_eq!(cluster.gaps(volume), [(Cause::SharedDomain, Closing::Copying)]);
}

#[test]
fn a_loaded_state_gives_the_verdicts_of_a_running_one() {
    let mut cluster = cluster(Level::MAX);
    let base = cluster.served("base", geometry(2, 0));
    cluster.clone_as(base, described("clone", geometry(2, 1)), None);
    let mut stored = Vec::new();
    ciborium::into_writer(&cluster.state, &mut stored).unwrap();
    let loaded: ClusterState = ciborium::from_reader(&stored[..]).unwrap();
    let reports = cluster.reports_of(MIB);
    assert_eq!(loaded.protections(&reports), cluster.state.protections(&reports));
}

impl Services {
    pub(crate) fn encrypt_with(&mut self, cluster_key: &str, wrapped: &str) {
        self.key = Some(WrappedKey {
            cluster_key: cluster_key.into(),
            wrapped: wrapped.into(),
        });
    }

    pub(crate) fn share_with(&mut self, hold: Base) {
        self.sharing.holds.push(hold);
    }
}
