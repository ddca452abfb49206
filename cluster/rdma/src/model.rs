//! An RDMA network in memory, for tests. It checks keys, bounds and queue sizes as a card does, counts operations, and
//! can delay RDMA Reads.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::{fmt, io};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;

use crate::endpoint::{
    Access, Completion, Endpoint, Fabric, Incoming, Listener, Operation, Region, Rejected, Remote, Span, Work,
};

/// The length to which InfiniBand's connection manager pads a request's private data.
const PRIVATE_DATA_BYTES: usize = 56;

/// The address of every region. Keys tell them apart.
const REGION_ADDRESS: u64 = 1 << 32;

/// A network. Clones share it.
#[derive(Clone, Default)]
pub struct Model(Arc<Mutex<Network>>);

/// What all endpoints have done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Regions that were registered.
    pub registrations: u64,
    /// Messages.
    pub sends: u64,
    /// RDMA Reads.
    pub reads: u64,
    /// RDMA Writes.
    pub writes: u64,
    /// Calls that posted to a send queue.
    pub doorbells: u64,
    /// Bytes that a CPU copied to or from registered memory.
    pub copied_bytes: u64,
}

#[derive(Default)]
struct Network {
    listeners: HashMap<SocketAddr, Backlog>,
    ends: Vec<End>,
    last_key: u32,
    last_port: u16,
    delays_reads: bool,
    counts: Counts,
}

#[derive(Default)]
struct Backlog {
    requests: VecDeque<(usize, Vec<u8>)>,
    /// The reason that a request gets if it gets no reply.
    rejection: Option<Vec<u8>>,
    waker: Option<Waker>,
}

struct Memory {
    bytes: Vec<u8>,
    key: u32,
    access: Access,
}

#[derive(Default)]
struct End {
    peer: usize,
    regions: Vec<Memory>,
    sends_max: usize,
    receives_max: usize,
    /// Each with whether it has been executed.
    sends: VecDeque<(Work, bool)>,
    receives: VecDeque<Span>,
    completions: Vec<Completion>,
    acceptance: Option<Vec<u8>>,
    is_disconnected: bool,
    rejection: Option<Vec<u8>>,
    waker: Option<Waker>,
}

impl End {
    fn memory(&mut self, span: Span) -> &mut [u8] {
        &mut self.regions[span.region].bytes[span.offset as usize..][..span.bytes as usize]
    }

