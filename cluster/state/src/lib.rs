//! The state machine: what the servers of a cluster agree on. It is pure and deterministic, and has no clock.
//!
//! [`ClusterState`] changes by [`ClusterState::apply`] alone. Equal states that apply equal commands are equal
//! again, on every voter and at every replay: nothing here reads a clock, draws a random number or iterates over
//! anything unordered.
//!
//! The lower modules are the stored format, and import no rule:
//!
//! - [`level`], `replay`, [`constants`]: what keeps `apply` the same across releases;
//! - [`map`]: the records that every agent follows; [`layout`] and [`space`]: the bands and chunks, which only voters hold;
//! - [`command`]: what can happen, and the replies; `refusal`: why a command is refused;
//! - `state`: all of that together, with the journal and the sums that keep a command's work small.
//!
//! `apply` hands each command to the rules of its feature. A feature's module also exports its records and commands:
//!
//! - `nodes`, `drives`, `pools`, `volumes`, `ownership`, `bands`, `rebuild`, `upgrade`: the basic commands;
//! - [`model`]: a volume's kind, sources and protection; [`settings`]: the options that a user chooses for a volume;
//! - [`services`]: snapshots, clones, limits, replication and the trash;
//! - `presentation`, [`working_set`]: which nodes present a volume and which drives a node uses, in a large cluster;
//! - [`healing`], [`scrub`]: the state of self-healing; [`redundancy`]: how many failures a volume can still take;
//! - [`recovery`]: noticing that the state is older than the drives, and restoring it from them;
//! - [`security`]: who may call a secure cluster; [`hosts`], [`secrets`]: who may use a volume, and how they prove it;
//! - [`rule`]: which drives a band may use together; [`classes`]: which drives a pool takes; [`tiers`]: fast pools and moves;
//! - [`rooms`]: clusters of two rooms or two servers; [`shares`]: volumes that a server exports over NFS;
//! - [`admission`], [`reserve`], [`capacity`]: who gets a pool's space, and how much hosts can write;
//! - [`notifications`]: the findings that the history has, and the receivers that are told of them;
//! - [`events`]: the cluster's recent history; [`report`]: what agents tell the leader outside the log;
//! - [`delta`]: how agents follow the map without copying it; [`scope`]: the part of the map that a client asks for;
//! - [`invariants`]: what is true after every command, each as one function.
//!
//! `apply` decides no policy: it checks what `weft-leader` has proposed against what is true when it is committed. How
//! servers come to agree is the metadata service's job, and the simulator's.
//!
//! The reasons are in `docs/design/metadata.md`; what must always hold is in `docs/design/overview.md`.

pub mod adapters;
pub mod admission;
pub mod capacity;
pub mod classes;
pub mod command;
pub mod constants;
pub mod copy;
pub mod deallocation;
pub mod delta;
pub mod endpoints;
pub mod events;
pub mod fitness;
pub mod healing;
pub mod hosts;
pub mod invariants;
pub mod labels;
pub mod layout;
pub mod level;
pub mod map;
pub mod model;
pub mod names;
pub mod notifications;
pub mod recovery;
pub mod redundancy;
pub mod report;
pub mod reserve;
pub mod rooms;
pub mod rule;
pub mod salvage;
pub mod scan_sets;
pub mod scope;
pub mod scrub;
pub mod secrets;
pub mod security;
pub mod services;
pub mod settings;
pub mod shares;
pub mod shutdown;
pub mod space;
pub mod stops;
pub mod subsystems;
pub mod tiers;
pub mod time;
pub mod withdrawal;
pub mod working_set;

mod apply;
mod bands;
mod defaults;
mod drives;
mod hash;
mod nodes;
mod ownership;
mod pools;
mod presentation;
mod rebuild;
mod refusal;
mod replay;
mod state;
mod upgrade;
mod volumes;
mod witness;
mod zones;

use refusal::invalid;

pub use bands::BandPage;
pub use command::recovery::NextIds;
pub use command::{Command, Reply};
pub use level::{Feature, Level};
pub use map::ClusterMap;
pub use refusal::Refusal;
pub use scope::Scope;
pub use state::{ClusterState, Touched};

// The tests follow each feature through the rules, the leader and health, and use private items of this crate. A dependency
// on the two other crates would bring a second copy of this crate's types, so the tests compile their sources instead.
#[cfg(test)]
extern crate self as weft_leader;
#[cfg(test)]
extern crate self as weft_state;
#[cfg(test)]
#[allow(dead_code, unreachable_pub, unused_imports)]
#[path = "../../health/src/lib.rs"]
mod health;
#[cfg(test)]
#[allow(dead_code, unreachable_pub, unused_imports)]
#[path = "../../leader/src/lib.rs"]
mod leader;
#[cfg(test)]
use leader::propose;
#[cfg(test)]
mod tests;
