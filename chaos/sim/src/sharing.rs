//! Hosts count up one block by Compare and Write through any node, while one of them is fenced again and again.
//!
//! No count may be won twice, and the last one has to match the successes. A host that Preempt and Abort has removed wins
//! nothing that the block did not hold by then, and no report lists it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use weft_block::{BlockError, Extended};
use weft_buffer::Bytes;
use weft_proto::id::HostId;
use weft_proto::nvme::reservation::{
    AcquireAction, PersistChange, RegisterAction, ReservationChange, ReservationStatus, ReservationType,
};
use weft_proto::units::{BLOCK_BYTES, Lba, LbaRange};
use weft_volume::testing::rng::Rng;

use super::cluster::Cluster;
use super::command::{HostCommand, Operation, TRUSTED};
use super::host::{Host, volume_id};
use super::{HEALED, pass};

/// These hosts have numbers from here on.
const FIRST_SHARER: u16 = 300;

const RTYPE: ReservationType = ReservationType::WriteExclusiveAllRegistrants;

/// What the hosts know together. Each identity is a number, and 0 is [`TRUSTED`].
#[derive(Default)]
pub(super) struct Sharing {
    won: RefCell<BTreeSet<u64>>,
    /// Attempts whose outcome is unknown.
    unknown: Cell<u64>,
    /// The identity of the host that gets fenced.
    victim: Cell<u64>,
    /// The identities that are fenced, each with a count that was read afterwards.
    fenced: RefCell<BTreeMap<u64, u64>>,
}

fn host_id(identity: u64) -> HostId {
    HostId(u128::from(identity).to_le_bytes())
}

fn key(identity: u64) -> u64 {
    identity + 1
}

struct Sharer {
    host: Rc<Host>,
    rng: Rng,
    all: Rc<Sharing>,
}

impl Sharer {
    fn start(cluster: &Rc<Cluster>, all: &Rc<Sharing>, number: u16) -> Self {
        let rng = Rng::new(cluster.world().seed()).fork(12_288 + u64::from(number));
        Self {
            host: Host::start(cluster, FIRST_SHARER + number),
            rng,
            all: Rc::clone(all),
        }
    }

    fn counter(&self) -> Lba {
        Lba(self.host.cluster.plan.total_blocks())
    }

    async fn send(&mut self, operation: Operation) -> Result<Bytes, BlockError> {
        let command = HostCommand {
            volume: volume_id(0),
            range: LbaRange {
                start: self.counter(),
                count: 1,
            },
            operation,
        };
        self.host
            .send(self.host.cluster.any_node(&mut self.rng), command)
            .await
    }

    async fn execute(&mut self, identity: u64, command: Extended) -> Result<Bytes, BlockError> {
        self.send(Operation::Extended(host_id(identity), Box::new(command)))
            .await
    }

    async fn pause(&mut self, most_ms: u64) {
        self.host
            .process
            .sleep(Duration::from_micros(self.rng.between(0, most_ms * 1000)))
            .await;
    }

    /// Reports a violation, unless the metadata may have gone back to a backup.
    fn violation(&self, what: String) {
        if self.host.cluster.is_working() {
            self.host.cluster.watch.violation(what);
        }
    }

    /// Returns the block and its count.
    async fn read(&mut self) -> Option<(Bytes, u64)> {
        let block = self.send(Operation::Read).await.ok()?;
        let both = u128::from_le_bytes(*block.first_chunk()?);
        self.check_writer((both >> 64) as u64, both as u64);
        Some((block, both as u64))
    }

    fn check_writer(&self, identity: u64, count: u64) {
        if self
            .all
            .fenced
            .borrow()
            .get(&identity)
            .is_some_and(|last| count > *last)
        {
            self.violation(format!(
                "host {identity} has written count {count} after it was preempted"
            ));
        }
    }

    async fn count(mut self, is_victim: bool) {
        while self.host.cluster.is_working() {
            // All of them start at the same ticks, so that they meet.
            let now = self.host.now();
            self.host
                .process
                .sleep(Duration::from_nanos(100_000_000 - now % 100_000_000))
                .await;
            let Some((expected, count)) = self.read().await else {
                continue;
            };
            let (identity, count) = (if is_victim { self.all.victim.get() } else { 0 }, count + 1);
            let mut data = vec![0; BLOCK_BYTES];
            data[..16].copy_from_slice(&(u128::from(identity) << 64 | u128::from(count)).to_le_bytes());
            // It counts as unknown while it is open.
            self.all.unknown.update(|unknown| unknown + 1);
            let outcome = self
                .execute(
                    identity,
                    Extended::CompareAndWrite {
                        start: self.counter(),
                        expected,
                        data: data.into(),
                    },
                )
                .await;
            self.all
                .unknown
                .update(|unknown| unknown - u64::from(outcome != Err(BlockError::Unknown)));
            if outcome.is_ok_and(|miscompare| miscompare.is_empty()) {
                self.check_writer(identity, count);
                if !self.all.won.borrow_mut().insert(count) {
                    self.host
                        .cluster
                        .watch
                        .violation(format!("count {count} was won twice by Compare and Write"));
                }
            }
        }
    }

