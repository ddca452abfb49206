//! Memory that is registered with a card.

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::{io, ptr};

use metrics::{counter, gauge};
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous, munmap};

use super::abi::{
    ACCESS_LOCAL_WRITE, ACCESS_REMOTE_READ, ACCESS_REMOTE_WRITE, Library, Mr, Sge, check_created,
};
use crate::endpoint::{Access, Remote, Span};
use crate::metrics::{REGISTERED_BYTES, REGISTRATIONS};

static REGISTERED: AtomicU64 = AtomicU64::new(0);

/// Returns the size of all that this process has registered.
pub(super) fn registered_bytes() -> u64 {
    REGISTERED.load(Relaxed)
}

/// A mapping and its registration. No reference to its bytes is ever made, since the card may change them at any time.
pub(super) struct Memory {
    library: &'static Library,
    start: *mut u8,
    bytes: u32,
    mr: *mut Mr,
}

impl Memory {
    /// # Safety
    /// The protection domain must be valid, and outlive the result.
    pub(super) unsafe fn register(
        library: &'static Library,
        domain: *mut c_void,
        bytes: u32,
        access: Access,
    ) -> io::Result<Self> {
        let flags: c_int = match access {
            Access::Local => ACCESS_LOCAL_WRITE,
            Access::Remote => ACCESS_LOCAL_WRITE | ACCESS_REMOTE_READ | ACCESS_REMOTE_WRITE,
        };
        let len = bytes as usize;
        // A shared mapping is not copied on write after a fork, which would separate this process from the card.
        // SAFETY: a new mapping aliases nothing, and is unmapped only if it was not registered.
        let (start, mr) = unsafe {
            let start = mmap_anonymous(
                ptr::null_mut(),
                len,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
            )?;
            let registered = check_created((library.ibv_reg_mr)(domain, start, len, flags));
            (
                start,
                registered
                    .inspect_err(|_| _ = munmap(start, len))
                    .map_err(explain)?,
            )
        };
        counter!(REGISTRATIONS).increment(1);
        gauge!(REGISTERED_BYTES).increment(bytes);
        REGISTERED.fetch_add(bytes.into(), Relaxed);
        Ok(Self {
            library,
            start: start.cast(),
            bytes,
            mr,
        })
    }

    pub(super) fn remote(&self) -> Remote {
        Remote {
            address: self.start.addr() as u64,
            // SAFETY: the registration is valid.
            key: unsafe { (*self.mr).rkey },
        }
    }

    /// Returns the start of `span`, after checking that it has `len` bytes and lies in this memory.
    fn pointer(&self, span: Span, len: usize) -> *mut u8 {
        let end = u64::from(span.offset) + u64::from(span.bytes);
        assert!(
            len <= span.bytes as usize && end <= self.bytes.into(),
            "a span lies in its region"
        );
        self.start.wrapping_add(span.offset as usize)
    }

    pub(super) fn element(&self, span: Span) -> Sge {
        Sge {
            addr: self.pointer(span, 0).expose_provenance() as u64,
            length: span.bytes,
            // SAFETY: the registration is valid.
            lkey: unsafe { (*self.mr).lkey },
        }
    }

    pub(super) fn copy_in(&mut self, to: Span, bytes: &[u8]) {
        // SAFETY: the range is checked, and no slice overlaps this memory.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), self.pointer(to, bytes.len()), bytes.len()) }
    }

    pub(super) fn copy_out(&self, from: Span, bytes: &mut [u8]) {
        // SAFETY: as above. A peer that writes meanwhile changes only the values that are copied.
        unsafe { ptr::copy_nonoverlapping(self.pointer(from, bytes.len()), bytes.as_mut_ptr(), bytes.len()) }
    }
}

fn explain(error: io::Error) -> io::Error {
    let message =
        format!("cannot register memory for RDMA: {error}; check the limit of locked memory (`ulimit -l`)");
    io::Error::new(error.kind(), message)
}

impl Drop for Memory {
    fn drop(&mut self) {
        // SAFETY: both are owned here. Pages that stay registered stay pinned, so the card reaches no other data.
        unsafe {
            (self.library.ibv_dereg_mr)(self.mr);
            let _ = munmap(self.start.cast(), self.bytes as usize);
        }
        gauge!(REGISTERED_BYTES).decrement(self.bytes);
        REGISTERED.fetch_sub(self.bytes.into(), Relaxed);
    }
}
