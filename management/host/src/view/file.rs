//! The FUSE file system of a view: a directory with one file.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    MountOption, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite, Request,
    WriteFlags,
};
use tokio::sync::mpsc;

use super::overlay::Overlay;
use crate::export::attributes;

/// The file's name, by which a view's loop device is known.
pub(super) const NAME: &str = "weft-view";

/// Nothing changes, so the kernel need not ask again.
const VALID: Duration = Duration::from_secs(365 * 86_400);

pub(super) enum Operation {
    Read(u64, u32, ReplyData),
    Write(u64, Vec<u8>, ReplyWrite),
}

struct Directory {
    file: FileAttr,
    operations: mpsc::UnboundedSender<Operation>,
}

impl Filesystem for Directory {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if name == NAME {
            reply.entry(&VALID, &self.file, Generation(0));
        } else {
            reply.error(Errno::ENOENT);
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let root = FileAttr {
            ino,
            kind: FileType::Directory,
            perm: 0o700,
            ..self.file
        };
        reply.attr(&VALID, if ino == INodeNo::ROOT { &root } else { &self.file });
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // The file system above has the cache.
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
        reply.ok();
    }
}

/// Mounts the file system at a new directory, and returns that with the file's operations. They end with the last use.
pub(super) fn mount(
    bytes: u64,
    block_bytes: u32,
) -> anyhow::Result<(PathBuf, mpsc::UnboundedReceiver<Operation>)> {
    let unique = std::fs::read_to_string("/proc/sys/kernel/random/uuid")?;
    let root = PathBuf::from(format!("/run/{NAME}-{}", unique.trim()));
    std::fs::DirBuilder::new()
        .mode(0o700)
        .create(&root)
        .with_context(|| format!("cannot create {}", root.display()))?;
    let (operations, receiver) = mpsc::unbounded_channel();
    let file = FileAttr {
        ino: INodeNo(2),
        ..attributes(bytes, block_bytes)
    };
    let mut config = fuser::Config::default();
    config.mount_options = vec![MountOption::FSName("weft".to_owned())];
    let session = fuser::Session::new(Directory { file, operations }, &root, &config)
        .inspect_err(|_| drop(std::fs::remove_dir(&root)))
        .context("cannot mount a FUSE file system; this needs root and /dev/fuse")?;
    std::thread::Builder::new()
        .name("weft-fuse".to_owned())
        .spawn(move || session.run())?;
    Ok((root, receiver))
}

pub(super) async fn execute(
    overlay: &mut Overlay<impl AsyncFnMut(Range<u64>) -> anyhow::Result<Vec<u8>>>,
    operation: Operation,
) {
    match operation {
        Operation::Read(offset, bytes, reply) => match overlay.read(offset, bytes.into()).await {
            Some(data) => reply.data(&data),
            None => reply.error(Errno::EIO),
        },
        Operation::Write(offset, data, reply) => match overlay.write(offset, &data).await {
            Some(()) => reply.written(data.len() as u32),
            None => reply.error(Errno::EIO),
        },
    }
}
