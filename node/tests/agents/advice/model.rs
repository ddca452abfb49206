//! The agents of a [`World`]. They act only on what the state says, so a command that has changed nothing has no effect.

use std::collections::BTreeMap;

use weft_leader::propose::{propose_bands, propose_replacement};
use weft_metadata::service::voters_among;
use weft_proto::band::{Band, BandPurpose, ChunkSize, RootPointer, RootUpdate};
use weft_proto::id::{BandId, NodeId, StripeNumber, VolumeId};
use weft_proto::space::{SpaceUsage, Stall};
use weft_proto::units::MIB;
use weft_state::admission::SpaceCommand;
use weft_state::command::BandRequest;
use weft_state::command::ReplacementRequest;
use weft_state::map::{NodeState, Phase, Volume};
use weft_state::redundancy::{Domains, MissingDrives, Redundancy};
use weft_state::report::{AgentReport, Blocked, VolumeReport};
use weft_state::scrub::ScrubProgress;
use weft_state::services::{DedupCommand, PassResult, ServiceCommand};
use weft_state::shares::{SHARE_BYTES_MIN, ShareReport, ShareService};
use weft_state::{Command, Level, Reply};

use super::world::{POOL, World};

const OWNER: NodeId = NodeId(1);
/// Rounds after which the agents have done all that they can. A round advances each volume by one step.
const ROUNDS: usize = 5;

impl World {
    pub(super) fn settle(&mut self) {
        (0..ROUNDS).for_each(|_| self.run_round());
    }

    /// Lets the agents take their next steps, unless they are paused, and report.
    pub(super) fn run_round(&mut self) {
        self.choose_voters();
        self.register();
        let mut blocked = BTreeMap::new();
        if !self.is_paused {
            for volume in self.map().volumes.clone().into_values() {
                blocked.extend(self.advance(&volume).map(|reason| (volume.id, reason)));
            }
            self.end_stall();
        }
        self.report(&blocked);
    }

    /// Gives the votes to the first nodes that are up, and to nodes that are down only if no other node is left.
    fn choose_voters(&mut self) {
        let map = self.map();
        let configured = map.cluster.as_ref().unwrap().settings.voters;
        let mut nodes = Vec::from_iter(map.nodes.values());
        nodes.sort_by_key(|node| node.state == NodeState::Down);
        nodes.truncate(voters_among(configured.into(), nodes.len()).unwrap());
        self.leader.raft.voters = nodes.iter().map(|node| node.id).collect();
    }

    fn register(&mut self) {
        let map = self.map().clone();
        let drives = map.drives.values().filter(|drive| map.in_service(drive));
        for incarnation in map.incarnations.keys().copied().filter(|id| map.is_live(*id)) {
            let drives = drives.clone().map(|drive| drive.id).collect();
            self.apply(Command::RecordRegistrations { incarnation, drives });
        }
    }

    /// Takes the owner's next step. Returns why data cannot move, if that is so.
    fn advance(&mut self, volume: &Volume) -> Option<Blocked> {
        match volume.phase {
            Phase::Unowned => self.apply(Command::BeginTakeover {
                node: OWNER,
                incarnation: self.map().nodes[&OWNER].incarnation.unwrap(),
                volumes: vec![(volume.id, volume.epoch)],
            }),
            Phase::Recovering { recover, .. } => {
                let update = self.rewrite(volume);
                self.apply(Command::FinishTakeover {
                    update,
                    recovered: recover,
                    ended_at: StripeNumber(1),
                });
            }
            Phase::Deleting { .. } => self.apply(Command::FinishDelete {
                volume: volume.id,
                epoch: volume.epoch,
                in_doubt: Some(Vec::new()),
            }),
            Phase::Serving { .. } if volume.next_geometry.is_some() => self.apply(Command::Handover {
                volume: volume.id,
                epoch: volume.epoch,
                last_stripe: StripeNumber(1),
                in_doubt: Vec::new(),
                to: OWNER,
            }),
            Phase::Serving { .. } => {
                let update = if self.redundancy(volume).shared_drives.is_empty() {
                    let root = self.leader.state.layouts[&volume.id].root.unwrap();
                    self.root_update(volume, root.band, Vec::new())
                } else {
                    self.rewrite(volume)
                };
                self.apply(Command::PublishRoot { update });
                self.run_services(volume);
                return self.rebuild(volume);
            }
        }
        None
    }

