//! Buffers for reads that are registered with a ring, so that the kernel does not pin their pages for each read.
//!
//! They stay pinned, and count against the limit of locked memory. A user's rings share that limit, and a ring cannot be
//! created once it is used up. So a process with a low limit registers nothing.
#![expect(unsafe_code, reason = "the kernel keeps the addresses of registered buffers")]

use std::cell::RefCell;
use std::rc::Rc;

use io_uring::IoUring;
use rustix::process::{Resource, geteuid, getrlimit};
use weft_buffer::{AlignedBuf, Bytes};

/// Size and number of the buffers: a drive's whole queue of single blocks, and 2 MiB of shards.
const CLASSES: [(usize, u16); 2] = [(4 << 10, 128), (128 << 10, 16)];

/// The limit of locked memory from which buffers are registered: far more than all data threads of an agent take.
const LOCKED_BYTES_MIN: u64 = 1 << 30;

/// The registered buffers that no read uses, with their indices, by class.
#[derive(Default)]
pub(super) struct Registered(RefCell<[Vec<(u16, AlignedBuf)>; CLASSES.len()]>);

impl Registered {
    /// Registers buffers with `ring`, or none if the process may not lock them.
    pub(super) fn with(ring: &IoUring) -> Rc<Self> {
        let limit = getrlimit(Resource::Memlock).current;
        if !geteuid().is_root() && limit.is_some_and(|bytes| bytes < LOCKED_BYTES_MIN) {
            return Rc::default();
        }
        let mut vectors = Vec::new();
        let classes = CLASSES.map(|(bytes, count)| {
            Vec::from_iter((0..count).map(|_| {
                let (index, mut buffer) = (vectors.len() as u16, AlignedBuf::new(bytes));
                vectors.push(libc::iovec {
                    iov_base: buffer.as_mut_ptr().cast(),
                    iov_len: bytes,
                });
                (index, buffer)
            }))
        });
        // SAFETY: the kernel writes to a buffer only for an entry that names its index, and only a `ReadBuffer` that holds the
        // buffer gives that out. None is freed before the `Registered`, which the ring's owner holds.
        match unsafe { ring.submitter().register_buffers(&vectors) } {
            Ok(()) => Rc::new(Self(RefCell::new(classes))),
            Err(error) => {
                tracing::debug!(%error, "cannot register buffers with io_uring; reads use ordinary ones");
                Rc::default()
            }
        }
    }

    /// Returns a registered buffer of `len` bytes, if one is free.
    pub(super) fn take(self: &Rc<Self>, len: usize) -> Option<ReadBuffer> {
        let class = CLASSES.iter().position(|(bytes, _)| len <= *bytes)?;
        let buffer = self.0.borrow_mut()[class].pop()?;
        Some(ReadBuffer::Registered(Lent {
            buffer: Some(buffer),
            len,
            class,
            home: Rc::clone(self),
        }))
    }
}

/// A registered buffer in use. It returns when it is dropped.
pub(super) struct Lent {
    /// `None` only while it is dropped.
    buffer: Option<(u16, AlignedBuf)>,
    len: usize,
    class: usize,
    home: Rc<Registered>,
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        self.buffer
            .as_ref()
            .map_or(&[], |(_, buffer)| &buffer[..self.len])
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        self.home.0.borrow_mut()[self.class].extend(self.buffer.take());
    }
}

/// The memory that a read fills.
pub(super) enum ReadBuffer {
    Ordinary(AlignedBuf),
    /// Only for the ring that it came from.
    Registered(Lent),
}

impl ReadBuffer {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Ordinary(buffer) => buffer.len(),
            Self::Registered(lent) => lent.len,
        }
    }

    /// Returns its bytes, and their index if they are registered.
    pub(super) fn memory(&mut self) -> (&mut [u8], Option<u16>) {
        match self {
            Self::Ordinary(buffer) => (buffer, None),
            Self::Registered(lent) => {
                let (index, buffer) = lent.buffer.as_mut().expect("it has not been dropped");
                (&mut buffer[..lent.len], Some(*index))
            }
        }
    }

    pub(super) fn freeze(self) -> Bytes {
        match self {
            Self::Ordinary(buffer) => buffer.freeze(),
            Self::Registered(lent) => Bytes::from_owner(lent),
        }
    }
}
