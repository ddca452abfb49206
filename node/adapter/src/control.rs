//! The messages of the adapter's control socket.

pub use weft_client::adapter_protocol::{
    AttachmentStatus, PathStatus, Reply, Request, Status, receive, send,
};
pub(super) use weft_client::adapter_protocol::{encode, room};
