//! Opens the layers of an image, and judges whether its disk is complete.

use std::io::{self, Read as _};
use std::path::PathBuf;

use weft_message::message;

use crate::checksum::{Checksum, Hasher};
use crate::container::{Container, Header};
use crate::detect::Claim;
use crate::disk::{Disk, check_size};
use crate::doubts::Doubts;
use crate::error::{Error, Result, refused, truncated};
use crate::format::{Format, Layout};
use crate::partitions::Partitions;
use crate::signature::{SIGNATURE_BYTES, Signature};
use crate::source::{Input, Source};
use crate::unpack::Unpacker;
use crate::window::Window;
use crate::{SECTOR_BYTES, scratch};

/// How to read an image.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// The image's name or path. Only its extensions are used.
    pub file_name: Option<String>,
    /// The declared format, which takes precedence over the extensions.
    pub format: Option<Format>,
    /// Accepts an image that looks truncated or was not closed. Without `format`, it also takes the bytes as they are.
    pub force: bool,
    /// The expected checksum of the input. It is verified even with `no_checksum`.
    pub checksum: Option<Checksum>,
    /// Omits the SHA-256.
    pub no_checksum: bool,
    /// The directory for a copy of a packed or piped qcow2 or VMDK file. Without it, such an image is refused.
    pub scratch_directory: Option<PathBuf>,
}

/// The description of an image that was read completely.
#[derive(Debug)]
#[non_exhaustive]
pub struct Summary {
    /// The format that was decoded.
    pub format: Format,
    /// The exact size of the decoded disk.
    pub disk_bytes: u64,
    /// The length of the input.
    pub image_bytes: u64,
    /// The SHA-256 of the input in hexadecimal. `None` with [`Options::no_checksum`], and for a file with more than 8 GiB
    /// of holes unless [`Options::checksum`] is given.
    pub sha256: Option<String>,
    /// Texts that follow the image's name, like those of [`Error::Refused`].
    pub warnings: Vec<String>,
}

/// An image of which only the header has been read and checked.
pub struct Opening {
    unpacker: Unpacker,
    /// The input, if it is an uncompressed file.
    file: Option<Window>,
    /// `None` for a raw disk.
    header: Option<Header>,
    disk_bytes: Option<u64>,
    layout: Layout,
    claim: Claim,
    scratch_directory: Option<PathBuf>,
    doubts: Doubts,
    /// Whether the input's length, a checksum or a packing shows where the input has to end.
    is_delimited: bool,
}

impl Opening {
    /// Reads and checks the header.
    ///
    /// # Errors
    /// `Refused` if the image is empty, ambiguous or unsupported, or if its header is damaged or exceeds a limit.
    pub fn start(input: Input, options: Options) -> Result<Self> {
        let claim = Claim::new(&options);
        let has_checksum = options.checksum.is_some();
        let mut source = Source::new(input, Hasher::new(options.checksum, options.no_checksum))?;
        let mut head = Vec::new();
        (&mut source)
            .take(SIGNATURE_BYTES as u64)
            .read_to_end(&mut head)?;
        check_size(head.len() as u64)?;
        let packing = claim.packing(Signature::from_head(&head))?;
        let file = source.window().filter(|_| packing.is_none()).cloned();
        let unpacked_bytes = source.known_bytes().filter(|_| packing.is_none());

        let unpacker = Unpacker::new(head, source, packing)?;
        let signature = find_signature(unpacker.head(), file.as_ref())?;
        let layout = claim.layout(signature, packing)?;
        let mut doubts = Doubts::new(Format::new(layout, packing), options.force);
        let header = if layout == Layout::Raw {
            let noun = signature.map(Signature::noun);
            doubts
                .warnings
                .extend(noun.map(|noun| format!("looks like {noun}, but is taken as a raw disk")));
            None
        } else {
            Some(Header::parse(layout, unpacker.head(), &mut doubts)?)
        };
        Ok(Self {
            unpacker,
            file,
            disk_bytes: header.as_ref().map(Header::disk_bytes).or(unpacked_bytes),
            header,
            layout,
            claim,
            scratch_directory: options.scratch_directory,
            doubts,
            is_delimited: has_checksum || packing.is_some() || unpacked_bytes.is_some(),
        })
    }

    /// The size of the decoded disk, if it is known beforehand.
    pub fn disk_bytes(&self) -> Option<u64> {
        self.disk_bytes
    }

    /// Reads the container's tables and the partition table. A packed or piped container is copied completely first.
    ///
    /// # Errors
    /// `Refused` if the image is already known to be damaged or truncated.
    pub fn finish(mut self) -> Result<Reader> {
        let header = self.header.take();
        let container = header.map(|header| self.open_container(header)).transpose()?;
        let mut disk = Disk::new(self.unpacker, container);
        let mut reader = Reader {
            partitions: Partitions::read(&mut disk)?,
            disk,
            disk_bytes: self.disk_bytes,
            claim: self.claim,
            has_failed: false,
            doubts: self.doubts,
            is_delimited: self.is_delimited,
        };
        if let Some(bytes) = self.disk_bytes {
            reader.check_partitions(check_size(bytes)?)?;
        }
        Ok(reader)
    }

