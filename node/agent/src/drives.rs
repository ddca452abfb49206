//! The drives that an agent uses: its own, those of other nodes, and external NVMe/TCP namespaces.
//!
//! - [`opening`]: opens the local drives at startup, wherever [`finder`] finds them; [`provisioning`]: adds drives to the cluster;
//! - [`in_use`]: refuses to overwrite a drive that has another user; [`absent`]: or whose data a recovery lacked;
//! - [`set`]: the data plane's drives, of which [`lifecycle`] has the local ones and [`remote`] the others;
//! - [`records`]: their entries in the metadata; [`local_fence`]: fences dead incarnations on local drives;
//! - [`claims`]: tells a drive that was moved here from a copy;
//! - [`upkeep`], [`keeper`]: the periodic work on local and external drives; [`growth`]: takes new space into use;
//! - [`smart`] and [`daily_writes`]: the health data and the wear of local drives;
//! - [`left_out`]: why a device is not used;
//! - [`local`]: an open drive of this server and its label;
//! - [`persisted_drives`]: the local drives that were added with `weft drive add`;
//! - [`locations`]: the path at which each local drive was last in service;
//! - [`erasing`]: zeroes a removed drive; [`check`]: tests one that is in no cluster;
//! - [`remote_transport`]: access to a drive over NVMe/TCP;
//! - [`in_doubt`]: notices writes of unknown outcome to an external drive;
//! - [`external`]: the fencing test that an external namespace must pass; [`external_fence`]: fences on it.

mod absent;
mod catalog;
pub mod check;
mod claims;
pub(crate) mod daily_writes;
pub(super) mod erasing;
mod external;
mod external_fence;
pub(crate) mod finder;
mod growth;
mod in_doubt;
pub(crate) mod in_use;
mod keeper;
mod left_out;
mod lifecycle;
pub(super) mod local;
mod local_fence;
pub(crate) mod locations;
mod luns;
mod media;
mod opening;
pub(crate) mod persisted_drives;
mod provisioning;
pub(super) mod records;
pub(super) mod remote;
pub(super) mod remote_transport;
pub(super) mod set;
pub(super) mod smart;
pub(super) mod survey;
mod target_names;
#[cfg(test)]
mod tests;
pub(crate) mod upkeep;
