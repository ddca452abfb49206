//! Limits and weights of volumes (`docs/design/qos.md`).
//!
//! A [`Throttle`] stands in front of a volume at its owner, where the commands of all hosts and paths meet. Those that
//! have to wait do so in one queue, so a host's retry never overtakes the first copy of its command.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::Duration;

use weft_block::reply::Oneshot;
use weft_block::{BlockDevice, Device, DeviceInfo, Durability, Io};
use weft_buffer::{Bytes, List};
use weft_proto::units::{Lba, LbaRange};

#[cfg(not(fuzzing))]
use crate::engine::HostIo;
use crate::seams::{Env, Timestamp};
use crate::sync::{Notify, timeout_at};

/// Commands in flight that are shared out, for each busy volume, while volumes of different weights are busy. Guessed:
/// enough to fill stripes, and fewer than a host that wants more keeps in flight.
const SHARED_PER_VOLUME: u64 = 16;

/// Time between two divisions of those commands.
const SHARE_INTERVAL: Duration = Duration::from_millis(10);

/// Allowance that is saved at least, so that a timer's lateness costs no throughput.
const BURST_MIN: Duration = Duration::from_millis(10);

/// What a volume may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Commands per second, or 0 for any number.
    pub iops: u64,
    /// Bytes read and written per second, or 0 for any number.
    pub bytes_per_second: u64,
    /// For how long unused allowance is saved.
    pub burst: Duration,
    /// Its share beside other busy volumes of the same data thread.
    pub weight: u32,
}

/// The throttles of one data thread.
pub struct Scheduler {
    env: Rc<dyn Env>,
    throttles: RefCell<Vec<Weak<Shared>>>,
    /// Not all volumes have the same weight.
    is_weighted: Cell<bool>,
    shared_at: Cell<Timestamp>,
}

impl Scheduler {
    /// Creates a scheduler without volumes.
    #[must_use]
    pub fn new(env: Rc<dyn Env>) -> Rc<Self> {
        Rc::new(Self {
            env,
            throttles: RefCell::default(),
            is_weighted: Cell::new(false),
            shared_at: Cell::new(Timestamp(0)),
        })
    }

    /// Puts a throttle in front of `device`.
    #[must_use]
    pub fn throttle(self: &Rc<Self>, device: Device, limits: Limits) -> Throttle {
        let shared = Rc::new(Shared {
            scheduler: Rc::clone(self),
            device,
            limits: Cell::new(limits),
            spent_until: Cell::new([Timestamp(0); 2]),
            queue: RefCell::default(),
            is_pumping: Cell::new(false),
            changed: Rc::default(),
            in_flight: Cell::new(0),
            window: Cell::new(u64::MAX),
            demand: Cell::new(0),
            delayed: Cell::new(0),
            waited: Default::default(),
        });
        self.throttles.borrow_mut().push(Rc::downgrade(&shared));
        self.compare_weights();
        Throttle(shared)
    }

    fn all(&self) -> Vec<Rc<Shared>> {
        let mut throttles = self.throttles.borrow_mut();
        throttles.retain(|throttle| throttle.strong_count() > 0);
        throttles.iter().filter_map(Weak::upgrade).collect()
    }

    fn compare_weights(&self) {
        let all = self.all();
        self.is_weighted.set(have_different_weights(&all));
        for throttle in all {
            throttle.set_window(u64::MAX);
        }
    }

    /// Divides the commands in flight among the volumes that were busy, by weight. What one does not use goes to the others.
    fn share(&self, now: Timestamp) {
        if now < self.shared_at.get().after(SHARE_INTERVAL) {
            return;
        }
        self.shared_at.set(now);
        let all = self.all();
        self.is_weighted.set(have_different_weights(&all));
        let (mut busy, idle): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| one.demand.get() > 0);
        idle.iter().for_each(|throttle| throttle.set_window(u64::MAX));
        let is_contended = have_different_weights(&busy);
        busy.sort_by(|a, b| (a.demand.get() * b.weight()).cmp(&(b.demand.get() * a.weight())));
        let mut left = SHARED_PER_VOLUME * busy.len() as u64;
        let mut weights: u64 = busy.iter().map(|throttle| throttle.weight()).sum();
        for throttle in busy {
            let share = (left * throttle.weight() / weights).max(1);
            left = left.saturating_sub(share.min(throttle.demand.replace(throttle.outstanding())));
            weights -= throttle.weight();
            throttle.set_window(if is_contended { share } else { u64::MAX });
        }
    }
}