    fn open_container(&mut self, header: Header) -> Result<Container> {
        if let Some(file) = self.file.take() {
            return Container::open(header, file);
        }
        let Some(directory) = &self.scratch_directory else {
            return Err(refused(message!(
                "is {} in a stream, which needs scratch space; \
                 unpack it and make it raw with `qemu-img convert -O raw`, or use `weft volume import`",
                self.layout.noun()
            )));
        };
        let file = scratch::copy(&mut self.unpacker, directory, header.disk_bytes())?;
        self.unpacker.source().verify()?;
        Container::open(header, file)
    }
}

/// Reads the disk in an image from its start to its end. The data is valid only if [`Reader::finish`] succeeds.
pub struct Reader {
    disk: Disk,
    disk_bytes: Option<u64>,
    partitions: Partitions,
    claim: Claim,
    has_failed: bool,
    doubts: Doubts,
    is_delimited: bool,
}

impl Reader {
    /// Reads the headers and the partition table. A packed or piped container is copied completely first.
    ///
    /// # Errors
    /// `Refused` if the image is empty, ambiguous or unsupported, or is already known to be damaged or truncated.
    pub fn open(input: Input, options: Options) -> Result<Self> {
        Opening::start(input, options)?.finish()
    }

    /// The size of the decoded disk, if it is known beforehand.
    pub fn disk_bytes(&self) -> Option<u64> {
        self.disk_bytes
    }

    /// The logical block size, 512 or 4096, if the partition table shows it.
    pub fn block_bytes(&self) -> Option<u32> {
        self.partitions.block_bytes()
    }

    /// Whether [`Reader::finish`] notices an input that ends too early. A raw disk from a pipe may not show that.
    pub fn notices_truncation(&self) -> bool {
        self.is_delimited || self.disk_bytes.is_some() || self.partitions.states_length()
    }

    /// Returns up to `count` aligned full chunks that are not all zeroes, with ascending offsets, or `None` at the end.
    /// The list may be empty after a long run of zeroes, so that the caller can show progress.
    ///
    /// # Errors
    /// `Refused` if the image is damaged or truncated. After an error, every later call fails.
    #[expect(clippy::type_complexity, reason = "an alias would be one more public name")]
    pub fn next_chunks(&mut self, count: usize) -> Result<Option<Vec<(u64, Vec<u8>)>>> {
        if self.has_failed {
            return Err(Error::Io(io::Error::other("an earlier read of the image failed")));
        }
        if self.disk.is_exhausted() {
            return Ok(None);
        }
        let chunks = self.disk.take(count);
        self.has_failed = chunks.is_err();
        chunks.map(Some)
    }

    /// The offset in the disk up to which it has been read.
    pub fn position(&self) -> u64 {
        self.disk.position()
    }

    /// Verifies the image after [`Reader::next_chunks`] has returned `None`.
    ///
    /// # Errors
    /// `Refused` if the checksum differs, the disk is truncated or was modified, or a stream ends with the footer of another format.
    pub fn finish(mut self) -> Result<Summary> {
        if !self.disk.is_exhausted() {
            return Err(Error::Io(io::Error::other("the image was not read to its end")));
        }
        let source = self.disk.source();
        let sha256 = source.verify()?;
        let image_bytes = source.position();
        let format = self.doubts.format;
        let is_stream = source.window().is_none() || format.packing.is_some();
        if source.window().map_or(Ok(false), Window::was_modified)? {
            return Err(refused(
                "was modified while it was read; stop the program that writes it",
            ));
        }
        if is_stream && format.layout == Some(Layout::Raw) {
            self.check_stream_end()?;
        }
        if self.position() < SECTOR_BYTES {
            self.doubts
                .raise("is smaller than a sector, and may be the error page of a download")?;
        }
        let disk_bytes = self.position();
        if self.disk_bytes.is_none() {
            self.check_partitions(disk_bytes)?;
        }
        Ok(Summary {
            format,
            disk_bytes,
            image_bytes,
            sha256,
            warnings: self.doubts.warnings,
        })
    }

    fn check_stream_end(&mut self) -> Result<()> {
        if let Some(footer) = Signature::from_tail(self.disk.tail())
            && !self.claim.is_declared_raw()
        {
            return Err(self.claim.unexpected(footer, self.doubts.format.packing));
        }
        let bytes = self.position();
        if !self.is_delimited && !bytes.is_multiple_of(SECTOR_BYTES) {
            self.doubts
                .raise(truncated(format!("it ends inside a sector, after {bytes} bytes")))?;
        }
        Ok(())
    }

    fn check_partitions(&mut self, disk_bytes: u64) -> Result<()> {
        let shortfall = self.partitions.shortfall(disk_bytes);
        shortfall.map_or(Ok(()), |detail| self.doubts.raise(truncated(detail)))
    }
}

/// Looks at the first bytes of the unpacked image, and also at the last ones if it is a `file`.
fn find_signature(head: &[u8], file: Option<&Window>) -> Result<Option<Signature>> {
    match (Signature::from_head(head), file) {
        (None, Some(file)) => {
            let length = file.bytes().min(SIGNATURE_BYTES as u64);
            Ok(Signature::from_tail(&file.read(file.bytes() - length, length)?))
        }
        (signature, _) => Ok(signature),
    }
}
