//! Reads and writes disk images. Every call blocks.
//!
//! An image has up to two layers around its disk: a packing (gzip, xz or zstd) and a container (qcow2 or VMDK).
//! [`Reader`] decodes both, and treats the image as untrusted. [`Writer`] writes raw images, and [`diff`] has Ceph's
//! streams of changes.
//!
//! ```no_run
//! # fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use weft_image::{Input, Options, Reader};
//!
//! let input = Input::File(std::fs::File::open("disk.qcow2")?);
//! let mut reader = Reader::open(input, Options::default())?;
//! while let Some(chunks) = reader.next_chunks(16)? {
//!     for (offset, data) in chunks {
//!         println!("{} bytes of data at {offset}", data.len());
//!     }
//! }
//! // Only this call shows that the image was whole.
//! reader.finish()?;
//! # Ok(())
//! # }
//! ```

#![warn(clippy::missing_errors_doc, clippy::missing_panics_doc)]

mod checksum;
mod container;
mod detect;
pub mod diff;
mod disk;
mod doubts;
mod error;
mod fields;
mod format;
mod nbd;
mod partitions;
mod pending_file;
mod reader;
mod scratch;
mod signature;
mod source;
mod sparse;
mod unpack;
mod window;
mod writer;

pub use checksum::Checksum;
pub use error::Error;
pub use format::Format;
pub use reader::Opening;
pub use reader::{Options, Reader, Summary};
pub use source::Input;
pub use writer::Writer;

/// The length and alignment of the chunks that a [`Reader`] returns.
pub const CHUNK_BYTES: u64 = 1 << 20;

const SECTOR_BYTES: u64 = 512;