fn have_different_weights(throttles: &[Rc<Shared>]) -> bool {
    throttles
        .windows(2)
        .any(|pair| pair[0].weight() != pair[1].weight())
}

/// What a command does.
#[derive(Clone, Copy)]
enum Kind {
    Read,
    Write,
    Other,
}

/// A command that waits for its turn.
struct Waiting {
    bytes: u64,
    start: Box<dyn FnOnce(InFlight)>,
}

struct Shared {
    scheduler: Rc<Scheduler>,
    device: Device,
    limits: Cell<Limits>,
    /// The times up to which the allowances of commands and of bytes have been spent.
    spent_until: Cell<[Timestamp; 2]>,
    queue: RefCell<VecDeque<Waiting>>,
    /// A task is working through the queue.
    is_pumping: Cell<bool>,
    /// Notified when a command may be able to start before its timer.
    changed: Rc<Notify>,
    in_flight: Cell<u64>,
    /// Commands that may be in flight.
    window: Cell<u64>,
    /// The most commands outstanding since the last division.
    demand: Cell<u64>,
    delayed: Cell<u64>,
    /// The time that commands have waited in the queue, by [`Kind`].
    waited: [Cell<Duration>; 3],
}

/// Counts a command as in flight.
struct InFlight(Rc<Shared>);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.in_flight.update(|count| count - 1);
        if self.0.is_pumping.get() && self.0.window.get() < u64::MAX {
            self.0.changed.notify();
        }
    }
}

impl Shared {
    fn weight(&self) -> u64 {
        self.limits.get().weight.max(1).into()
    }

    fn outstanding(&self) -> u64 {
        self.in_flight.get() + self.queue.borrow().len() as u64
    }

    fn set_window(&self, window: u64) {
        if self.window.replace(window) < window {
            self.changed.notify();
        }
    }

    /// Charges a command of `bytes` if it may start now. Otherwise returns when to ask again at the latest.
    fn admit(self: &Rc<Self>, bytes: u64) -> Result<InFlight, Timestamp> {
        let (now, limits) = (self.scheduler.env.now(), self.limits.get());
        if self.scheduler.is_weighted.get() {
            self.scheduler.share(now);
        }
        if self.in_flight.get() >= self.window.get() {
            return Err(now.after(SHARE_INTERVAL));
        }
        let [commands, data] = self.spent_until.get();
        if commands.max(data) > now {
            return Err(commands.max(data));
        }
        let saved_from = Timestamp(
            now.0
                .saturating_sub(limits.burst.max(BURST_MIN).as_nanos() as u64),
        );
        let spend = |until: Timestamp, amount: u64, rate: u64| {
            let nanos = (amount * 1_000_000_000).checked_div(rate).unwrap_or(0);
            until.max(saved_from).after(Duration::from_nanos(nanos))
        };
        let spent = [
            spend(commands, 1, limits.iops),
            spend(data, bytes, limits.bytes_per_second),
        ];
        self.spent_until.set(spent);
        self.in_flight.update(|count| count + 1);
        Ok(InFlight(Rc::clone(self)))
    }

    /// Starts the waiting commands in their order, each as soon as it may.
    async fn pump(self: Rc<Self>) {
        loop {
            let changed = self.changed.changed();
            let Some(bytes) = self.queue.borrow().front().map(|next| next.bytes) else {
                return self.is_pumping.set(false);
            };
            match self.admit(bytes) {
                Ok(in_flight) => {
                    let next = self.queue.borrow_mut().pop_front();
                    (next.expect("only this task takes from the queue").start)(in_flight);
                }
                Err(until) => drop(timeout_at(&*self.scheduler.env, until, Box::pin(changed)).await),
            }
        }
    }
}

/// A volume's device behind its limits. A cheap handle.
#[derive(Clone)]
pub struct Throttle(Rc<Shared>);

impl Throttle {
    /// Changes the limits. Waiting commands get the new ones.
    pub fn set_limits(&self, limits: Limits) {
        if self.0.limits.replace(limits) != limits {
            self.0.spent_until.set([self.0.scheduler.env.now(); 2]);
            self.0.scheduler.compare_weights();
            self.0.changed.notify();
        }
    }

