//! The hosts of a run: what they ask for, and the history they record.
//!
//! Two kinds, which share the volumes and read everywhere:
//!
//! - **Multipath hosts** reach a volume over every node, retry, and must never see an error. As their initiator asks,
//!   no write is started to a block while an older one to it has no completion; they keep that among each other, as a
//!   cluster file system's lock manager would. So a write that is sent twice cannot undo a later one by the host's own
//!   doing, and whatever undoes it is the fabric's.
//! - **Plain hosts** have one path, to one node, and do not retry: each write is sent once and may end Unknown. They
//!   write to the *contested* blocks at the end, all at once and without any lock.

pub(crate) mod bulk;
mod host;
pub mod timeline;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use weft_block::{BlockDevice, BlockError, Durability, Io};
use weft_buffer::Bytes;
use weft_initiator::{ConnectOptions, Controller, HostIdentity, Namespace};
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::units::{Lba, LbaRange};

use self::host::Host;
use self::timeline::Timeline;
use crate::history::{Action, BLOCK_BYTES, Block, Outcome, Record, Value, observe, stamp};
use crate::mirror::Mirror;

/// Blocks of each volume that the multipath hosts write.
pub const LOCKED_BLOCKS: u32 = 3072;
/// Blocks behind them that the plain hosts write.
pub const CONTESTED_BLOCKS: u32 = 64;
/// Of the locked blocks, those that take half of the commands, so that blocks are written again and again.
const HOT_BLOCKS: u32 = 96;
/// Multipath hosts of each volume.
const HOSTS: u16 = 2;
/// Commands that each of them has in flight.
const TASKS: u16 = 3;
/// Plain hosts of each volume.
const PLAIN_HOSTS: u16 = 4;
/// Longest command, in blocks.
const COMMAND_BLOCKS_MAX: u32 = 32;
/// A host waits this long for a completion before the run calls the command stuck: far more than any retry takes.
const STUCK: Duration = Duration::from_secs(120);
/// A host goes on trying for so long: a machine that stands still is no error.
const RETRY_TIMEOUT: Duration = Duration::from_secs(100);
const _: () = assert!(RETRY_TIMEOUT.as_secs() < STUCK.as_secs());
/// Longest pause of a client between commands, unless said otherwise. It bounds the history, and leaves the machine
/// time for the agents.
pub const THINK_MAX: Duration = Duration::from_millis(16);

/// Bytes of a volume of the run.
pub const VOLUME_BYTES: u64 = 64 << 20;

/// A volume of the run.
#[derive(Clone, Debug)]
pub struct Volume {
    /// Its index in the history.
    pub index: u16,
    /// Its name.
    pub name: String,
    /// Where it is presented.
    pub subnqn: Nqn,
}

/// What all clients of a run share with whoever watches them.
#[derive(Debug)]
pub struct Watch {
    /// When the run began: zero of all times.
    pub began: Instant,
    /// Ends the clients after the command each has in flight.
    pub stop: AtomicBool,
    /// Commands completed so far.
    pub completed: AtomicU64,
    /// What the locked blocks hold, as the completions of their writes say.
    pub mirror: Mirror,
    /// While this is set, the clients submit no commands.
    pub paused: AtomicBool,
    /// The NVMe/TCP addresses of the cluster's present nodes, which the hosts follow. Empty if nodes never change.
    pub paths: Mutex<Vec<SocketAddr>>,
    /// The latency of every command of the multipath hosts.
    pub timeline: Timeline,
}

impl Watch {
    /// Returns the state of a run that started at `began`.
    pub fn new(began: Instant) -> std::io::Result<Self> {
        Ok(Self {
            began,
            stop: AtomicBool::new(false),
            completed: AtomicU64::new(0),
            mirror: Mirror::new(VOLUME_BYTES)?,
            paused: AtomicBool::new(false),
            paths: Mutex::default(),
            timeline: Timeline::new(began),
        })
    }

