//! Two sites with a group of two volumes. The owners and the runners are models, and every decision is the product's.

use std::collections::BTreeMap;

use weft_proto::id::{ClusterId, Epoch, SnapshotId, VolumeId};

use crate::command::NewVolume;
use crate::command::recovery::Doubt;
use crate::command::replication::{NewReplica, PlanChange, ReplicationCommand as C};
use crate::command::services::ServiceCommand;
use crate::health::assess;
use crate::labels::IN_DOUBT;
use crate::map::Volume;
use crate::map::replication::PointId;
use crate::map::services::SnapshotState;
use crate::model::Operation;
use crate::model::purpose::Purpose;
use crate::model::record::Services;
use crate::services::replication::group::Group;
use crate::services::replication::pairing::{Pairing, Step};
use crate::tests::{Checked, geometry, new_volume};
use crate::{ClusterMap, Command, Reply};

pub(super) const A: usize = 0;
pub(super) const B: usize = 1;
pub(super) const BLOCKS: usize = 4;

/// The number of the last write to each block.
pub(super) type Image = [u64; BLOCKS];

/// What a volume has on its drives.
#[derive(Default)]
pub(super) struct Owner {
    pub(super) live: Image,
    snapshots: BTreeMap<SnapshotId, Image>,
    reverted: u64,
    root: Services,
    /// The volume never opens again.
    pub(super) is_lost: bool,
}

pub(super) struct OneSite {
    pub(super) cluster: Checked,
    pub(super) ids: [VolumeId; 2],
    pub(super) owners: [Owner; 2],
}

impl OneSite {
    pub(super) fn map(&self) -> &ClusterMap {
        &self.cluster.state.map
    }

    pub(super) fn volume(&self, member: usize) -> &Volume {
        &self.map().volumes[&self.ids[member]]
    }

