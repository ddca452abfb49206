//! A load generator that acts as an NVMe/TCP host. It polls, batches, and does minimal work per command.
//!
//! The same code drives a target and the echo server that is its baseline. One thread runs any number of connections of
//! one association, with a fixed queue depth on each.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use weft_buffer::Bytes;

use anyhow::{Context as _, bail, ensure};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use rustix::event::{PollFd, PollFlags, Timespec};
use weft_proto::fabrics::command::{CNTLID_DYNAMIC, Connect, ConnectData, FabricsCommand};
use weft_proto::fabrics::property::{Capabilities, Configuration, Property};
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::nvme::command::{Cns, submit};
use weft_proto::nvme::identify::{IDENTIFY_BYTES, IdentifyController};
use weft_proto::nvme::sqe::Sqe;
use weft_proto::units::{BlockCount, Lba};
use zerocopy::IntoBytes as _;

use crate::load::wire::{
    C2H_DATA, CAPSULE_CMD, CAPSULE_RESP, COMMAND_BYTES, H2C_DATA, Incoming, LAST, Outgoing, R2T, SHORT_BYTES,
    SUCCESS, header, u16_at, u32_at,
};
use crate::machine::CpuClock;
use crate::measure::latency::Latencies;
use crate::measure::pairs::{CpuPerIo, Window};

/// Entries per I/O queue, unless the target allows fewer. Larger than any queue depth of the benchmarks.
pub(crate) const QUEUE_ENTRIES: u16 = 256;

/// A command that takes longer than this has failed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// A longer gap between two completions is a stall.
const STALL: Duration = Duration::from_millis(10);

/// Longest sleep of a host, so that it notices the end of its window.
const WAIT_MAX: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 5_000_000,
};

/// Returns the host NQN of the load generator.
pub fn hostnqn() -> Nqn {
    "nqn.2026-01.io.weft:bench-host"
        .parse()
        .expect("a well-formed NQN")
}

/// The commands that a host sends.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// Share of reads, in per cent.
    pub reads: u32,
    /// Size of each command, in 4 KiB blocks.
    pub blocks: u32,
    /// First block and number of blocks of the part of the namespace that is used.
    pub area: (u64, u64),
    /// Sequential access if set, and otherwise random.
    pub sequential: bool,
    /// Queue depth of each connection.
    pub depth: usize,
}

impl Workload {
    /// Bytes of one command.
    pub(crate) fn bytes(&self) -> usize {
        self.blocks as usize * 4096
    }
}

/// What the host does while it waits for completions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Idle {
    /// Polls without a pause.
    Poll,
    /// Yields the core to other threads between polls.
    Yield,
    /// Sleeps until a connection is ready.
    Sleep,
}

/// A host with its connections.
pub struct Host {
    /// Maximum in-capsule data. Longer writes wait for an R2T.
    capsule_data_max: usize,
    /// How the host waits. The default is to poll.
    pub idle: Idle,
    connections: Vec<Connection>,
    /// The admin connection, held open to keep the association alive.
    _admin: Option<TcpStream>,
    random: SmallRng,
    next: u64,
    /// Commands that may still be sent.
    commands_left: u64,
}

struct Connection {
    stream: TcpStream,
    incoming: Incoming,
    outgoing: Outgoing,
    free: Vec<u16>,
    /// Submission time of each command identifier, in nanoseconds since the start of the window.
    sent_at: Vec<u64>,
    outstanding: usize,
    /// Whether a write had to wait for an R2T.
    received_r2t: bool,
}

impl Host {
    /// Connects to an echo server.
    pub(crate) fn to_echo(address: SocketAddr, connections: usize, payload: &Bytes) -> anyhow::Result<Self> {
        let streams = (0..connections)
            .map(|_| open(address))
            .collect::<anyhow::Result<Vec<_>>>()?;
        Self::new(usize::MAX, streams, None, payload)
    }

