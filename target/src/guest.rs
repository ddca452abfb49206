//! What vfio-user and vhost-user have in common: a monitor's socket, its guest's memory, and eventfds.

pub(crate) mod eventfd;
pub(crate) mod files;
pub(crate) mod memory;
pub(crate) mod replies;
pub(crate) mod socket;
