//! A load generator that acts as a guest: it fills and polls one I/O queue in shared memory, with shadow doorbells and
//! no interrupts. The same loop drives a controller and its baseline.
//!
//! It implements enough of vfio-user to enable a controller (QEMU's `docs/interop/vfio-user.rst`), and shares only the
//! memory mapping code with the server.

use std::io::{IoSlice, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use weft_target::vfio_user::mapping::Mapping;

use crate::load::payload::{BLOCK, noise};
use crate::machine::CpuClock;
use crate::measure::latency::Latencies;
use crate::measure::pairs::{CpuPerIo, Window};

/// Maximum queue depth. Each command has its own data page.
pub const DEPTH_MAX: usize = 128;

/// Entries per I/O queue, as in the Linux driver.
pub(crate) const ENTRIES: u32 = 1024;

/// Offsets in the guest's memory.
pub(crate) mod at {
    pub(crate) const ADMIN_SQ: usize = 0x1000;
    pub(crate) const ADMIN_CQ: usize = 0x2000;
    pub(crate) const DOORBELLS: usize = 0x3000;
    pub(crate) const EVENTS: usize = 0x4000;
    pub(crate) const SQ: usize = 0x10000;
    pub(crate) const CQ: usize = 0x20000;
    pub(crate) const DATA: usize = 0x30000;
}

/// Offsets of the shadow doorbells of queue 1.
pub(crate) const TAIL: usize = 8;
pub(crate) const HEAD: usize = 12;

const MEMORY_BYTES: usize = at::DATA + DEPTH_MAX * BLOCK;

/// vfio-user message types.
const VERSION: u16 = 1;
const DMA_MAP: u16 = 2;
const REGION_READ: u16 = 9;
const REGION_WRITE: u16 = 10;

const BAR0: u32 = 0;
const CONFIG: u32 = 7;

/// Timeout for any request to the controller.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(30);

/// The memory of a guest.
#[derive(Clone)]
pub(crate) struct Memory {
    file: Rc<OwnedFd>,
    pub(crate) mapping: Rc<Mapping>,
}

impl Memory {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let file = memfd_create("bench-guest", MemfdFlags::ALLOW_SEALING | MemfdFlags::CLOEXEC)?;
        ftruncate(&file, MEMORY_BYTES as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK)?;
        let mapping = map(&file)?;
        // Fault in every page before measuring.
        mapping.write(0, &vec![0; MEMORY_BYTES]);
        Ok(Self {
            file: Rc::new(file),
            mapping: Rc::new(mapping),
        })
    }

    /// Returns a descriptor with which another thread can map the same memory.
    pub(crate) fn file(&self) -> anyhow::Result<OwnedFd> {
        Ok(self.file.try_clone()?)
    }
}

/// Maps the memory of a guest.
pub(crate) fn map(file: &OwnedFd) -> anyhow::Result<Mapping> {
    Ok(Mapping::new(file.as_fd(), 0, MEMORY_BYTES, true)?)
}

/// A workload of random 4 KiB commands.
#[derive(Clone, Copy)]
pub struct Load {
    /// Reads if set, and otherwise writes.
    pub read: bool,
    /// Queue depth.
    pub depth: usize,
    /// Size of the area that is accessed, in blocks from the start of the namespace.
    pub blocks: u64,
}

/// The vfio-user connection, in the role of the virtual machine monitor.
struct Monitor {
    socket: UnixStream,
    id: u16,
}

/// A guest with one I/O queue pair.
pub struct Guest {
    memory: Memory,
    /// `None` for the baseline, which polls and needs no doorbell writes.
    monitor: Option<Monitor>,
    random: SmallRng,
    tail: u32,
    head: u32,
    phase: u32,
    free: Vec<u16>,
    started: Vec<Instant>,
    /// How long it waits for a completion.
    timeout: Duration,
    /// It sleeps between its polls of the queue.
    is_patient: bool,
}