    /// Creates an association with a target's subsystem, with one I/O queue per connection and no keep-alive.
    pub fn to_target(
        address: SocketAddr,
        subnqn: &Nqn,
        connections: usize,
        payload: &Bytes,
    ) -> anyhow::Result<Self> {
        let hostid = HostId([0xbe; 16]);
        let mut admin = open(address)?;
        let connect = |stream: &mut TcpStream, qid: u16, sqsize_z: u16, cntlid: u16| {
            initialize(stream)?;
            let data = ConnectData::new(hostid, cntlid, subnqn, &hostnqn());
            let command = Connect {
                qid,
                sqsize_z,
                cattr: if qid > 0 {
                    Connect::DISABLE_SQ_FLOW_CONTROL
                } else {
                    0
                },
                kato_ms: 0,
            };
            execute(
                stream,
                &FabricsCommand::Connect(command).to_sqe(),
                data.as_bytes(),
            )
        };
        let cntlid = connect(&mut admin, 0, 31, CNTLID_DYNAMIC).context("Connect of the admin queue")? as u16;
        let enable = FabricsCommand::PropertySet {
            property: Property::CC,
            wide: false,
            value: u64::from(Configuration::ENABLED.0),
        };
        execute(&mut admin, &enable.to_sqe(), &[]).context("Property Set")?;
        let capsule_data_max = identify_capsule_data_max(&mut admin).context("Identify Controller")?;
        let capabilities = FabricsCommand::PropertyGet {
            property: Property::CAP,
            wide: true,
        };
        let capabilities = execute(&mut admin, &capabilities.to_sqe(), &[]).context("Property Get")?;
        let mqes_z = Capabilities(capabilities).mqes_z();
        let mut streams = Vec::new();
        for qid in 1..=u16::try_from(connections)? {
            let mut stream = open(address)?;
            connect(&mut stream, qid, mqes_z.min(QUEUE_ENTRIES - 1), cntlid)
                .with_context(|| format!("Connect of queue {qid}"))?;
            streams.push(stream);
        }
        Self::new(capsule_data_max, streams, Some(admin), payload)
    }

    fn new(
        capsule_data_max: usize,
        streams: Vec<TcpStream>,
        admin: Option<TcpStream>,
        payload: &Bytes,
    ) -> anyhow::Result<Self> {
        let mut connections = Vec::new();
        for stream in streams {
            stream.set_nonblocking(true)?;
            connections.push(Connection {
                stream,
                incoming: Incoming::new(),
                outgoing: Outgoing::new(payload.clone()),
                free: Vec::new(),
                sent_at: vec![0; usize::from(QUEUE_ENTRIES)],
                outstanding: 0,
                received_r2t: false,
            });
        }
        Ok(Self {
            capsule_data_max,
            idle: Idle::Poll,
            connections,
            _admin: admin,
            random: SmallRng::seed_from_u64(4),
            next: 0,
            commands_left: u64::MAX,
        })
    }

    /// Runs `workload` for `window`, then drains the queues. The value of the result is commands per second.
    pub fn run(&mut self, workload: &Workload, window: Duration) -> anyhow::Result<Window> {
        // Completions are reaped as they arrive, but new commands go out in batches, so that both ends can process
        // several per system call.
        let batch = (workload.depth / 8).max(1);
        for connection in &mut self.connections {
            connection.free = (0..workload.depth as u16).collect();
        }
        let (clock, start) = (CpuClock::now(), Instant::now());
        let mut latency = Latencies::default();
        let mut done = 0u64;
        let mut stalled = Duration::ZERO;
        let mut completed_at = Duration::ZERO;
        loop {
            let now = start.elapsed();
            // If this process was starved of CPU time, extend the window until one command has completed.
            if ((now >= window || self.commands_left == 0) && done > 0) || now >= window + COMMAND_TIMEOUT {
                break;
            }
            let completed = self.poll_connections(workload, batch, start, Some(&mut latency), true)?;
            done += completed;
            if completed == 0 {
                self.wait()?;
                continue;
            }
            let gap = now - std::mem::replace(&mut completed_at, now);
            stalled += if gap > STALL { gap } else { Duration::ZERO };
        }
        let elapsed = start.elapsed();
        let seconds = elapsed.as_secs_f64();
        stalled += Some(elapsed - completed_at)
            .filter(|gap| *gap > STALL)
            .unwrap_or_default();
        let (own, others) = clock.elapsed();
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        while self
            .connections
            .iter()
            .any(|connection| connection.outstanding > 0)
        {
            // The target may need this core.
            self.wait()?;
            self.poll_connections(workload, batch, start, None, false)?;
            ensure!(
                Instant::now() < deadline,
                "a command did not complete within {COMMAND_TIMEOUT:?}"
            );
        }
        ensure!(done > 0, "no command completed within the window");
        let per_io = |cpu: Duration| Some(cpu.as_secs_f64() * 1e6 / done as f64);
        Ok(Window {
            value: done as f64 / seconds,
            latency,
            cpu: CpuPerIo {
                host: per_io(own),
                target: per_io(others),
            },
            stalled: stalled.div_duration_f64(elapsed),
        })
    }

    /// Sends as many commands of `workload` as its area has room for. A sequential one visits each location once.
    pub(crate) fn run_once(&mut self, workload: &Workload) -> anyhow::Result<Window> {
        self.run_commands(workload, workload.area.1 / u64::from(workload.blocks))
    }

    /// Sends `count` commands of `workload`.
    pub(crate) fn run_commands(&mut self, workload: &Workload, count: u64) -> anyhow::Result<Window> {
        self.commands_left = count;
        let window = self.run(workload, Duration::from_hours(1));
        self.commands_left = u64::MAX;
        window
    }