    pub(super) fn group(&self) -> Group<'_> {
        self.map().replication_group("g").unwrap()
    }

    pub(super) fn contents(&self) -> Vec<Image> {
        self.owners.iter().map(|owner| owner.live).collect()
    }

    pub(super) fn point(&self, member: usize, point: PointId) -> Option<Image> {
        let (id, _) = self.volume(member).services.ready_point(point)?;
        Some(self.owners[member].snapshots[&id])
    }

    pub(super) fn diverged(&self) -> Vec<Image> {
        let kept = |member: usize| {
            let snapshots = self.volume(member).services.snapshots.iter();
            snapshots
                .filter(|(_, snapshot)| matches!(snapshot.purpose(), Purpose::Diverged(_)))
                .map(move |(id, _)| self.owners[member].snapshots[id])
        };
        (0..2).flat_map(kept).collect()
    }

    pub(super) fn is_usable(&self, member: usize) -> bool {
        let volume = self.volume(member);
        volume.allows(Operation::Use) && volume.services.pending_revert().is_none()
    }

    pub(super) fn describe(&self) -> String {
        let describe = |member| {
            let services = &self.volume(member).services;
            let points = Vec::from_iter(services.points().map(|(point, ..)| point.0));
            format!("{points:?} {:?}", services.replication)
        };
        [0, 1].map(describe).join("\n")
    }

    pub(super) fn findings(&self, now: u64) -> Vec<String> {
        let health = assess(&self.cluster.state, &Default::default(), &Default::default(), now);
        health.checks.into_iter().map(|check| check.code).collect()
    }

    #[track_caller]
    pub(super) fn refuses(&mut self, command: impl Into<Command>, text: &str) {
        let refusal = self.cluster.refuse(command.into()).to_string();
        weft_message::assert_says!(refusal, text);
    }

    pub(super) fn delete_newest_point(&mut self, member: usize) {
        let volume = self.ids[member];
        let newest = self
            .volume(member)
            .services
            .points()
            .map(|(_, id, _)| id)
            .next_back();
        if let Some(snapshot) = newest {
            self.cluster
                .apply(ServiceCommand::DeleteSnapshot { volume, snapshot }.into());
        }
    }

    pub(super) fn publish_root(&mut self, member: usize) {
        self.owners[member].root = self.volume(member).services.for_root();
    }

    /// Replaces the member's state by its last root, as `weft recover` does.
    pub(super) fn recover(&mut self, member: usize) {
        let owner = &mut self.owners[member];
        owner
            .snapshots
            .retain(|id, _| owner.root.snapshots.contains_key(id));
        self.cluster
            .state
            .map
            .volumes
            .get_mut(&self.ids[member])
            .unwrap()
            .services = owner.root.clone().recovered();
    }

    /// Gives the member's first block a wrong value, as a salvage or a recovery without drives may.
    pub(super) fn set_back(&mut self, member: usize, wrong: u64, doubt: Doubt) {
        self.owners[member].live[0] = wrong;
        self.cluster.state.cast_doubt(self.ids[member], doubt).unwrap();
        self.publish_root(member);
    }

    pub(super) fn accept_contents(&mut self, member: usize) {
        let changes = [(IN_DOUBT.to_owned(), None)].into();
        self.cluster.state.set_labels(self.ids[member], &changes).unwrap();
    }

    /// Does the owner's next piece of work, and returns whether there was any.
    pub(super) fn work(&mut self, member: usize) -> bool {
        let volume = self.ids[member];
        let epoch = Epoch(1);
        let services = self.volume(member).services.clone();
        let waits_in_vain = self.owners[1 - member].is_lost;
        let owner = &mut self.owners[member];
        if owner.is_lost {
            return false;
        }
        if let Some(revert) = services.pending_revert() {
            if std::mem::replace(&mut owner.reverted, revert.request) != revert.request {
                owner.live = owner.snapshots[&revert.snapshot];
            }
            self.publish_root(member);
            self.cluster.accept(
                ServiceCommand::ConfirmRevert {
                    volume,
                    epoch,
                    request: revert.request,
                }
                .into(),
            );
            return true;
        }
        for (&snapshot, found) in &services.snapshots {
            let command = match found.state {
                SnapshotState::Requested => {
                    owner.snapshots.insert(snapshot, owner.live);
                    match found.group {
                        Some(_) => ServiceCommand::HoldSnapshot {
                            volume,
                            epoch,
                            snapshot,
                        },
                        None => ServiceCommand::ConfirmSnapshot {
                            volume,
                            epoch,
                            snapshot,
                        },
                    }
                }
                SnapshotState::Cut | SnapshotState::Recovered if owner.snapshots.contains_key(&snapshot) => {
                    ServiceCommand::ConfirmSnapshot {
                        volume,
                        epoch,
                        snapshot,
                    }
                }
                SnapshotState::Cut | SnapshotState::Recovered => ServiceCommand::AbortSnapshot {
                    volume,
                    epoch,
                    snapshot,
                },
                SnapshotState::Held(_) | SnapshotState::Confirmed if waits_in_vain => {
                    ServiceCommand::AbortSnapshot {
                        volume,
                        epoch,
                        snapshot,
                    }
                }
                SnapshotState::Held(_) | SnapshotState::Confirmed | SnapshotState::Ready => continue,
            };
            self.publish_root(member);
            self.cluster.accept(command.into());
            return true;
        }
        false
    }

    pub(super) fn settle(&mut self) {
        while self.work(0) | self.work(1) {}
    }
}

fn created(reply: Reply) -> VolumeId {
    match reply {
        Reply::Volume(id) => id,
        other => panic!("{other:?}"),
    }
}

/// A runner in the middle of a cycle.
pub(super) struct Run {
    site: usize,
    writer: u64,
    finish: C,
    copied: usize,
}

pub(super) struct Sites {
    pub(super) sites: [OneSite; 2],
    pub(super) now: u64,
    /// Yields the numbers of writes, points and writers.
    counter: u64,
    /// Every command that was sent, by site, for a network that repeats commands.
    pub(super) sent: Vec<(usize, Command)>,
}

