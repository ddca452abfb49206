//! The decoded disk as a queue of the chunks that hold data.

use std::collections::VecDeque;

use crate::CHUNK_BYTES;
use crate::container::Container;
use crate::error::{Result, refused};
use crate::signature::SIGNATURE_BYTES;
use crate::source::Source;
use crate::sparse::is_zero;
use crate::unpack::Unpacker;

/// Exceeds the largest volume, and keeps sums of offsets from overflowing.
const DISK_BYTES_MAX: u64 = 256 << 40;

/// The steps without data after which the caller gets to show progress; guessed.
const IDLE_STEPS_MAX: usize = 256;

/// Returns `bytes` if it is an acceptable size for a disk.
pub(crate) fn check_size(bytes: u64) -> Result<u64> {
    match bytes {
        0 => Err(refused("is empty")),
        1..=DISK_BYTES_MAX => Ok(bytes),
        _ => Err(refused(format!(
            "is too large: it holds more than {} TiB",
            DISK_BYTES_MAX >> 40
        ))),
    }
}

/// The next part of a disk. Only the last step is empty or ends inside a chunk.
pub(crate) enum Step {
    /// At most one chunk.
    Data(Vec<u8>),
    /// The length of a range that did not have to be read.
    Zeroes(u64),
}

pub(crate) struct Disk {
    unpacker: Unpacker,
    /// `None` if the unpacked bytes are the disk.
    container: Option<Container>,
    queue: VecDeque<(u64, Vec<u8>)>,
    decoded_bytes: u64,
    has_ended: bool,
    /// The last decoded bytes, which may be a footer.
    tail: Vec<u8>,
}

impl Disk {
    pub(crate) fn new(unpacker: Unpacker, container: Option<Container>) -> Self {
        Self {
            unpacker,
            container,
            queue: VecDeque::new(),
            decoded_bytes: 0,
            has_ended: false,
            tail: Vec::new(),
        }
    }

    pub(crate) fn source(&mut self) -> &mut Source {
        self.unpacker.source()
    }

    pub(crate) fn tail(&self) -> &[u8] {
        &self.tail
    }

    /// The offset below which all data has been taken.
    pub(crate) fn position(&self) -> u64 {
        self.queue
            .front()
            .map_or(self.decoded_bytes, |(offset, _)| *offset)
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.has_ended && self.queue.is_empty()
    }

    /// Returns the bytes from `offset` to the end of its chunk, or none if the chunk has no data.
    /// The chunks before it stay in memory until they are taken.
    pub(crate) fn peek(&mut self, offset: u64) -> Result<&[u8]> {
        while !self.has_ended && self.decoded_bytes <= offset {
            self.advance()?;
        }
        let within = offset % CHUNK_BYTES;
        let chunk = self.queue.iter().find(|(start, _)| *start == offset - within);
        Ok(chunk.map_or(&[], |(_, data)| &data[within as usize..]))
    }

    pub(crate) fn take(&mut self, count: usize) -> Result<Vec<(u64, Vec<u8>)>> {
        for _ in 0..count.saturating_add(IDLE_STEPS_MAX) {
            if self.has_ended || self.queue.len() >= count {
                break;
            }
            self.advance()?;
        }
        Ok(self.queue.drain(..count.min(self.queue.len())).collect())
    }

    fn step(&mut self) -> Result<Step> {
        let Some(container) = &mut self.container else {
            return match self.unpacker.skip_hole() {
                0 => self.unpacker.read_chunk().map(Step::Data),
                skipped => Ok(Step::Zeroes(skipped)),
            };
        };
        let step = container.step(self.decoded_bytes)?;
        if matches!(step, Step::Data(_)) {
            // Hashing the file at the same pace avoids a long pause at the end.
            self.unpacker.source().advance(CHUNK_BYTES)?;
        }
        Ok(step)
    }

    fn advance(&mut self) -> Result<()> {
        let length = match self.step()? {
            Step::Zeroes(length) => {
                self.tail = vec![0; SIGNATURE_BYTES];
                length
            }
            Step::Data(mut data) => {
                let length = data.len();
                self.tail
                    .extend_from_slice(&data[length.saturating_sub(SIGNATURE_BYTES)..]);
                self.tail.drain(..self.tail.len().saturating_sub(SIGNATURE_BYTES));
                if !is_zero(&data) {
                    data.resize(CHUNK_BYTES as usize, 0);
                    self.queue.push_back((self.decoded_bytes, data));
                }
                length as u64
            }
        };
        self.decoded_bytes = check_size(self.decoded_bytes + length)?;
        self.has_ended = length == 0 || !length.is_multiple_of(CHUNK_BYTES);
        Ok(())
    }
}