    /// Sends one command of `workload` at a random time in each `interval`, for `window`. A command that is due waits for the
    /// previous command.
    pub(crate) fn run_paced(
        &mut self,
        workload: &Workload,
        interval: Duration,
        window: Duration,
    ) -> anyhow::Result<Window> {
        for connection in &mut self.connections {
            connection.free = vec![0];
        }
        let start = Instant::now();
        let mut latency = Latencies::default();
        for index in 0..window.div_duration_f64(interval).ceil() as u32 {
            let due = interval * index + interval.mul_f64(self.random.random());
            std::thread::sleep(due.saturating_sub(start.elapsed()));
            self.commands_left = 1;
            let deadline = Instant::now() + COMMAND_TIMEOUT;
            while self.poll_connections(workload, 1, start, Some(&mut latency), true)? == 0 {
                ensure!(
                    Instant::now() < deadline,
                    "a command did not complete within {COMMAND_TIMEOUT:?}"
                );
                self.wait()?;
            }
        }
        self.commands_left = u64::MAX;
        Ok(Window {
            value: latency.count() as f64 / start.elapsed().as_secs_f64(),
            latency,
            ..Window::default()
        })
    }

    /// Chooses another series of random commands.
    pub(crate) fn reseed(&mut self, seed: u64) {
        self.random = SmallRng::seed_from_u64(seed);
    }

    /// Returns whether any write had to wait for an R2T.
    pub(crate) fn received_r2t(&self) -> bool {
        self.connections.iter().any(|connection| connection.received_r2t)
    }

    fn wait(&self) -> io::Result<()> {
        match self.idle {
            Idle::Poll => {}
            Idle::Yield => std::thread::yield_now(),
            Idle::Sleep => self.sleep()?,
        }
        Ok(())
    }

    /// Sleeps until a connection is readable, or is writable and has data queued.
    fn sleep(&self) -> io::Result<()> {
        let mut polled: Vec<PollFd<'_>> = self
            .connections
            .iter()
            .map(|connection| {
                let mut events = PollFlags::IN;
                events.set(PollFlags::OUT, !connection.outgoing.is_empty());
                PollFd::new(&connection.stream, events)
            })
            .collect();
        match rustix::event::poll(&mut polled, Some(&WAIT_MAX)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Polls every connection once and returns the number of completed commands.
    fn poll_connections(
        &mut self,
        workload: &Workload,
        batch: usize,
        start: Instant,
        mut latency: Option<&mut Latencies>,
        submit: bool,
    ) -> anyhow::Result<u64> {
        let mut done = 0;
        for connection in &mut self.connections {
            if connection.outstanding > 0 && connection.incoming.read(&connection.stream)? {
                let now = start.elapsed().as_nanos() as u64;
                while let Some(pdu) = connection.incoming.next_pdu() {
                    let Some(cid) = connection.handle(&pdu)? else {
                        continue;
                    };
                    let sent_at = *connection
                        .sent_at
                        .get(usize::from(cid))
                        .with_context(|| format!("completion for unknown command {cid}"))?;
                    if let Some(latency) = &mut latency {
                        latency.record(now.saturating_sub(sent_at));
                    }
                    connection.free.push(cid);
                    connection.outstanding -= 1;
                    done += 1;
                }
            }
            if submit && connection.free.len() >= batch {
                let now = start.elapsed().as_nanos() as u64;
                while self.commands_left > 0
                    && let Some(cid) = connection.free.pop()
                {
                    self.commands_left -= 1;
                    let locations = workload.area.1 / u64::from(workload.blocks);
                    let location = if workload.sequential {
                        self.next += 1;
                        self.next % locations
                    } else {
                        self.random.random_range(0..locations)
                    };
                    let lba = Lba(workload.area.0 + location * u64::from(workload.blocks));
                    let read = workload.reads == 100
                        || (workload.reads > 0 && self.random.random_range(0..100) < workload.reads);
                    connection.start(self.capsule_data_max, cid, lba, workload, read)?;
                    connection.sent_at[usize::from(cid)] = now;
                }
            }
            if !connection.outgoing.is_empty() {
                connection.outgoing.flush(&connection.stream)?;
            }
        }
        Ok(done)
    }
}

impl Connection {
    fn start(
        &mut self,
        capsule_data_max: usize,
        cid: u16,
        lba: Lba,
        workload: &Workload,
        read: bool,
    ) -> anyhow::Result<()> {
        let count = BlockCount::new(workload.blocks).context("invalid number of blocks per command")?;
        let mut sqe = if read {
            submit::read(1, lba, count)
        } else {
            submit::write(1, lba, count, true)
        };
        sqe.cid = cid.into();
        let bytes = workload.bytes();
        let in_capsule = !read && bytes <= capsule_data_max;
        let data_bytes = if in_capsule { bytes } else { 0 };
        self.outgoing
            .push(&capsule(&sqe, data_bytes, bytes), 0, data_bytes);
        self.outstanding += 1;
        Ok(())
    }

    /// Handles a PDU. Returns the command identifier if the PDU completes a command.
    fn handle(&mut self, pdu: &[u8; COMMAND_BYTES]) -> anyhow::Result<Option<u16>> {
        match pdu[0] {
            C2H_DATA => Ok((pdu[1] & SUCCESS != 0).then(|| u16_at(pdu, 8))),
            CAPSULE_RESP => {
                let status = u16_at(pdu, 22) >> 1;
                ensure!(status == 0, "a command failed with status {status:#x}");
                Ok(Some(u16_at(pdu, 20)))
            }
            R2T => {
                self.received_r2t = true;
                let length = u32_at(pdu, 16) as usize;
                let mut reply = header(H2C_DATA, LAST, SHORT_BYTES, length);
                // Command and transfer tag, then the offset.
                reply[8..16].copy_from_slice(&pdu[8..16]);
                reply[16..20].copy_from_slice(&pdu[16..20]);
                self.outgoing.push(&reply[..SHORT_BYTES], 0, length);
                Ok(None)
            }
            other => bail!("unexpected PDU type {other:#x}"),
        }
    }
}

/// Builds the header of a command capsule for `bytes` of data, of which `in_capsule` follow in the capsule.
fn capsule(sqe: &Sqe, in_capsule: usize, bytes: usize) -> [u8; COMMAND_BYTES] {
    /// SGL descriptors: data block at an offset of the capsule; transport data block.
    const IN_CAPSULE: u8 = 0x01;
    const TRANSPORT: u8 = 0x5a;
    let mut capsule = header(CAPSULE_CMD, 0, COMMAND_BYTES, in_capsule);
    capsule[8..].copy_from_slice(sqe.as_bytes());
    // Dwords 6 to 9: address, length, type.
    capsule[8 + 1] = (capsule[8 + 1] & 0x3f) | 0x40;
    capsule[8 + 24..8 + 32].fill(0);
    capsule[8 + 32..8 + 36].copy_from_slice(&(bytes as u32).to_le_bytes());
    capsule[8 + 39] = if in_capsule > 0 { IN_CAPSULE } else { TRANSPORT };
    capsule
}

fn open(address: SocketAddr) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(address).with_context(|| format!("cannot connect to {address}"))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(COMMAND_TIMEOUT))?;
    Ok(stream)
}

