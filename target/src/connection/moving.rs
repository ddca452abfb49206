//! Moves a connection to another thread, once its Connect has said which subsystem it is for.
//!
//! The new thread parses all that was received again from the start. So nothing of a queue pair has to cross threads but
//! its transport.

use super::{rdma, tcp};

/// A connection on its way to another thread.
pub struct MovedConnection(pub(crate) Moved);

pub(crate) enum Moved {
    Tcp(tcp::Moved),
    Rdma(Box<rdma::Moved>),
}
