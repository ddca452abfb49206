//! A monitor's connection: messages with descriptors in, and replies out.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use rustix::cmsg_space;
use rustix::event::{self, PollFd, PollFlags, Timespec};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use tokio::io::Interest;
use tokio::net::UnixStream;

use super::replies::Replies;
use crate::vfio_user::message::MESSAGE_FDS_MAX;

/// Replies that wait for the socket before nothing more is read.
const REPLY_BYTES_MAX: usize = 256 << 10;

/// After a longer time between two iterations this process may have been stopped, and the monitor be gone since.
const PAUSE: Duration = Duration::from_millis(10);

/// Why a connection ends, whatever its protocol.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Closed {
    #[error("closed by the client")]
    ByClient,
    #[error("too many file descriptors")]
    Files,
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub(crate) struct Socket {
    pub(crate) stream: UnixStream,
    /// What has been received of the next message.
    pub(crate) bytes: Vec<u8>,
    pub(crate) files: Vec<OwnedFd>,
    pub(crate) replies: Replies,
    last_iteration: Instant,
}

impl Socket {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self {
            stream,
            bytes: Vec::new(),
            files: Vec::new(),
            replies: Replies::default(),
            last_iteration: Instant::now(),
        }
    }

    /// Takes over the connection of another process.
    pub(crate) fn restore(file: OwnedFd) -> io::Result<Self> {
        let stream = std::os::unix::net::UnixStream::from(file);
        stream.set_nonblocking(true)?;
        UnixStream::from_std(stream).map(Self::new)
    }

    /// Whether no message is half received, and no reply unsent.
    pub(crate) fn is_between_messages(&self) -> bool {
        self.bytes.is_empty() && self.replies.waiting() == 0
    }

    /// Begins an iteration. What a guest that is gone had asked for may have been asked for again by its successor,
    /// elsewhere, and already be overwritten there. So nothing is taken from its queues any more, whatever the socket
    /// still holds.
    pub(crate) fn check_client(&mut self, now: Instant) -> Result<(), Closed> {
        if now - std::mem::replace(&mut self.last_iteration, now) > PAUSE {
            let mut files = [PollFd::new(&self.stream, PollFlags::RDHUP)];
            // An error says that it cannot be known; the next read tells.
            if event::poll(&mut files, Some(&Timespec::default())).is_ok_and(|ready| ready > 0) {
                return Err(Closed::ByClient);
            }
        }
        Ok(())
    }

    /// Receives until [`Self::bytes`] has `wanted` bytes, and never more: descriptors come with the bytes of their message.
    pub(crate) fn poll_receive(&mut self, cx: &mut Context<'_>, wanted: usize) -> Poll<Result<(), Closed>> {
        // The replies' own wait wakes the task.
        if self.replies.waiting() > REPLY_BYTES_MAX {
            return Poll::Pending;
        }
        while self.bytes.len() < wanted {
            ready!(self.stream.poll_read_ready(cx))?;
            let had = self.bytes.len();
            self.bytes.resize(wanted, 0);
            let received = self.stream.try_io(Interest::READABLE, || {
                receive(&self.stream, &mut self.bytes[had..], &mut self.files)
            });
            self.bytes
                .truncate(had + received.as_ref().map_or(0, |&count| count));
            match received {
                Ok(0) => return Poll::Ready(Err(Closed::ByClient)),
                Ok(_) if self.files.len() > MESSAGE_FDS_MAX => return Poll::Ready(Err(Closed::Files)),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {
                    return Poll::Ready(Err(Closed::ByClient));
                }
                Err(error) => return Poll::Ready(Err(error.into())),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Sends what the socket takes, and returns whether that was anything.
    pub(crate) fn poll_send(&mut self, cx: &mut Context<'_>) -> Result<bool, Closed> {
        let mut progress = false;
        while self.replies.waiting() > 0 && self.stream.poll_write_ready(cx)?.is_ready() {
            match self
                .stream
                .try_io(Interest::WRITABLE, || self.replies.send(&self.stream))
            {
                Ok(()) => progress = true,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(progress)
    }
}

/// Receives bytes, and descriptors if some come with them.
fn receive(stream: &UnixStream, to: &mut [u8], files: &mut Vec<OwnedFd>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MESSAGE_FDS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(
        stream.as_fd(),
        &mut [IoSliceMut::new(to)],
        &mut control,
        RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT,
    )?;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            files.extend(received);
        }
    }
    Ok(received.bytes)
}