/// Exchanges ICReq and ICResp, without digests.
fn initialize(stream: &mut TcpStream) -> io::Result<()> {
    let mut request = [0; 128];
    request[2] = 128;
    request[4] = 128;
    stream.write_all(&request)?;
    stream.read_exact(&mut request)
}

/// Returns the controller's maximum in-capsule data, which is IOCCSZ minus the submission queue entry.
fn identify_capsule_data_max(stream: &mut TcpStream) -> anyhow::Result<usize> {
    let mut identity = [0; IDENTIFY_BYTES];
    stream.write_all(&capsule(&submit::identify(Cns::CONTROLLER, 0), 0, IDENTIFY_BYTES))?;
    let mut header = [0; SHORT_BYTES];
    stream.read_exact(&mut header)?;
    ensure!(
        header[0] == C2H_DATA,
        "expected a C2HData PDU, received type {:#x}",
        header[0]
    );
    stream.read_exact(&mut identity)?;
    if header[1] & SUCCESS == 0 {
        read_completion(stream)?;
    }
    let identity: IdentifyController = zerocopy::transmute!(identity);
    Ok((identity.ioccsz.get() as usize * 16).saturating_sub(size_of::<Sqe>()))
}

/// Sends a setup command and returns dword 0 of its completion.
fn execute(stream: &mut TcpStream, sqe: &Sqe, data: &[u8]) -> anyhow::Result<u64> {
    let mut capsule = capsule(sqe, data.len(), data.len()).to_vec();
    capsule.extend_from_slice(data);
    stream.write_all(&capsule)?;
    read_completion(stream)
}

/// Reads the completion of a setup command and returns its dword 0.
fn read_completion(stream: &mut TcpStream) -> anyhow::Result<u64> {
    let mut reply = [0; SHORT_BYTES];
    stream.read_exact(&mut reply)?;
    ensure!(
        reply[0] == CAPSULE_RESP,
        "expected a response capsule, received PDU type {:#x}",
        reply[0]
    );
    let status = u16_at(&reply, 22) >> 1;
    ensure!(status == 0, "the command failed with status {status:#x}");
    Ok(u64::from(u32_at(&reply, 8)))
}