impl Guest {
    /// Creates a guest with no controller, for a baseline that polls `memory`.
    pub(crate) fn on(memory: Memory) -> Self {
        let now = Instant::now();
        Self {
            memory,
            monitor: None,
            random: SmallRng::seed_from_u64(3),
            tail: 0,
            head: 0,
            phase: 1,
            free: (0..DEPTH_MAX as u16).rev().collect(),
            started: vec![now; DEPTH_MAX],
            timeout: CONTROLLER_TIMEOUT,
            is_patient: false,
        }
    }

    /// Connects, enables the controller, and creates an I/O queue pair with shadow doorbells.
    pub fn connect(path: &Path) -> anyhow::Result<Self> {
        let memory = Memory::new()?;
        memory.mapping.write(at::DATA, &noise(DEPTH_MAX * BLOCK));
        let mut guest = Self::on(memory.clone());
        let socket =
            UnixStream::connect(path).with_context(|| format!("cannot connect to {}", path.display()))?;
        socket.set_read_timeout(Some(CONTROLLER_TIMEOUT))?;
        let mut monitor = Monitor { socket, id: 0 };
        monitor.request(VERSION, b"\0\0\x01\0", None)?;
        let mut map = [32u32, 3].map(u32::to_le_bytes).concat();
        map.extend([0, 0, MEMORY_BYTES as u64].map(u64::to_le_bytes).concat());
        monitor.request(DMA_MAP, &map, Some(&memory.file))?;
        // Memory space and bus master.
        monitor.write(CONFIG, 4, &[6, 0])?;
        monitor.write(BAR0, 0x24, &(31u32 << 16 | 31).to_le_bytes())?;
        monitor.write(BAR0, 0x28, &(at::ADMIN_SQ as u64).to_le_bytes())?;
        monitor.write(BAR0, 0x30, &(at::ADMIN_CQ as u64).to_le_bytes())?;
        monitor.write(BAR0, 0x14, &0x0046_0001u32.to_le_bytes())?;
        let started = Instant::now();
        while monitor.read_u32(BAR0, 0x1c)? & 1 == 0 {
            ensure!(
                started.elapsed() < CONTROLLER_TIMEOUT,
                "the controller did not become ready within {CONTROLLER_TIMEOUT:?}"
            );
        }
        let size = (ENTRIES - 1) << 16 | 1;
        let commands = [
            // Create I/O Completion Queue, contiguous and without an interrupt; create I/O Submission Queue; Doorbell
            // Buffer Config.
            admin(0x05, [at::CQ, 0], [size, 1]),
            admin(0x01, [at::SQ, 0], [size, 1 << 16 | 1]),
            admin(0x7c, [at::DOORBELLS, at::EVENTS], [0, 0]),
        ];
        for (number, command) in commands.iter().enumerate() {
            guest.memory.mapping.write(at::ADMIN_SQ + number * 64, command);
            monitor.write(BAR0, 0x1000, &(number as u32 + 1).to_le_bytes())?;
            let started = Instant::now();
            let status = loop {
                let word = guest.memory.mapping.load_u32(at::ADMIN_CQ + number * 16 + 12);
                if word >> 16 & 1 == 1 {
                    break word >> 17;
                }
                ensure!(
                    started.elapsed() < CONTROLLER_TIMEOUT,
                    "an admin command did not complete within {CONTROLLER_TIMEOUT:?}"
                );
                std::thread::yield_now();
            };
            ensure!(
                status == 0,
                "admin command {:#x} failed with status {status:#x}",
                command[0]
            );
        }
        guest.monitor = Some(monitor);
        Ok(guest)
    }

    /// Makes it a guest for tests, which waits up to `timeout` for a completion and does not spin.
    #[must_use]
    pub fn patient(self, timeout: Duration) -> Self {
        Self {
            timeout,
            is_patient: true,
            ..self
        }
    }