    fn bands(&self, volume: &Volume) -> impl Iterator<Item = &Band> + Clone {
        let layout = self.leader.state.layouts.get(&volume.id).into_iter();
        layout
            .flat_map(|layout| layout.bands.values())
            .map(|record| &record.band)
    }

    /// Takes a band wherever the leader places it.
    pub(super) fn grant(&mut self, volume: &Volume, purpose: BandPurpose, chunk_size: ChunkSize) -> BandId {
        let request = BandRequest {
            volume: volume.id,
            epoch: volume.epoch,
            request: self.draw(),
            purpose,
            tier: Default::default(),
            chunk_size,
            count: 1,
            patient: false,
        };
        let grant = propose_bands(&self.leader.state, &request).unwrap();
        match self.reply_to(grant) {
            Reply::Bands(bands) => bands[0].id,
            reply => panic!("{reply:?}"),
        }
    }

    /// Moves the volume's data into a fresh band, and returns the root that frees the other bands.
    fn rewrite(&mut self, volume: &Volume) -> RootUpdate {
        let freed = self.bands(volume).map(|band| band.id).collect();
        let band = self.grant(volume, BandPurpose::Internal, ChunkSize::Mib1);
        self.root_update(volume, band, freed)
    }

    fn root_update(&self, volume: &Volume, band: BandId, freed: Vec<BandId>) -> RootUpdate {
        let version = self.leader.state.layouts[&volume.id].root_version;
        RootUpdate {
            volume: volume.id,
            epoch: volume.epoch,
            expected_version: version,
            root: RootPointer {
                band,
                row: version as u32,
                start: 0,
                w: 1,
                d: 1,
                stripe: StripeNumber(1),
            },
            freed,
            in_doubt: Vec::new(),
            usage: Some(self.usage(volume)),
            coverage: Default::default(),
        }
    }

    /// Every band is full of live data.
    fn usage(&self, volume: &Volume) -> SpaceUsage {
        let bytes = |columns: fn(&Band) -> u8| -> u64 {
            let of_band = |band: &Band| u64::from(columns(band)) * u64::from(band.chunk_size.mib()) * MIB;
            self.bands(volume).map(of_band).sum()
        };
        SpaceUsage {
            stored_bytes: bytes(|band| band.geometry.k),
            live_bytes: bytes(|band| band.geometry.n()),
            open_bytes: 0,
            is_final: true,
            shared_bytes: self.shared_bytes,
        }
    }

    fn redundancy(&self, volume: &Volume) -> Redundancy {
        let map = self.map();
        let missing = MissingDrives::of(map);
        let domains = Domains::of(map, &map.pools[&volume.pool], &missing);
        domains.assess_volume(&missing, volume, volume.geometry, self.bands(volume))
    }

    /// Moves one column of each band off the drives that are leaving.
    fn rebuild(&mut self, volume: &Volume) -> Option<Blocked> {
        for band in Vec::from_iter(self.bands(volume).cloned()) {
            let map = self.map();
            let mut columns = band.columns.iter();
            let Some(column) = columns.position(|chunk| map.drives[&chunk.drive].is_leaving()) else {
                continue;
            };
            if MissingDrives::of(map).count(&band) > band.geometry.m {
                return Some(Blocked::TooManyMissing);
            }
            let request = ReplacementRequest {
                volume: volume.id,
                epoch: volume.epoch,
                request: self.draw(),
                band: band.id,
                column: column as u8,
                version: band.version,
            };
            let Ok(grant) = propose_replacement(&self.leader.state, &request) else {
                return Some(Blocked::NoSpareDomain);
            };
            let Reply::Replacement(replacement) = self.reply_to(grant) else {
                panic!("no replacement for {request:?}");
            };
            self.apply(Command::InstallReplacement {
                volume: volume.id,
                epoch: volume.epoch,
                replacement,
                drained: true,
            });
        }
        None
    }

