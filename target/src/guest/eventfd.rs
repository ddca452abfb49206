//! The eventfds of a monitor: those that this side signals, and those that it waits for.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::task::{Context, Poll};

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Accepts a descriptor only if it is an eventfd: an access to anything else could wait, or do harm.
fn checked(file: OwnedFd) -> Result<OwnedFd, Errno> {
    let name = rustix::fs::readlink(format!("/proc/self/fd/{}", file.as_raw_fd()), Vec::new())?;
    if name.as_bytes() != b"anon_inode:[eventfd]" {
        return Err(Errno::INVAL);
    }
    // A counter that is full makes a write wait, and everybody on this thread with it.
    fcntl_setfl(&file, fcntl_getfl(&file)? | OFlags::NONBLOCK)?;
    Ok(file)
}

/// An eventfd that this side signals.
#[derive(Debug)]
pub(crate) struct Signal(OwnedFd);

impl Signal {
    pub(crate) fn new(file: OwnedFd) -> Result<Self, Errno> {
        checked(file).map(Self)
    }

    #[expect(
        clippy::host_endian_bytes,
        reason = "the kernel reads a number of its own byte order"
    )]
    pub(crate) fn raise(&self) {
        // A full counter says what one more would say.
        let _ = rustix::io::write(&self.0, &1u64.to_ne_bytes());
    }
}

impl AsFd for Signal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// An eventfd that this side waits for.
#[derive(Debug)]
pub(crate) struct Wakeup(AsyncFd<OwnedFd>);

impl Wakeup {
    pub(crate) fn new(file: OwnedFd) -> Result<Self, Errno> {
        tokio::runtime::Handle::try_current().or(Err(Errno::NOTSUP))?;
        let file = checked(file)?;
        #[expect(
            unsafe_code,
            reason = "tokio cannot know that an owned descriptor stays the same"
        )]
        // SAFETY: it is owned, and is neither closed nor replaced before the registration is dropped.
        let registered = unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) };
        registered.map(Self).or(Err(Errno::NOMEM))
    }

    /// Returns whether it was signalled since the last call, and has the task woken by the next signal.
    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> bool {
        let mut was_signalled = false;
        while let Poll::Ready(Ok(mut ready)) = self.0.poll_read_ready(cx) {
            ready.clear_ready();
            was_signalled |= rustix::io::read(&self.0, &mut [0; 8]).is_ok();
        }
        was_signalled
    }
}

impl AsFd for Wakeup {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