    /// Keeps `load.depth` commands outstanding for `window`.
    pub fn run(&mut self, load: Load, window: Duration) -> anyhow::Result<Window> {
        let mut latency = Latencies::default();
        let (clock, start) = (CpuClock::now(), Instant::now());
        let (mut done, mut outstanding, mut last) = (0u64, 0, start);
        loop {
            let now = Instant::now();
            // Complete at least one command, even if this thread was paused for the whole window.
            if now - start < window || done == 0 {
                let more = load.depth - outstanding;
                self.submit(load, more, now)?;
                outstanding += more;
            }
            if outstanding == 0 {
                break;
            }
            let completed = self.reap(&mut latency)?;
            done += completed as u64;
            outstanding -= completed;
            if completed > 0 {
                last = now;
            } else if now - last > self.timeout {
                anyhow::bail!(
                    "{outstanding} commands did not complete within {:?}",
                    self.timeout
                );
            } else if self.is_patient {
                std::thread::sleep(Duration::from_millis(2));
            } else {
                std::hint::spin_loop();
            }
        }
        let (seconds, cpu) = (start.elapsed().as_secs_f64(), clock.elapsed());
        let per_io = |time: Duration| Some(time.as_secs_f64() * 1e6 / done as f64);
        Ok(Window {
            value: done as f64 / seconds,
            latency,
            cpu: CpuPerIo {
                host: per_io(cpu.0),
                target: per_io(cpu.1),
            },
            ..Window::default()
        })
    }

    /// Submits `count` commands and rings the doorbell once.
    fn submit(&mut self, load: Load, count: usize, now: Instant) -> anyhow::Result<()> {
        if count == 0 {
            return Ok(());
        }
        let before = self.tail;
        for _ in 0..count {
            let cid = self
                .free
                .pop()
                .context("the queue depth exceeds the number of command identifiers")?;
            self.started[usize::from(cid)] = now;
            let mut entry = [0; 64];
            entry[0] = if load.read { 0x02 } else { 0x01 };
            entry[2..4].copy_from_slice(&cid.to_le_bytes());
            entry[4] = 1;
            let page = (at::DATA + usize::from(cid) * BLOCK) as u64;
            entry[24..32].copy_from_slice(&page.to_le_bytes());
            let lba = self.random.random_range(0..load.blocks);
            entry[40..48].copy_from_slice(&lba.to_le_bytes());
            self.memory
                .mapping
                .write(at::SQ + self.tail as usize * 64, &entry);
            self.tail = (self.tail + 1) % ENTRIES;
        }
        self.ring(TAIL, before, self.tail)
    }

    /// Reaps all completions and returns their number.
    fn reap(&mut self, latency: &mut Latencies) -> anyhow::Result<usize> {
        let before = self.head;
        let mut reaped = 0;
        let mut now = None;
        loop {
            let word = self
                .memory
                .mapping
                .load_u32(at::CQ + self.head as usize * 16 + 12);
            if word >> 16 & 1 != self.phase {
                break;
            }
            let (cid, status) = (word as u16, word >> 17);
            ensure!(status == 0, "command {cid} failed with status {status:#x}");
            let now = *now.get_or_insert_with(Instant::now);
            latency.record((now - self.started[usize::from(cid)]).as_nanos() as u64);
            self.free.push(cid);
            reaped += 1;
            self.head += 1;
            if self.head == ENTRIES {
                self.head = 0;
                self.phase ^= 1;
            }
        }
        if reaped > 0 {
            self.ring(HEAD, before, self.head)?;
        }
        Ok(reaped)
    }