    /// Returns `None` for an access that a card would refuse.
    fn remote_memory(&mut self, remote: Remote, bytes: u32) -> Option<&mut [u8]> {
        let mut shared = self
            .regions
            .iter_mut()
            .filter(|region| region.access == Access::Remote);
        let region = shared.find(|region| region.key == remote.key)?;
        let offset = usize::try_from(remote.address.checked_sub(REGION_ADDRESS)?).ok()?;
        region.bytes.get_mut(offset..)?.get_mut(..bytes as usize)
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Network {
    fn add_end(&mut self) -> usize {
        let peer = self.ends.len();
        self.ends.push(End {
            peer,
            ..End::default()
        });
        peer
    }

    fn disconnect(&mut self, end: usize) {
        for end in [end, self.ends[end].peer] {
            self.ends[end].is_disconnected = true;
            self.ends[end].sends.clear();
            self.ends[end].wake();
        }
    }

    /// Executes the send queue of `end` until it has to wait. What follows a delayed Read is executed, as a card may do,
    /// but completes after it.
    fn advance(&mut self, end: usize) {
        let peer = self.ends[end].peer;
        for index in 0..self.ends[end].sends.len() {
            let (work, is_executed) = self.ends[end].sends[index];
            match work.operation {
                _ if is_executed => continue,
                Operation::Read(_) if self.delays_reads => continue,
                Operation::Send { .. } if self.ends[peer].receives.is_empty() => break,
                _ => {}
            }
            if self.execute(end, work).is_none() {
                return self.disconnect(end);
            }
            self.ends[end].sends[index].1 = true;
        }
        let end = &mut self.ends[end];
        while let Some((work, _)) = end.sends.pop_front_if(|(_, is_executed)| *is_executed) {
            if work.is_signaled {
                end.completions.push(Completion::Sent);
                end.wake();
            }
        }
    }

    fn execute(&mut self, end: usize, work: Work) -> Option<()> {
        let indices = [end, self.ends[end].peer];
        let [own, peer] = self.ends.get_disjoint_mut(indices).ok()?;
        let local = own.memory(work.local);
        match work.operation {
            Operation::Send { .. } => {
                self.counts.sends += 1;
                let buffer = peer.receives.pop_front()?;
                peer.memory(buffer).get_mut(..local.len())?.copy_from_slice(local);
                peer.completions.push(Completion::Received(work.local.bytes));
                peer.wake();
            }
            Operation::Read(remote) => {
                self.counts.reads += 1;
                local.copy_from_slice(peer.remote_memory(remote, work.local.bytes)?);
            }
            Operation::Write(remote) => {
                self.counts.writes += 1;
                peer.remote_memory(remote, work.local.bytes)?
                    .copy_from_slice(local);
            }
        }
        Some(())
    }
}

impl Model {
    fn lock(&self) -> MutexGuard<'_, Network> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Returns what has been done so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.lock().counts
    }

    /// Delays every RDMA Read, or lets them all go on.
    pub fn delay_reads(&self, delays: bool) {
        let mut network = self.lock();
        network.delays_reads = delays;
        (0..network.ends.len()).for_each(|end| network.advance(end));
    }

    /// Returns the number of RDMA Reads that are delayed.
    #[must_use]
    pub fn delayed_reads(&self) -> usize {
        let network = self.lock();
        let waiting = network.ends.iter().flat_map(|end| &end.sends);
        waiting
            .filter(|(work, is_executed)| !is_executed && matches!(work.operation, Operation::Read(_)))
            .count()
    }

    fn endpoint(&self, end: usize, address: SocketAddr) -> Box<dyn Endpoint> {
        let model = self.clone();
        Box::new(ModelEndpoint { model, end, address })
    }
}

impl fmt::Debug for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Model")
    }
}

impl Fabric for Model {
    fn listen(&self, mut address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        let mut network = self.lock();
        if address.port() == 0 {
            network.last_port += 1;
            address.set_port(network.last_port);
        }
        if network.listeners.contains_key(&address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        network.listeners.insert(address, Backlog::default());
        let model = self.clone();
        Ok(Box::new(ModelListener { model, address }))
    }

    fn resolve(&self, address: SocketAddr) -> LocalBoxFuture<'static, io::Result<Box<dyn Endpoint>>> {
        let end = self.lock().add_end();
        std::future::ready(Ok(self.endpoint(end, address))).boxed_local()
    }
}

struct ModelListener {
    model: Model,
    address: SocketAddr,
}

impl Listener for ModelListener {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn set_default_rejection(&mut self, private_data: &[u8]) {
        self.model
            .lock()
            .listeners
            .entry(self.address)
            .or_default()
            .rejection = Some(private_data.to_vec());
    }

    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Incoming>> {
        let mut network = self.model.lock();
        let backlog = network.listeners.entry(self.address).or_default();
        backlog.waker = Some(cx.waker().clone());
        let Some((end, private_data)) = backlog.requests.pop_front() else {
            return Poll::Pending;
        };
        Poll::Ready(Ok(Incoming {
            endpoint: self.model.endpoint(end, self.address),
            peer: self.address,
            private_data,
        }))
    }
}

impl Drop for ModelListener {
    fn drop(&mut self) {
        let mut network = self.model.lock();
        for (end, _) in network
            .listeners
            .remove(&self.address)
            .unwrap_or_default()
            .requests
        {
            network.disconnect(end);
        }
    }
}

struct ModelEndpoint {
    model: Model,
    end: usize,
    /// The listener's address.
    address: SocketAddr,
}

impl ModelEndpoint {
    fn with_end<T>(&self, call: impl FnOnce(&mut End) -> T) -> T {
        call(&mut self.model.lock().ends[self.end])
    }
}

impl Endpoint for ModelEndpoint {
    fn open(&mut self, sends: u32, receives: u32) -> io::Result<()> {
        self.with_end(|end| {
            end.sends_max = sends as usize;
            end.receives_max = receives as usize;
        });
        Ok(())
    }

