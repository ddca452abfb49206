//! Reads and writes disk images. Every call blocks.
//!
//! An image has up to two layers around its disk: a packing (gzip, xz or zstd) and a container (qcow2 or VMDK).
//! [`Reader`] decodes both, and treats the image as untrusted. [`Writer`] writes raw images.

mod checksum;
mod container;
mod detect;
mod disk;
mod doubts;
mod error;
mod fields;
mod format;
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
#[doc(hidden)]
pub use reader::Opening;
pub use reader::{Options, Reader, Summary};
pub use source::Input;
pub use writer::Writer;

/// The length and alignment of the chunks that a [`Reader`] returns.
pub const CHUNK_BYTES: u64 = 1 << 20;

const SECTOR_BYTES: u64 = 512;
