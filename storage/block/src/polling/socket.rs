//! Reading a socket: when the event queue says that there is something, or without being told.

use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncRead, ReadBuf};
use weft_buffer::BytesMut;

/// Appends to `buffer`, within its capacity, what `socket` has, and returns how many bytes: none at the end of the stream.
pub fn receive(
    socket: &mut (impl AsyncRead + Unpin),
    context: &mut Context<'_>,
    buffer: &mut BytesMut,
) -> Poll<io::Result<usize>> {
    let bytes = ready!(receive_into(socket, context, buffer.spare()))?;
    buffer.filled(bytes);
    Poll::Ready(Ok(bytes))
}

/// Does [`receive`] into the front of `spare`.
#[inline]
pub(crate) fn receive_into(
    socket: &mut (impl AsyncRead + Unpin),
    context: &mut Context<'_>,
    spare: &mut [u8],
) -> Poll<io::Result<usize>> {
    debug_assert!(!spare.is_empty(), "it would look like the end of the stream");
    let mut spare = ReadBuf::new(spare);
    ready!(Pin::new(socket).poll_read(context, &mut spare))?;
    Poll::Ready(Ok(spare.filled().len()))
}

/// Appends to `buffer`, within its capacity, what `socket` receives in so many attempts, and returns whether there was
/// anything. The event queue would tell of it later: the kernel still works on an arrival when its bytes can be had. The
/// end of the stream is left to the event queue.
pub fn poll_socket(socket: impl AsFd, buffer: &mut BytesMut, attempts: usize) -> io::Result<bool> {
    for _ in 0..attempts {
        let bytes = match recv(&socket, buffer.spare(), RecvFlags::DONTWAIT) {
            Ok((bytes, _)) => bytes,
            Err(Errno::AGAIN) => continue,
            Err(errno) => return Err(errno.into()),
        };
        buffer.filled(bytes);
        return Ok(bytes > 0);
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn what_has_come_is_appended_and_nothing_is_waited_for() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut buffer = BytesMut::with_capacity(8);
        buffer.extend_from_slice(b"ab");
        assert!(!poll_socket(&ours, &mut buffer, 2).unwrap());
        theirs.write_all(b"cde").unwrap();
        drop(theirs);
        assert!(poll_socket(&ours, &mut buffer, 2).unwrap());
        assert!(!poll_socket(&ours, &mut buffer, 2).unwrap(), "the end");
        assert_eq!(buffer.freeze(), "abcde");
    }
}