    pub(crate) fn paths(&self) -> Vec<SocketAddr> {
        self.paths.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_paths(&self, paths: Vec<SocketAddr>) {
        *self.paths.lock().unwrap_or_else(PoisonError::into_inner) = paths;
    }

    /// Waits while the clients are paused, and returns whether they go on.
    async fn may_submit(&self) -> bool {
        while self.paused.load(Ordering::Relaxed) && !self.stopped() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        !self.stopped()
    }

    pub(crate) fn now_ns(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).expect("a run is shorter than centuries")
    }

    pub(crate) fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// What the clients bring home.
#[derive(Debug, Default)]
pub struct Harvest {
    /// One record for each block of each command.
    pub history: Vec<Record>,
    /// Errors that a multipath host saw, and completions no host may get.
    pub io_errors: Vec<String>,
    /// Errors that plain hosts saw, by name: their business is to see some.
    pub plain_errors: BTreeMap<String, u64>,
    /// Commands that ended Unknown.
    pub unknown: u64,
    /// Commands completed with success.
    pub commands: u64,
    /// Commands that multipath hosts sent again.
    pub retries: u64,
    /// The longest a multipath host waited for a completion, and when it asked.
    pub longest: (Duration, Duration),
}

/// HostNQN of a host by its number.
#[must_use]
pub fn host_nqn(host: u16) -> Nqn {
    format!("nqn.2014-08.org.nvmexpress:uuid:c4a05000-0000-4000-8000-00000000{host:04x}")
        .parse()
        .expect("a well-formed name")
}

/// Numbers of all hosts that connect to a volume: who has to be allowed.
pub fn hosts(volume: u16) -> impl Iterator<Item = u16> {
    let count = HOSTS + PLAIN_HOSTS + 1;
    volume * count..(volume + 1) * count
}

/// The secrets that a cluster has issued, by the number of the host.
static SECRETS: Mutex<BTreeMap<u16, weft_auth::Keys>> = Mutex::new(BTreeMap::new());

fn secrets() -> std::sync::MutexGuard<'static, BTreeMap<u16, weft_auth::Keys>> {
    SECRETS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Makes a host prove `secret` from now on.
pub fn set_secret(host: u16, secret: &str) -> anyhow::Result<()> {
    let keys = weft_auth::Keys {
        host: secret.parse()?,
        controller: None,
    };
    secrets().insert(host, keys);
    Ok(())
}

pub(crate) fn connect_options(host: u16, address: SocketAddr, subnqn: &Nqn) -> ConnectOptions {
    let keyring = secrets()
        .get(&host)
        .map(|keys| weft_initiator::Keyring::fixed(vec![keys.clone()]));
    let mut id = *b"weft-chaos-host\0";
    id[15] = u8::try_from(host).expect("few hosts");
    let host = HostIdentity {
        hostnqn: host_nqn(host),
        hostid: HostId(id),
    };
    ConnectOptions {
        keyring,
        ..ConnectOptions::new(address, subnqn.clone(), host)
    }
}

/// Runs the clients of all volumes on this thread until the watch says stop, with pauses of up to `think_max` between
/// commands.
pub fn run(
    volumes: &[Volume],
    nodes: &[SocketAddr],
    seed: u64,
    think_max: Duration,
    watch: &Arc<Watch>,
) -> anyhow::Result<Harvest> {
    on_this_thread(async {
        let harvest = Rc::new(RefCell::new(Harvest::default()));
        let mut tasks = Vec::new();
        let mut paths = Vec::new();
        let mut clients = 0;
        for volume in volumes {
            let mut numbers = hosts(volume.index);
            let locked = Rc::new(RefCell::new(BTreeSet::new()));
            let mut client = |through| {
                clients += 1;
                Client {
                    id: clients,
                    through,
                    volume: volume.index,
                    locked: locked.clone(),
                    random: SmallRng::seed_from_u64(seed ^ u64::from(clients) << 40),
                    version: 0,
                    watch: watch.clone(),
                    harvest: harvest.clone(),
                }
            };
            for host in numbers.by_ref().take(HOSTS.into()) {
                let path = Rc::new(Host::connect(host, volume, nodes).await?);
                for _ in 0..TASKS {
                    tasks.push(tokio::task::spawn_local(
                        client(Through::Multipath(path.clone())).work(think_max),
                    ));
                }
                paths.push(path);
            }
            for host in numbers.take(PLAIN_HOSTS.into()) {
                let node = nodes[usize::from(host) % nodes.len()];
                let plain = Plain::new(connect_options(host, node, &volume.subnqn));
                tasks.push(tokio::task::spawn_local(
                    client(Through::Plain(plain)).work(think_max),
                ));
            }
        }
        for task in tasks {
            task.await.map_err(|error| anyhow::anyhow!("a client: {error}"))?;
        }
        let mut harvest = harvest.take();
        harvest.retries = paths.iter().map(|host| host.retries()).sum();
        let completed = harvest
            .history
            .iter()
            .filter(|record| record.outcome == Outcome::Ok);
        let completed: BTreeSet<u16> = completed.map(|record| record.client).collect();
        let silent = (1..=clients).filter(|client| !completed.contains(client));
        harvest
            .io_errors
            .extend(silent.map(|client| format!("client {client} never got an answer")));
        Ok(harvest)
    })
}

/// The client that reads everything back at the end. Others count from 1.
const READ_BACK: u16 = 0;

/// Reads every block of every volume through each of the nodes by itself, as hosts that were not there before.
/// Stops at the first I/O error.
pub fn read_back(volumes: &[Volume], nodes: &[SocketAddr], watch: &Arc<Watch>) -> anyhow::Result<Harvest> {
    on_this_thread(async {
        let harvest = Rc::new(RefCell::new(Harvest::default()));
        for volume in volumes {
            let host = hosts(volume.index).last().expect("a volume has hosts");
            for node in nodes {
                let path = Rc::new(Host::connect(host, volume, &[*node]).await?);
                let mut reader = Client {
                    id: READ_BACK,
                    through: Through::Multipath(path),
                    volume: volume.index,
                    locked: Rc::default(),
                    random: SmallRng::seed_from_u64(0),
                    version: 0,
                    watch: watch.clone(),
                    harvest: harvest.clone(),
                };
                let blocks = u32::try_from(VOLUME_BYTES / BLOCK_BYTES as u64).expect("a small volume");
                for lba in (0..blocks).step_by(COMMAND_BLOCKS_MAX as usize) {
                    reader.command(Action::Read, lba, COMMAND_BLOCKS_MAX).await;
                    // Each further command might wait for its whole timeout.
                    if !harvest.borrow().io_errors.is_empty() {
                        return Ok(harvest.take());
                    }
                }
            }
        }
        Ok(harvest.take())
    })
}

fn on_this_thread<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::LocalRuntime::new()?;
    runtime.block_on(work)
}

