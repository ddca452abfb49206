//! Memory of one thread that is used again, so that a command takes nothing from the allocator.
//!
//! | for | here | in place of |
//! |---|---|---|
//! | a payload that several hold | [`Bytes`] | `bytes::Bytes` |
//! | a payload that is being received or gathered | [`BytesMut`] | `bytes::BytesMut` |
//! | a payload for direct I/O | [`AlignedBuf`] | `Box<[u8]>` |
//! | what both ends of a command hold | [`Shared`] | `Rc` |
//! | the parts of a command or a stripe | [`List`] | `Vec` |
//! | a command that waits | [`PooledFuture`] | `LocalBoxFuture` |
//!
//! They are for what comes and goes with each command. Anything else takes the usual types. Reasons and alternatives:
//! `docs/design/data-thread.md`, "Buffers".
//!
//! Architecture invariant: no lock and no atomic instruction. What is counted cannot leave its thread:
//!
//! ```compile_fail,E0277
//! let bytes = weft_buffer::Bytes::from(vec![1]);
//! std::thread::spawn(move || drop(bytes));
//! ```

mod aligned;
mod bytes;
mod bytes_mut;
mod future;
mod list;
mod pool;
mod shared;

pub use aligned::{AlignedBuf, BUFFER_ALIGN};
pub use bytes::Bytes;
pub use bytes_mut::BytesMut;
pub use future::PooledFuture;
pub use list::List;
pub use pool::Pool;
pub use shared::Shared;
