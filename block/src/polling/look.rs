//! Reading a socket without being told that there is something.
#![expect(
    unsafe_code,
    reason = "the kernel receives into memory that is not initialised"
)]

use std::io;
use std::os::fd::AsFd;

use bytes::BytesMut;
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

/// Appends to `buffer`, within its capacity, what `socket` receives in so many attempts, and answers whether there was
/// anything. The event queue would tell of it later: the kernel still works on an arrival when its bytes can be had. The
/// end of the stream is left to the event queue.
///
/// # Errors
/// The socket's.
pub fn look(socket: impl AsFd, buffer: &mut BytesMut, attempts: usize) -> io::Result<bool> {
    for _ in 0..attempts {
        let bytes = match recv(&socket, buffer.spare_capacity_mut(), RecvFlags::DONTWAIT) {
            Ok(((received, _), _)) => received.len(),
            Err(Errno::AGAIN) => continue,
            Err(errno) => return Err(errno.into()),
        };
        // SAFETY: so many bytes at the start of the spare capacity have just been initialised.
        unsafe { buffer.set_len(buffer.len() + bytes) };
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
        assert!(!look(&ours, &mut buffer, 2).unwrap());
        theirs.write_all(b"cde").unwrap();
        drop(theirs);
        assert!(look(&ours, &mut buffer, 2).unwrap());
        assert!(!look(&ours, &mut buffer, 2).unwrap(), "the end");
        assert_eq!(buffer, "abcde");
    }
}