impl Sites {
    /// `A` has the primaries, and `B` has empty replicas.
    pub(super) fn new() -> Self {
        let cluster = |id: u8| {
            let mut cluster = Checked::cluster(3, 1024, geometry(2, 1));
            cluster.state.map.cluster.as_mut().unwrap().id = ClusterId([id; 16]);
            cluster
        };
        let mut first = cluster(1);
        let sources = [0, 1].map(|member| {
            let new = NewVolume {
                uuid: [0xa0 + member; 16],
                ..new_volume(&format!("v{member}"))
            };
            created(first.accept(Command::CreateVolume(new)))
        });
        let mut second = cluster(2);
        let replicas = sources.map(|id| {
            let source = &first.state.map.volumes[&id];
            let replica = NewReplica {
                new: NewVolume {
                    uuid: [0xb0 + id.0 as u8; 16],
                    ..new_volume(&source.name)
                },
                key: None,
                group: "g".into(),
                lineage: source.lineage(),
                partner: ClusterId([1; 16]),
                every_seconds: 60,
            };
            created(second.accept(C::Add(Box::new(replica)).into()))
        });
        let change = PlanChange {
            peer: Some("other".into()),
            ..PlanChange::default()
        };
        second.accept(
            C::Set {
                group: "g".into(),
                change,
            }
            .into(),
        );
        let sites = [(first, sources), (second, replicas)].map(|(cluster, ids)| {
            let mut site = OneSite {
                cluster,
                ids,
                owners: Default::default(),
            };
            for (member, id) in ids.into_iter().enumerate() {
                site.cluster.serve(id, 1);
                site.publish_root(member);
            }
            site
        });
        Self {
            sites,
            now: 1000,
            counter: 0,
            sent: Vec::new(),
        }
    }

