//! A disk on an NBD server, as an input.

use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nbd::client::{NbdClient, handshake};
use percent_encoding::percent_decode_str;
use url::Url;

use crate::Input;

const DEFAULT_PORT: u16 = 10809;

/// A server that is silent for longer has failed.
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(120));

/// The size of each request.
const REQUEST_BYTES: usize = 4 << 20;

/// Passes on only reads of [`REQUEST_BYTES`], since a server may refuse a request that is not aligned to its blocks.
struct Aligned<R>(R);

impl<R: Read> Read for Aligned<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(REQUEST_BYTES);
        self.0.read(&mut buffer[..length])
    }
}

fn export(mut stream: impl Read + Write + Send + 'static, name: &[u8]) -> io::Result<Input> {
    let export = handshake(&mut stream, name).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => io::Error::other(
            "the server has closed the connection; check the export's name, and that it needs no TLS",
        ),
        _ => error,
    })?;
    let reader = BufReader::with_capacity(REQUEST_BYTES, Aligned(NbdClient::new(stream, &export)));
    Ok(Input::Stream(Box::new(reader), Some(export.size)))
}

impl Input {
    /// Connects to `nbd://HOST[:PORT][/EXPORT]` or `nbd+unix:///[EXPORT]?socket=PATH`.
    ///
    /// # Errors
    /// If the address is malformed, or the server cannot be reached or has no such export.
    pub fn nbd(address: &str) -> io::Result<Self> {
        let malformed =
            || io::Error::other("write nbd://HOST[:PORT]/EXPORT or nbd+unix:///EXPORT?socket=PATH");
        let url = Url::parse(address).map_err(|_| malformed())?;
        let name = Vec::from_iter(percent_decode_str(
            url.path().strip_prefix('/').unwrap_or_default(),
        ));
        let socket = url.query().and_then(|query| query.strip_prefix("socket="));
        match (url.scheme(), socket) {
            ("nbd", None) => {
                let stream = TcpStream::connect(&*url.socket_addrs(|| Some(DEFAULT_PORT))?)?;
                stream.set_nodelay(true)?;
                stream.set_read_timeout(TIMEOUT)?;
                export(stream, &name)
            }
            ("nbd+unix", Some(socket)) => {
                let stream = UnixStream::connect(&*percent_decode_str(socket).decode_utf8_lossy())?;
                stream.set_read_timeout(TIMEOUT)?;
                export(stream, &name)
            }
            _ => Err(malformed()),
        }
    }
}