    /// Finishes the scrub, the snapshots, the flattening, the de-duplication pass and the replication cycle that are due.
    fn run_services(&mut self, served: &Volume) {
        let Volume {
            id: volume,
            epoch,
            ref services,
            ..
        } = *served;
        let lacks_room = self.map().pools[&POOL].pressure.admission.refuses_copies();
        if let Some(pass) = served.scrub.running {
            self.apply(Command::RecordScrub {
                volume,
                epoch,
                pass: pass.number,
                progress: ScrubProgress {
                    unrepaired: self.damaged_shards,
                    ..ScrubProgress::default()
                },
                finished: true,
            });
        }
        for (id, _) in services
            .snapshots
            .iter()
            .filter(|(_, snapshot)| !snapshot.is_ready())
        {
            self.apply(ServiceCommand::ConfirmSnapshot {
                volume,
                epoch,
                snapshot: *id,
            });
        }
        if services.cloned_from().is_some_and(|base| base.is_flattening) && !lacks_room {
            self.apply(ServiceCommand::ConfirmFlatten { volume, epoch });
        }
        if let Some(store) = services.store.as_ref().filter(|store| store.is_running()) {
            let finish = DedupCommand::Finish {
                volume,
                epoch,
                pass: store.requested,
                result: PassResult {
                    lacked_room: lacks_room,
                    ..PassResult::default()
                },
                uuid: self.draw_uuid(),
            };
            self.apply(finish);
        }
        let replication = services.replication.as_ref();
        if replication.is_some_and(|record| record.replica.is_some() && !record.plan.is_paused) {
            let now = self.leader.time;
            let points = self.volume_mut().services.snapshots.values_mut();
            points.for_each(|point| point.created_at = now);
        }
    }

    /// Writes stop waiting once the pool has room.
    fn end_stall(&mut self) {
        let pool = &self.map().pools[&POOL];
        let capacity = self.leader.state.pool_capacity(pool, &self.leader.reports);
        if pool.pressure.stall == Stall::Waiting && capacity.used_percent < 50 {
            self.apply(SpaceCommand::SetStall {
                pool: POOL,
                stall: Stall::None,
            });
        }
    }

    fn report(&mut self, blocked: &BTreeMap<VolumeId, Blocked>) {
        let map = self.map();
        let nodes = map.nodes.values().filter(|node| node.state == NodeState::Up);
        let reports = nodes.map(|node| {
            let mut report = AgentReport::new(node.incarnation.unwrap());
            report.agent.max_level = Level::MAX;
            report.agent.clock = Some(self.leader.time);
            report.missing_drives = MissingDrives::of(map).missing;
            for volume in map.owned_by(report.incarnation) {
                let mut reported = self.volume_report(volume);
                reported.healing.blocked = blocked.get(&volume.id).copied();
                report.volumes.insert(volume.id, reported);
            }
            report.agent.share_service = self.share_service(node.id);
            if let Some(observe) = self.observation {
                observe(&mut report);
            }
            (node.id, report)
        });
        self.leader.reports = reports.collect();
    }

    /// Each share holds as much as the smallest share has room for.
    fn share_service(&self, node: NodeId) -> Option<ShareService> {
        let mut service = ShareService::default();
        for (volume, share) in self.map().shares() {
            service.offer.networks.extend(share.clients.keys());
            let report = ShareReport {
                generation: share.generation,
                is_serving: true,
                clients_digest: share.clients_digest(),
                total_bytes: volume.size_bytes,
                used_bytes: SHARE_BYTES_MIN,
                device_bytes: volume.size_bytes,
                ..ShareReport::default()
            };
            service
                .shares
                .extend((share.server == Some(node)).then_some((volume.id, report)));
        }
        self.map().shares().next().map(|_| service)
    }

    fn volume_report(&self, volume: &Volume) -> VolumeReport {
        let usage = self.usage(volume);
        let mut report = VolumeReport {
            epoch: Some(volume.epoch),
            leased: true,
            redundancy: self.redundancy(volume),
            stored_bytes: usage.stored_bytes,
            allocated_bytes: usage.live_bytes,
            live_bytes: usage.live_bytes,
            ..VolumeReport::default()
        };
        report.healing.rebalance_bytes = report.redundancy.shared_drives.len() as u64 * MIB;
        report
    }
}