    fn draw(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn seed(&mut self) -> [u8; 16] {
        (u128::from(self.draw()) << 32).to_be_bytes()
    }

    fn send(&mut self, site: usize, command: C) -> Result<(), String> {
        self.sent.push((site, command.clone().into()));
        let reply = self.sites[site].cluster.apply(command.into());
        reply.accepted().map(drop).map_err(|refusal| refusal.to_string())
    }

    pub(super) fn settle(&mut self) {
        self.sites.iter_mut().for_each(OneSite::settle);
    }

    /// Writes a block, if hosts can use the volume and no group snapshot holds its writes.
    pub(super) fn write(&mut self, site: usize, member: usize, block: usize) {
        let number = self.draw();
        let site = &mut self.sites[site];
        let mut snapshots = site.volume(member).services.snapshots.values();
        if site.is_usable(member)
            && !snapshots.any(|snapshot| matches!(snapshot.state, SnapshotState::Held(_)))
        {
            site.owners[member].live[block] = number;
        }
    }

    pub(super) fn with_pairing<T>(&self, site: usize, decide: impl FnOnce(&Pairing<'_>) -> T) -> T {
        let own = &self.sites[site];
        let peer = self.sites[1 - site].map().as_site().unwrap();
        decide(&own.group().pair_with(own.map(), &peer).unwrap())
    }

    pub(super) fn next_step(&self, site: usize) -> Step {
        self.with_pairing(site, |pairing| pairing.next_step())
    }

    pub(super) fn demote(&mut self, site: usize) {
        let term = self.sites[site].group().term();
        let point = PointId(self.draw());
        let seed = self.seed();
        let _ = self.send(
            site,
            C::Demote {
                group: "g".into(),
                term,
                point,
                seed,
                at: self.now,
            },
        );
    }

    pub(super) fn promote(&mut self, site: usize) -> Result<(), String> {
        let point = self.with_pairing(site, |pairing| pairing.planned_promotion())?;
        self.send(site, self.sites[site].group().promotion(point, false))
    }

    pub(super) fn force(&mut self, site: usize) {
        let group = self.sites[site].group();
        if let Some(command) = group
            .recovery_point()
            .map(|(point, _)| group.promotion(point, true))
        {
            let _ = self.send(site, command);
        }
    }

    pub(super) fn retire(&mut self, site: usize) {
        if let Some(command) = self.with_pairing(site, |pairing| pairing.retirement()) {
            self.send(1 - site, command).unwrap();
        }
    }

    /// Takes the runner's next step. Returns the run if that step begins a cycle.
    pub(super) fn begin(&mut self, site: usize) -> Option<Run> {
        self.now += 10;
        let target = match self.next_step(site) {
            Step::Report(outcome) => {
                self.send(
                    site,
                    C::Report {
                        group: "g".into(),
                        request: 0,
                        outcome,
                    },
                )
                .unwrap();
                return None;
            }
            Step::Copy(target) => target,
            Step::Take => {
                self.sites[1 - site].settle();
                self.retire(site);
                let point = PointId(self.draw());
                let seed = self.seed();
                self.send(
                    1 - site,
                    self.with_pairing(site, |pairing| pairing.take(point, seed, self.now)),
                )
                .ok()?;
                self.sites[1 - site].settle();
                point
            }
        };
        let writer = self.draw();
        let seed = self.seed();
        let finish = self.with_pairing(site, |pairing| pairing.finish(writer, seed));
        self.send(
            site,
            self.with_pairing(site, |pairing| pairing.begin(target, self.now, 0, writer))
                .ok()?,
        )
        .ok()?;
        Some(Run {
            site,
            writer,
            finish,
            copied: 0,
        })
    }

    /// Passes one block of the cycle, and copies the block if it differs between base and target. Returns `false` at the end,
    /// and if either site refuses.
    pub(super) fn copy_block(&mut self, run: &mut Run) -> bool {
        let own = &self.sites[run.site];
        let due = (0..2).find_map(|member| {
            let services = &own.volume(member).services;
            let cycle = services.cycle().filter(|cycle| cycle.writer == run.writer)?;
            (cycle.done_offset < BLOCKS as u64).then_some((member, cycle, services.pending_revert()))
        });
        let Some((member, cycle, None)) = due else {
            return false;
        };
        let source = &self.sites[1 - run.site];
        let base = cycle.base.map(|base| source.point(member, base));
        let lacks_base = base == Some(None);
        let Some(target) = source.point(member, cycle.target).filter(|_| !lacks_base) else {
            return false;
        };
        let block = cycle.done_offset as usize;
        let members = [(own.ids[member], (cycle.done_offset + 1, None))].into();
        if base.flatten().is_none_or(|base| base[block] != target[block]) {
            self.sites[run.site].owners[member].live[block] = target[block];
            run.copied += 1;
        }
        let progress = C::Progress {
            group: "g".into(),
            writer: run.writer,
            members,
            bytes_per_second: 0,
        };
        self.send(run.site, progress).is_ok()
    }

    /// Ends the cycle if all its blocks are passed.
    pub(super) fn finish(&mut self, run: &Run) {
        let mut cycles = (0..2).map(|member| self.sites[run.site].volume(member).services.cycle());
        if cycles.all(|cycle| {
            cycle.is_some_and(|cycle| cycle.writer == run.writer && cycle.done_offset == BLOCKS as u64)
        }) {
            let _ = self.send(run.site, run.finish.clone());
        }
    }

    /// Runs a whole cycle, and returns the number of blocks that were copied.
    pub(super) fn cycle(&mut self, site: usize) -> usize {
        let Some(mut run) = self.begin(site) else { return 0 };
        self.settle();
        while self.copy_block(&mut run) {}
        self.finish(&run);
        self.settle();
        match self.next_step(site) {
            Step::Report(_) => drop(self.begin(site)),
            Step::Take => self.retire(site),
            Step::Copy(_) => {}
        }
        run.copied
    }
}
