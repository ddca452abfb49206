//! Removes the packing of an image, with bounded memory.

use std::io::{self, BufReader, Chain, Cursor, Read};

use flate2::bufread::MultiGzDecoder;
use liblzma::bufread::XzDecoder;
use liblzma::stream::{CONCATENATED, Stream};

use crate::CHUNK_BYTES;
use crate::error::{Error, Result, damaged, refused, truncated};
use crate::format::Packing;
use crate::signature::SIGNATURE_BYTES;
use crate::source::Source;

/// The largest window is 256 MiB. `xz -9` needs 64 MiB, and `zstd --long` 128 MiB.
const WINDOW_LOG_MAX: u32 = 28;
/// The window, and room for the decoder's state.
const XZ_MEMORY_MAX: u64 = (1 << WINDOW_LOG_MAX) + (1 << 20);
/// The size of reads from a packed input; guessed.
const BUFFER_BYTES: usize = 128 << 10;

/// The bytes that were read to find the signature, followed by the rest of the input.
type Rejoined = Chain<Cursor<Vec<u8>>, Source>;

enum Decoder {
    Plain(Rejoined),
    Gzip(Box<MultiGzDecoder<BufReader<Rejoined>>>),
    Xz(XzDecoder<BufReader<Rejoined>>),
    Zstd(zstd::Decoder<'static, BufReader<Rejoined>>),
}

/// The unpacked bytes of an image, in order.
pub(crate) struct Unpacker {
    decoder: Decoder,
    /// The start of the first chunk, until that chunk is read.
    head: Vec<u8>,
}

impl Unpacker {
    /// `consumed` holds the bytes that were already read from `source`.
    pub(crate) fn new(consumed: Vec<u8>, source: Source, packing: Option<Packing>) -> Result<Self> {
        let input = Cursor::new(consumed).chain(source);
        let buffered = |input| BufReader::with_capacity(BUFFER_BYTES, input);
        let decoder = match packing {
            None => Decoder::Plain(input),
            Some(Packing::Gzip) => Decoder::Gzip(Box::new(MultiGzDecoder::new(buffered(input)))),
            Some(Packing::Xz) => {
                let stream =
                    Stream::new_stream_decoder(XZ_MEMORY_MAX, CONCATENATED).map_err(io::Error::from)?;
                Decoder::Xz(XzDecoder::new_stream(buffered(input), stream))
            }
            Some(Packing::Zstd) => {
                let mut decoder = zstd::Decoder::with_buffer(buffered(input))?;
                decoder.window_log_max(WINDOW_LOG_MAX)?;
                Decoder::Zstd(decoder)
            }
        };
        let mut unpacker = Self {
            decoder,
            head: Vec::new(),
        };
        unpacker.head = unpacker.read(SIGNATURE_BYTES)?;
        Ok(unpacker)
    }

    pub(crate) fn head(&self) -> &[u8] {
        &self.head
    }

    pub(crate) fn source(&mut self) -> &mut Source {
        let input = match &mut self.decoder {
            Decoder::Plain(input) => input,
            Decoder::Gzip(decoder) => decoder.get_mut().get_mut(),
            Decoder::Xz(decoder) => decoder.get_mut().get_mut(),
            Decoder::Zstd(decoder) => decoder.get_mut().get_mut(),
        };
        input.get_mut().1
    }

    /// Skips whole chunks that are known to be zeroes, and returns their length.
    pub(crate) fn skip_hole(&mut self) -> u64 {
        if matches!(self.decoder, Decoder::Plain(_)) && self.head.is_empty() {
            self.source().skip_hole()
        } else {
            0
        }
    }

    /// Returns the next chunk. The last one is short, and may be empty.
    pub(crate) fn read_chunk(&mut self) -> Result<Vec<u8>> {
        self.read(CHUNK_BYTES as usize)
    }

    fn read(&mut self, length: usize) -> Result<Vec<u8>> {
        let decoder: &mut dyn Read = match &mut self.decoder {
            Decoder::Plain(input) => input,
            Decoder::Gzip(decoder) => decoder,
            Decoder::Xz(decoder) => decoder,
            Decoder::Zstd(decoder) => decoder,
        };
        let mut input = Cursor::new(std::mem::take(&mut self.head)).chain(decoder);
        let mut data = vec![0; length];
        let mut filled = 0;
        while filled < data.len() {
            match input.read(&mut data[filled..]) {
                Ok(0) => data.truncate(filled),
                Ok(count) => filled += count,
                Err(error) => return Err(error.downcast().unwrap_or_else(decoder_error)),
            }
        }
        Ok(data)
    }
}

fn decoder_error(error: io::Error) -> Error {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        truncated("its compressed stream is incomplete")
    } else if error.to_string().contains("memory") {
        // The zstd crate reports its errors only as text.
        let limit = 1 << (WINDOW_LOG_MAX - 20);
        refused(format!(
            "needs more than {limit} MiB of memory to unpack; unpack it first"
        ))
    } else {
        damaged(format!(
            "its compressed stream is invalid, or other data follows it ({error})"
        ))
    }
}
