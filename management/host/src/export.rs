//! The process that serves one volume as a FUSE file, over Weft's own initiator with multipath.

pub(crate) mod secrets;

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, IoctlFlags, LockOwner,
    MountOption, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyIoctl, ReplyOpen, ReplyWrite, Request,
    WriteFlags,
};
use rustix::fs::FallocateFlags;
use tokio::sync::mpsc;
use weft_block::{BlockDevice as _, BlockError, Durability};
use weft_buffer::Bytes;
use weft_initiator::{ConnectOptions, Multipath, MultipathOptions, PathState};
use weft_proto::units::{Lba, LbaRange};

use self::secrets::Secrets;
use crate::Target;
use crate::paths::{self, Listing};

/// What the process prints once its file is mounted. Anything else is an error.
pub(crate) const READY: &str = "ready";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// A path that completes Keep Alives is dropped only after this. Its volume may be throttled, or wait for drives.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// I/O waits for ever, as it does with the kernel's paths.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20 * 365 * 86_400);

/// Most bytes that one command zeroes: 65,536 blocks of the smallest size.
const ZEROES_BYTES_MAX: u64 = 32 << 20;

/// A request of the kernel, on its way to the initiator's thread.
enum Operation {
    Attributes(ReplyAttr),
    Read(u64, u32, ReplyData),
    Write(u64, Vec<u8>, ReplyWrite),
    Zero(u64, u64, ReplyEmpty),
    Flush(ReplyEmpty),
}

/// A file system whose root is one file. A reply that is dropped fails its request.
struct File {
    operations: mpsc::UnboundedSender<Operation>,
    secrets: Secrets,
}

impl Filesystem for File {
    fn getattr(&self, _: &Request, _: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let _ = self.operations.send(Operation::Attributes(reply));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // A cache here would hide other hosts' writes, and delay this one's.
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let _ = self.operations.send(Operation::Read(offset, bytes, reply));
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let _ = self
            .operations
            .send(Operation::Write(offset, data.to_vec(), reply));
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let _ = self.operations.send(Operation::Flush(reply));
    }

    fn ioctl(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        command: u32,
        input: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        if command != secrets::REPLACE {
            reply.error(Errno::ENOTTY);
        } else if let Err(error) = self.secrets.replace(input) {
            tracing::warn!("{error}; the former secrets stay");
            reply.error(Errno::EINVAL);
        } else {
            reply.ioctl(0, &[]);
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let zeroing = FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE;
        if FallocateFlags::from_bits_retain(mode as u32).intersects(zeroing) {
            let _ = self.operations.send(Operation::Zero(offset, bytes, reply));
        } else {
            reply.error(Errno::EOPNOTSUPP);
        }
    }
}

/// Reads a [`Target`] from standard input, and serves it at `file` until that is unmounted. It says on standard output
/// whether it has started, and then closes that. Needs a `LocalRuntime`.
///
/// # Errors
/// It has not started, or the host was detached.
pub async fn run(file: &Path) -> anyhow::Result<()> {
    let started = start(file).await;
    let reply = started
        .as_ref()
        .map_or_else(|error| format!("{error:#}"), |_| READY.to_owned());
    // The parent may have gone. The mount stays for the one that repeats its work.
    let _ = std::io::stdout()
        .write_all(reply.as_bytes())
        .and_then(|()| std::io::stdout().flush());
    rustix::stdio::dup2_stdout(std::fs::File::create("/dev/null")?)?;
    let (volume, mut operations, target) = started?;
    let serve = async {
        while let Some(operation) = operations.recv().await {
            tokio::task::spawn_local(execute(volume.clone(), operation));
        }
    };
    tokio::select! {
        () = serve => Ok(()),
        () = follow_cluster(&volume, &target) => anyhow::bail!("this host was detached from the volume, so its I/O fails"),
    }
}

async fn start(file: &Path) -> anyhow::Result<(Multipath, mpsc::UnboundedReceiver<Operation>, Target)> {
    let target: Target = serde_json::from_reader(std::io::stdin()).context("malformed input")?;
    // Memory reclaim may wait for this process, so this process must not wait for reclaim to write to the volume.
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::warn!(%error, "cannot mark this process as part of the I/O path; it may stall when memory is short");
    }
    let secrets = Secrets::of(&target)?;
    let connect = ConnectOptions {
        kato: Duration::from_secs(5),
        command_timeout: COMMAND_TIMEOUT,
        keyring: Some(secrets.keyring()),
        digests: target.digests.unwrap_or_default(),
        ..ConnectOptions::new(
            *target.addresses.first().context("the volume has no path")?,
            target.subnqn.clone(),
            paths::identity(&target.host),
        )
    };
    let options = MultipathOptions {
        retry_timeout: RETRY_TIMEOUT,
        ..MultipathOptions::new(connect, target.addresses.clone(), 1)
    };
    let volume = tokio::time::timeout(CONNECT_TIMEOUT, Multipath::connect(options)).await;
    let volume = volume.ok().with_context(|| {
        format!(
            "no node of {:?} accepts this host; check the network and its secrets",
            target.addresses
        )
    })??;
    let (sender, operations) = mpsc::unbounded_channel();
    let served = File {
        operations: sender,
        secrets,
    };
    let mut config = fuser::Config::default();
    config.mount_options = vec![MountOption::FSName("weft".to_owned())];
    let session = fuser::Session::new(served, file, &config)
        .context("cannot mount it; this needs root and /dev/fuse")?;
    std::thread::Builder::new()
        .name("weft-fuse".to_owned())
        .spawn(move || session.run())?;
    Ok((volume, operations, target))
}