/// How a client reaches its volume.
enum Through {
    Multipath(Rc<Host>),
    Plain(Plain),
}

/// One path to one node: connected again when it is lost, never retried on.
struct Plain {
    options: ConnectOptions,
    namespace: RefCell<Option<Rc<Namespace>>>,
}

impl Plain {
    fn new(options: ConnectOptions) -> Self {
        Self {
            options,
            namespace: RefCell::default(),
        }
    }

    /// What is connected, if the node responds now. Another node takes the place of one that has left the cluster.
    async fn namespace(&self, watch: &Watch) -> Option<Rc<Namespace>> {
        let known = self.namespace.borrow().clone();
        if let Some(known) = known.filter(|known| known.controller().closed_reason().is_none()) {
            return Some(known);
        }
        let mut options = self.options.clone();
        let paths = watch.paths();
        if !paths.contains(&options.address) {
            options.address = paths.last().copied().unwrap_or(options.address);
        }
        let controller = Controller::connect(options).await.ok()?;
        let namespace = controller.namespace(1).await.ok()?;
        *self.namespace.borrow_mut() = Some(namespace.clone());
        Some(namespace)
    }
}

/// One command at a time, recorded.
struct Client {
    id: u16,
    through: Through,
    volume: u16,
    /// Blocks that a multipath host is writing.
    locked: Rc<RefCell<BTreeSet<u32>>>,
    random: SmallRng,
    version: u32,
    watch: Arc<Watch>,
    harvest: Rc<RefCell<Harvest>>,
}