    /// Repeats a change until it is done or conflicts. Returns whether no attempt can take effect later, or `None` when the
    /// workload has ended.
    async fn insist(&mut self, identity: u64, change: ReservationChange) -> Option<bool> {
        let mut is_settled = true;
        while self.host.cluster.is_working() {
            match self.execute(identity, Extended::Reserve(change)).await {
                Ok(_) | Err(BlockError::ReservationConflict) => return Some(is_settled),
                Err(error) => is_settled &= error == BlockError::NotReady,
            }
            self.pause(100).await;
        }
        None
    }

    async fn register(&mut self, identity: u64) -> Option<bool> {
        let (action, persist) = (RegisterAction::Register, PersistChange::Set);
        self.insist(
            identity,
            ReservationChange::Register {
                action,
                ignore_existing_key: false,
                persist,
                current_key: 0,
                new_key: key(identity),
            },
        )
        .await
    }

    async fn acquire(&mut self, action: AcquireAction, preempt_key: u64) -> Option<bool> {
        self.insist(
            0,
            ReservationChange::Acquire {
                action,
                rtype: RTYPE,
                current_key: key(0),
                preempt_key,
            },
        )
        .await
    }

    async fn fence(mut self) -> Option<()> {
        self.register(0).await?;
        self.acquire(AcquireAction::Acquire, 0).await?;
        for victim in 1.. {
            let stays_out = self.register(victim).await?;
            self.all.victim.set(victim);
            self.pause(1_000).await;
            self.acquire(AcquireAction::PreemptAndAbort, key(victim)).await?;
            if stays_out && let Some((_, count)) = self.read().await {
                self.all.fenced.borrow_mut().insert(victim, count);
            }
            self.pause(2_000).await;
            if let Some(status) = self
                .execute(0, Extended::Report)
                .await
                .ok()
                .and_then(|report| ReservationStatus::parse(&report))
            {
                let lists = |host| {
                    status
                        .registrants
                        .iter()
                        .any(|registrant| registrant.hostid == host)
                };
                if status.rtype != Some(RTYPE)
                    || !lists(TRUSTED)
                    || self.all.fenced.borrow().keys().any(|out| lists(host_id(*out)))
                {
                    self.violation(format!(
                        "after host {victim} was preempted, the reservations are {status:?}"
                    ));
                }
            }
        }
        None
    }
}

/// Starts the hosts, if the plan has them.
pub(super) fn schedule(cluster: &Rc<Cluster>) -> Option<Rc<Sharing>> {
    let all = cluster.plan.shares.then(Rc::<Sharing>::default)?;
    for number in 0..3 {
        let sharer = Sharer::start(cluster, &all, number);
        // The run waits for the last attempts before it reads the counter.
        let cluster = Rc::clone(cluster);
        cluster.lanes.update(|lanes| lanes + 1);
        Rc::clone(&sharer.host).spawn(async move {
            sharer.count(number == 0).await;
            cluster.lanes.update(|lanes| lanes - 1);
        });
    }
    let fencer = Sharer::start(cluster, &all, 3);
    Rc::clone(&fencer.host).spawn(async move { _ = fencer.fence().await });
    Some(all)
}

impl Sharing {
    /// After the faults: the counter holds every success, and beyond them only attempts of unknown outcome.
    pub(super) fn verify(self: Rc<Self>, cluster: &Rc<Cluster>) -> Option<String> {
        let (mut reader, last, world) = (
            Sharer::start(cluster, &self, 4),
            Rc::new(Cell::new(None)),
            cluster.world(),
        );
        let (found, deadline) = (Rc::clone(&last), world.now().after(HEALED));
        Rc::clone(&reader.host).spawn(async move {
            while found.get().is_none() {
                found.set(reader.read().await.map(|(_, count)| count));
                reader.pause(100).await;
            }
        });
        while last.get().is_none() && world.now() < deadline {
            pass(&world, Duration::from_millis(20));
        }
        let (won, unknown, last) = (self.won.borrow(), self.unknown.get(), last.get());
        let possible = won.last().copied().unwrap_or(0)..=won.len() as u64 + unknown;
        (!last.is_some_and(|last| possible.contains(&last))).then(|| {
            format!(
                "the counter is at {last:?} after {} successes and {unknown} unknown outcomes",
                won.len()
            )
        })
    }
}