    fn register(&mut self, bytes: u32, access: Access) -> io::Result<Region> {
        let mut network = self.model.lock();
        network.counts.registrations += 1;
        network.last_key += 1;
        let key = network.last_key;
        let regions = &mut network.ends[self.end].regions;
        regions.push(Memory {
            bytes: vec![0; bytes as usize],
            key,
            access,
        });
        Ok(Region {
            span: Span {
                region: regions.len() - 1,
                offset: 0,
                bytes,
            },
            remote: Remote {
                address: REGION_ADDRESS,
                key,
            },
        })
    }

    fn connect(&mut self, private_data: &[u8]) -> io::Result<()> {
        let network = &mut *self.model.lock();
        let passive = network.add_end();
        network.ends[passive].peer = self.end;
        network.ends[self.end].peer = passive;
        let Some(backlog) = network.listeners.get_mut(&self.address) else {
            network.disconnect(self.end);
            return Ok(());
        };
        network.ends[self.end].rejection.clone_from(&backlog.rejection);
        let mut padded = private_data.to_vec();
        padded.resize(PRIVATE_DATA_BYTES, 0);
        backlog.requests.push_back((passive, padded));
        if let Some(waker) = backlog.waker.take() {
            waker.wake();
        }
        Ok(())
    }

    fn poll_established(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Vec<u8>>> {
        self.with_end(|end| {
            end.waker = Some(cx.waker().clone());
            if let Some(private_data) = end.acceptance.take() {
                Poll::Ready(Ok(private_data))
            } else if end.is_disconnected {
                let private_data = end.rejection.take().unwrap_or_default();
                Poll::Ready(Err(Rejected { private_data }.into()))
            } else {
                Poll::Pending
            }
        })
    }

    fn accept(&mut self, private_data: &[u8]) -> io::Result<()> {
        let mut network = self.model.lock();
        let peer = network.ends[self.end].peer;
        network.ends[peer].acceptance = Some(private_data.to_vec());
        network.ends[peer].wake();
        Ok(())
    }

    fn reject(&mut self, private_data: &[u8]) {
        let mut network = self.model.lock();
        let peer = network.ends[self.end].peer;
        network.ends[peer].rejection = Some(private_data.to_vec());
        network.disconnect(self.end);
    }

    fn copy_in(&mut self, to: Span, bytes: &[u8]) {
        self.model.lock().counts.copied_bytes += bytes.len() as u64;
        self.with_end(|end| end.memory(to)[..bytes.len()].copy_from_slice(bytes));
    }

    fn copy_out(&self, from: Span, bytes: &mut [u8]) {
        self.model.lock().counts.copied_bytes += bytes.len() as u64;
        self.with_end(|end| bytes.copy_from_slice(&end.memory(from)[..bytes.len()]));
    }

    fn post_receives(&mut self, buffers: &[Span]) -> io::Result<()> {
        let mut network = self.model.lock();
        let end = &mut network.ends[self.end];
        end.receives.extend(buffers);
        assert!(
            end.receives.len() <= end.receives_max,
            "the receive queue overflows"
        );
        let peer = end.peer;
        network.advance(peer);
        Ok(())
    }

    fn post_sends(&mut self, work: &[Work]) -> io::Result<()> {
        let mut network = self.model.lock();
        network.counts.doorbells += 1;
        let end = &mut network.ends[self.end];
        if !end.is_disconnected {
            end.sends.extend(work.iter().map(|&work| (work, false)));
            assert!(end.sends.len() <= end.sends_max, "the send queue overflows");
            network.advance(self.end);
        }
        Ok(())
    }

    fn take_completions(&mut self, completions: &mut Vec<Completion>) -> io::Result<()> {
        self.with_end(|end| completions.append(&mut end.completions));
        Ok(())
    }

    fn request_notification(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.with_end(|end| end.waker = Some(cx.waker().clone()));
        Ok(())
    }

    fn is_disconnected(&mut self, cx: &mut Context<'_>, _: bool) -> bool {
        self.with_end(|end| {
            end.waker = Some(cx.waker().clone());
            end.is_disconnected
        })
    }

    fn disconnect(&mut self) {
        self.model.lock().disconnect(self.end);
    }

    fn leave_runtime(&mut self) {}
}

impl Drop for ModelEndpoint {
    fn drop(&mut self) {
        self.disconnect();
        self.with_end(|end| end.regions.clear());
    }
}