impl Client {
    async fn work(mut self, think_max: Duration) {
        while self.watch.may_submit().await {
            if let Through::Multipath(host) = &self.through {
                host.follow(&self.watch).await;
            }
            let action = match self.random.random_range(0..100) {
                0..40 => Action::Read,
                40..85 => Action::Write,
                85..93 => Action::WriteZeroes,
                _ => Action::Deallocate,
            };
            let count = match self.random.random_range(0..10) {
                0..5 => 1,
                5..9 => self.random.random_range(2..9),
                _ => COMMAND_BLOCKS_MAX,
            };
            let locks = matches!(self.through, Through::Multipath(_)) && action != Action::Read;
            let (start, count) = self.place(action, count);
            if !locks {
                self.command(action, start, count).await;
            } else if self.lock(start, count) {
                self.command(action, start, count).await;
                self.locked
                    .borrow_mut()
                    .retain(|lba| !(start..start + count).contains(lba));
            }
            let think = self.random.random_range(Duration::ZERO..=think_max);
            tokio::time::sleep(think).await;
        }
    }

    /// Where a command goes: to the client's own kind of blocks if it writes, anywhere if it reads.
    fn place(&mut self, action: Action, count: u32) -> (u32, u32) {
        let contested = match (&self.through, action) {
            (_, Action::Read) => self.random.random_range(0..3) == 0,
            (Through::Multipath(_), _) => false,
            (Through::Plain(_), _) => true,
        };
        let (first, blocks) = match contested {
            true => (LOCKED_BLOCKS, CONTESTED_BLOCKS),
            false if self.random.random_bool(0.5) => (0, HOT_BLOCKS),
            false => (0, LOCKED_BLOCKS),
        };
        // Narrow in the contested blocks: the more commands meet in a block, the better.
        let count = if contested { count.min(4) } else { count };
        (first + self.random.random_range(0..=blocks - count), count)
    }

    /// Takes the blocks for a write, if nobody else has one of them.
    fn lock(&self, start: u32, count: u32) -> bool {
        let mut locked = self.locked.borrow_mut();
        if locked.range(start..start + count).next().is_some() {
            return false;
        }
        locked.extend(start..start + count);
        true
    }