    /// Writes a shadow doorbell, and also the register if the event index asks for it, as the Linux driver does.
    fn ring(&mut self, doorbell: usize, before: u32, now: u32) -> anyhow::Result<()> {
        self.memory.mapping.store_u32(at::DOORBELLS + doorbell, now);
        fence(Ordering::SeqCst);
        let event = self.memory.mapping.load_u32(at::EVENTS + doorbell);
        let (event, now_u16, before) = (event as u16, now as u16, before as u16);
        if now_u16.wrapping_sub(event).wrapping_sub(1) < now_u16.wrapping_sub(before)
            && let Some(monitor) = &mut self.monitor
        {
            monitor.post(0x1000 + doorbell as u64, now)?;
        }
        Ok(())
    }
}

impl Monitor {
    fn send(&mut self, command: u16, flags: u32, body: &[u8], file: Option<&OwnedFd>) -> anyhow::Result<()> {
        self.id = self.id.wrapping_add(1);
        let mut message = Vec::with_capacity(16 + body.len());
        message.extend_from_slice(&self.id.to_le_bytes());
        message.extend_from_slice(&command.to_le_bytes());
        message.extend_from_slice(&(16 + body.len() as u32).to_le_bytes());
        message.extend_from_slice(&flags.to_le_bytes());
        message.extend_from_slice(&[0; 4]);
        message.extend_from_slice(body);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let files = file.map(|file| [file.as_fd()]);
        if let Some(files) = &files {
            ensure!(
                control.push(SendAncillaryMessage::ScmRights(files)),
                "no room for a file descriptor in a vfio-user message"
            );
        }
        let sent = sendmsg(
            &self.socket,
            &[IoSlice::new(&message)],
            &mut control,
            SendFlags::NOSIGNAL,
        )?;
        ensure!(sent == message.len(), "short write of a vfio-user message");
        Ok(())
    }

    fn request(&mut self, command: u16, body: &[u8], file: Option<&OwnedFd>) -> anyhow::Result<Vec<u8>> {
        self.send(command, 0, body, file)?;
        let mut header = [0; 16];
        self.socket.read_exact(&mut header)?;
        let word = |at: usize| header[at..at + 4].try_into().map_or(0, u32::from_le_bytes);
        let mut body = vec![0; (word(4) as usize).saturating_sub(16)];
        self.socket.read_exact(&mut body)?;
        ensure!(
            word(8) & 0x20 == 0,
            "vfio-user request {command} failed with errno {}",
            word(12)
        );
        Ok(body)
    }

    fn write(&mut self, region: u32, offset: u64, data: &[u8]) -> anyhow::Result<()> {
        self.request(REGION_WRITE, &access(region, offset, data), None)
            .map(drop)
    }

    fn read_u32(&mut self, region: u32, offset: u64) -> anyhow::Result<u32> {
        let mut body = access(region, offset, &[]);
        body[12] = 4;
        let reply = self.request(REGION_READ, &body, None)?;
        let word = reply
            .get(16..20)
            .context("short reply to a vfio-user region read")?;
        Ok(word.try_into().map_or(0, u32::from_le_bytes))
    }

    /// Writes a register of BAR 0 without requesting a reply.
    fn post(&mut self, offset: u64, value: u32) -> anyhow::Result<()> {
        self.send(
            REGION_WRITE,
            1 << 4,
            &access(BAR0, offset, &value.to_le_bytes()),
            None,
        )
    }
}

fn access(region: u32, offset: u64, data: &[u8]) -> Vec<u8> {
    let mut body = offset.to_le_bytes().to_vec();
    body.extend([region, data.len() as u32].map(u32::to_le_bytes).concat());
    body.extend_from_slice(data);
    body
}

fn admin(opcode: u8, pointers: [usize; 2], words: [u32; 2]) -> [u8; 64] {
    let mut entry = [0; 64];
    entry[0] = opcode;
    for (at, pointer) in [24, 32].into_iter().zip(pointers) {
        entry[at..at + 8].copy_from_slice(&(pointer as u64).to_le_bytes());
    }
    for (at, word) in [40, 44].into_iter().zip(words) {
        entry[at..at + 4].copy_from_slice(&word.to_le_bytes());
    }
    entry
}