/// Keeps the paths in step with the discovery log, until the host is detached. The initiator retries those that are down.
async fn follow_cluster(volume: &Multipath, target: &Target) {
    loop {
        let all = volume.paths().into_iter();
        let (live, down): (Vec<_>, Vec<_>) = all.partition(|path| path.state == PathState::Connected);
        let open = Vec::from_iter(live.iter().chain(&down).map(|path| path.address));
        let listing = Listing::read(&target.host, &target.subnqn, target.transport, &open).await;
        if let Some(listed) = listing.of(&target.subnqn, target.transport) {
            let mut wanted = paths::choose(&target.subnqn, listed, &open);
            // The log may come from a node that lags.
            wanted.extend(
                live.iter()
                    .map(|path| path.address)
                    .filter(|own| !listed.contains(own)),
            );
            volume.set_addresses(&wanted);
        } else if live.is_empty()
            && paths::is_detached(&target.host, &target.subnqn, target.transport, &open).await
        {
            return;
        }
        tokio::time::sleep(listing.interval()).await;
    }
}

fn errno(error: BlockError) -> Errno {
    tracing::warn!(%error, "I/O has failed");
    match error {
        BlockError::CapacityExceeded => Errno::ENOSPC,
        BlockError::InvalidLength { .. } | BlockError::OutOfRange { .. } => Errno::EINVAL,
        _ => Errno::EIO,
    }
}

/// Splits bytes into ranges of at most `part_bytes`.
fn ranges(
    volume: &Multipath,
    offset: u64,
    bytes: u64,
    part_bytes: u64,
) -> Result<impl Iterator<Item = LbaRange> + use<>, BlockError> {
    let block_bytes = volume.info().block_bytes;
    let (block, end) = (u64::from(block_bytes), offset.saturating_add(bytes));
    if !offset.is_multiple_of(block) || !bytes.is_multiple_of(block) {
        return Err(BlockError::InvalidLength { bytes, block_bytes });
    }
    let range = move |at: u64| LbaRange {
        start: Lba(at / block),
        count: part_bytes.min(end - at) / block,
    };
    Ok((offset..end).step_by(part_bytes as usize).map(range))
}

async fn execute(volume: Multipath, operation: Operation) {
    let info = volume.info();
    let transfer = u64::from(info.transfer_bytes_max);
    let finish = |reply: ReplyEmpty, result| match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(error)),
    };
    match operation {
        Operation::Attributes(reply) => {
            reply.attr(&Duration::ZERO, &attributes(info.bytes(), info.block_bytes))
        }
        Operation::Read(offset, bytes, reply) => {
            let (mut data, bytes) = (Vec::new(), info.bytes().saturating_sub(offset).min(bytes.into()));
            let read = async {
                for range in ranges(&volume, offset, bytes, transfer)? {
                    data.extend_from_slice(&volume.read(range).await?);
                }
                Ok(())
            };
            match read.await {
                Ok(()) => reply.data(&data),
                Err(error) => reply.error(errno(error)),
            }
        }
        Operation::Write(offset, data, reply) => {
            let (bytes, mut data) = (data.len(), Bytes::from(data));
            let write = async {
                for range in ranges(&volume, offset, bytes as u64, transfer)? {
                    let part = data.split_to((range.count * u64::from(info.block_bytes)) as usize);
                    volume.write(range.start, &[part], Durability::Cached).await?;
                }
                Ok(())
            };
            match write.await {
                Ok(()) => reply.written(bytes as u32),
                Err(error) => reply.error(errno(error)),
            }
        }
        Operation::Zero(offset, bytes, reply) => {
            let zero = async {
                for range in ranges(&volume, offset, bytes, ZEROES_BYTES_MAX)? {
                    volume.write_zeroes(range, true, Durability::Cached).await?;
                }
                Ok(())
            };
            finish(reply, zero.await);
        }
        Operation::Flush(reply) => finish(reply, volume.flush().await),
    }
}

pub(crate) fn attributes(size: u64, blksize: u32) -> FileAttr {
    FileAttr {
        ino: INodeNo::ROOT,
        size,
        blocks: size / 512,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: FileType::RegularFile,
        perm: 0o600,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        flags: 0,
        blksize,
    }
}