    /// Sends one command and records what became of each of its blocks.
    async fn command(&mut self, action: Action, start: u32, count: u32) {
        let device: Rc<dyn BlockDevice> = match &self.through {
            Through::Multipath(host) => Rc::new(host.device()),
            Through::Plain(plain) => match plain.namespace(&self.watch).await {
                Some(namespace) => namespace,
                None => return tokio::time::sleep(Duration::from_millis(200)).await,
            },
        };
        self.version += 1;
        let invoked_ns = self.watch.now_ns();
        let is_timed = matches!(self.through, Through::Multipath(_)) && self.id != READ_BACK;
        let timeline = &self.watch.timeline;
        let ticket = is_timed.then(|| timeline.submit(self.volume, action == Action::Write));
        let completion = self.submit(&*device, action, start, count);
        let completion = tokio::time::timeout(STUCK, completion).await;
        let completed_ns = self.watch.now_ns();
        if let Some(ticket) = ticket {
            timeline.complete(ticket, matches!(completion, Ok(Ok(_))));
        }
        self.watch.completed.fetch_add(1, Ordering::Relaxed);
        let waited = Duration::from_nanos(completed_ns - invoked_ns);
        let (outcome, data) = self.judge(completion.ok(), (action, start, count), waited, invoked_ns);
        self.mirror(action, start, count, outcome, &data);
        for index in 0..count {
            let block = Block {
                volume: self.volume,
                lba: start + index,
            };
            let value = match action {
                Action::Read => {
                    let at = index as usize * BLOCK_BYTES;
                    observe(block, data.get(at..at + BLOCK_BYTES).unwrap_or_default())
                }
                Action::Write => Value::Written {
                    client: self.id,
                    version: self.version,
                },
                Action::WriteZeroes | Action::Deallocate => Value::Zero,
            };
            self.harvest.borrow_mut().history.push(Record {
                block,
                client: self.id,
                action,
                outcome,
                value,
                invoked_ns,
                completed_ns,
            });
        }
        if outcome != Outcome::Ok {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Does to the mirror file what the completion says was done to the volume; what is read back when nobody writes
    /// any more is compared with it.
    fn mirror(&self, action: Action, start: u32, count: u32, outcome: Outcome, data: &Bytes) {
        let (mirror, volume) = (&self.watch.mirror, self.volume);
        for index in 0..count {
            let lba = start + index;
            if lba >= LOCKED_BLOCKS {
                return;
            }
            let block = Block { volume, lba };
            match (action, outcome) {
                (Action::Read, Outcome::Ok) if self.id == READ_BACK => {
                    let at = index as usize * BLOCK_BYTES;
                    mirror.compare(block, data.get(at..at + BLOCK_BYTES).unwrap_or_default());
                }
                (Action::Read, _) => {}
                (_, Outcome::Refused) => {}
                (_, Outcome::Unknown) => mirror.doubt(block),
                (Action::Write, Outcome::Ok) => mirror.write(block, &stamp(block, self.id, self.version)),
                (_, Outcome::Ok) => mirror.write(block, &[0; BLOCK_BYTES]),
            }
        }
    }

    fn submit(&self, device: &dyn BlockDevice, action: Action, start: u32, count: u32) -> Io<Bytes> {
        let range = LbaRange {
            start: Lba(start.into()),
            count: count.into(),
        };
        let done: Io<()> = match action {
            Action::Read => return device.read(range),
            Action::Write => {
                let block = |index| Block {
                    volume: self.volume,
                    lba: start + index,
                };
                let data = (0..count).map(|index| stamp(block(index), self.id, self.version));
                device.write(range.start, &Vec::from_iter(data), Durability::Cached)
            }
            Action::WriteZeroes => {
                device.write_zeroes(range, self.version.is_multiple_of(2), Durability::Cached)
            }
            Action::Deallocate => device.deallocate(vec![range]),
        };
        Io::running(async move { done.await.map(|()| Bytes::new()) })
    }

    /// Counts a completion; `None` is none at all.
    fn judge(
        &self,
        completion: Option<Result<Bytes, BlockError>>,
        what: (Action, u32, u32),
        waited: Duration,
        invoked_ns: u64,
    ) -> (Outcome, Bytes) {
        let mut harvest = self.harvest.borrow_mut();
        let multipath = matches!(self.through, Through::Multipath(_));
        let at = Duration::from_nanos(invoked_ns);
        if multipath && waited > harvest.longest.0 {
            harvest.longest = (waited, at);
        }
        let (outcome, error) = match completion {
            Some(Ok(data)) => {
                harvest.commands += 1;
                return (Outcome::Ok, data);
            }
            None => (Outcome::Unknown, format!("no answer in {STUCK:?}")),
            Some(Err(error)) if error == BlockError::Unknown => (Outcome::Unknown, error.to_string()),
            Some(Err(error)) => (Outcome::Refused, error.to_string()),
        };
        harvest.unknown += u64::from(outcome == Outcome::Unknown);
        let (action, start, count) = what;
        let expected = error == BlockError::Unknown.to_string() || error == BlockError::NotReady.to_string();
        if multipath || !expected {
            harvest.io_errors.push(format!(
                "client {} {action:?} of volume {} blocks {start}+{count}, asked at {:.3} s: {error} after {:.3} s",
                self.id,
                self.volume,
                at.as_secs_f64(),
                waited.as_secs_f64()
            ));
        } else {
            *harvest.plain_errors.entry(error).or_default() += 1;
        }
        (outcome, Bytes::new())
    }
}