    /// Returns the number of commands that had to wait.
    #[must_use]
    pub fn delayed_commands(&self) -> u64 {
        self.0.delayed.get()
    }

    /// Returns the latencies of `io` as hosts see them, with the time that the commands have waited here.
    #[must_use]
    #[cfg(not(fuzzing))]
    pub fn with_waits(&self, io: HostIo) -> HostIo {
        HostIo {
            read_time: io.read_time + self.0.waited[Kind::Read as usize].get(),
            write_time: io.write_time + self.0.waited[Kind::Write as usize].get(),
            ..io
        }
    }

    /// Whether commands go straight to the device.
    #[inline]
    fn is_open(&self) -> bool {
        let (shared, limits) = (&self.0, self.0.limits.get());
        limits.iops | limits.bytes_per_second == 0
            && !shared.scheduler.is_weighted.get()
            && !shared.is_pumping.get()
    }

    #[inline]
    fn submit_read<T: 'static>(
        &self,
        range: LbaRange,
        read: impl FnOnce(&Device) -> Io<T> + 'static,
    ) -> Io<T> {
        if self.is_open() {
            return read(&self.0.device);
        }
        match self.info().check_read(range) {
            Ok(bytes) => self.submit(Kind::Read, bytes as u64, read),
            Err(error) => Io::ready(Err(error)),
        }
    }

    fn submit<T: 'static>(
        &self,
        kind: Kind,
        bytes: u64,
        command: impl FnOnce(&Device) -> Io<T> + 'static,
    ) -> Io<T> {
        let shared = &self.0;
        shared
            .demand
            .update(|demand| demand.max(shared.outstanding() + 1));
        if !shared.is_pumping.get()
            && let Ok(in_flight) = shared.admit(bytes)
        {
            let io = command(&shared.device);
            return Io::running(async move {
                let _in_flight = in_flight;
                io.await
            });
        }
        let started = Rc::new(Oneshot::default());
        let waiter = Rc::downgrade(&started);
        let queued_at = shared.scheduler.env.now();
        // A command whose caller has gone is not started.
        let start = Box::new(move |in_flight: InFlight| {
            if let Some(waiter) = waiter.upgrade() {
                let wait = Duration::from_nanos(in_flight.0.scheduler.env.now().0 - queued_at.0);
                in_flight.0.waited[kind as usize].update(|sum| sum + wait);
                waiter.complete((command(&in_flight.0.device), in_flight));
            }
        });
        shared.queue.borrow_mut().push_back(Waiting { bytes, start });
        shared.delayed.update(|count| count + 1);
        if !shared.is_pumping.replace(true) {
            shared.scheduler.env.spawn(Box::pin(Rc::clone(shared).pump()));
        }
        Io::running(async move {
            let (io, _in_flight) = started.wait().await;
            io.await
        })
    }
}

impl BlockDevice for Throttle {
    fn info(&self) -> DeviceInfo {
        self.0.device.info()
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        self.submit_read(range, move |device| device.read(range))
    }

    fn read_segments(&self, range: LbaRange) -> Io<List<Bytes>> {
        self.submit_read(range, move |device| device.read_segments(range))
    }

    fn write(&self, start: Lba, data: &[Bytes], durability: Durability) -> Io<()> {
        if self.is_open() {
            return self.0.device.write(start, data, durability);
        }
        let (bytes, data) = (data.iter().map(|part| part.len() as u64).sum(), data.to_vec());
        self.submit(Kind::Write, bytes, move |device| {
            device.write(start, &data, durability)
        })
    }

    fn write_zeroes(&self, range: LbaRange, deallocate: bool, durability: Durability) -> Io<()> {
        if self.is_open() {
            return self.0.device.write_zeroes(range, deallocate, durability);
        }
        self.submit(Kind::Other, 0, move |device| {
            device.write_zeroes(range, deallocate, durability)
        })
    }

    fn deallocate(&self, ranges: Vec<LbaRange>) -> Io<()> {
        if self.is_open() {
            return self.0.device.deallocate(ranges);
        }
        self.submit(Kind::Other, 0, move |device| device.deallocate(ranges))
    }

    /// A flush covers only completed writes, so it need not wait behind the others.
    fn flush(&self) -> Io<()> {
        self.0.device.flush()
    }
}

#[cfg(test)]
mod tests;
