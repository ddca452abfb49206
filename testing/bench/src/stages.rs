//! One module for each stage of `weft bench`, and one for `--against`.

mod adapter;
pub(crate) mod against;
pub(crate) mod agents;
mod calls;
mod cluster;
mod drive;
mod engine;
mod erasure;
mod fabric;
mod idle;
mod memory;
mod one_volume;
mod scale;
mod services;
mod space;
pub(crate) mod steady;
mod stored_bytes;
mod target;
mod threads;
mod tiers;
mod vfio_user;

use crate::Node;
use crate::runner::{Output, Plan};

/// A part of Weft that can be measured by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// An NVMe/TCP target with a memory drive.
    Target,
    /// An emulated controller with a memory drive, and 128 idle controllers.
    VfioUser,
    /// A drive file, through io_uring.
    Drive,
    /// The volume engine on six memory drives.
    Engine,
    /// The erasure codec.
    Erasure,
    /// Six targets, the owner of a volume and a host, as separate processes.
    Cluster,
    /// Write amplification in pools that are 70, 80 and 85 % full.
    Space,
    /// Memory use of a page map.
    Memory,
    /// An agent with a hundred volumes and a hundred idle hosts.
    Idle,
    /// Secure clusters of whole agents over TCP, TLS and QUIC.
    Fabric,
    /// The volume engine with snapshots, and with encryption.
    Services,
    /// A guest through `weft adapter`, beside one through the agent.
    Adapter,
    /// Six whole agents with a large volume, fresh and in a pool that is 75 % full.
    Agents,
    /// Two data threads with a volume each, and with one volume, beside one thread.
    Threads,
    /// The metadata of a large cluster. It runs only by name.
    Scale,
    /// Six whole agents with aged volumes, at 75 % of the stated capacity. It runs only by name.
    Steady,
    /// The part of `Steady` that measures hosts beside background work. It runs only by name.
    Background,
    /// A volume with a fast tier, on model drives. It runs only by name.
    Tiers,
    /// Calls on one volume among many, by command, REST and CSI. It runs only by name.
    Calls,
}

impl Stage {
    /// All stages, in the order in which they run.
    pub(crate) const ALL: [Self; 14] = [
        Self::Target,
        Self::VfioUser,
        Self::Drive,
        Self::Engine,
        Self::Threads,
        Self::Services,
        Self::Erasure,
        Self::Cluster,
        Self::Agents,
        Self::Fabric,
        Self::Adapter,
        Self::Space,
        Self::Memory,
        Self::Idle,
    ];

    pub(crate) fn run(self, node: &Node, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
        match self {
            Self::Target => target::run(plan, output),
            Self::VfioUser => vfio_user::run(plan, output),
            Self::Drive => drive::run(plan, output),
            Self::Engine => engine::run(node, plan, output),
            Self::Erasure => erasure::run(plan, output),
            Self::Cluster => cluster::run(node, plan, output),
            Self::Space => space::run(node, plan, output),
            Self::Memory => memory::run(node, plan, output),
            Self::Fabric => fabric::run(node, plan, output),
            Self::Services => services::run(node, plan, output),
            Self::Adapter => adapter::run(node, plan, output),
            Self::Agents => agents::run(node, None, plan, output),
            Self::Threads => threads::run(node, plan, output),
            Self::Scale => scale::run(plan, output),
            Self::Steady => steady::run(node, None, plan, output),
            Self::Background => steady::background::run(node, None, plan, output),
            Self::Tiers => tiers::run(plan, output),
            Self::Calls => calls::run(node, plan, output),
            Self::Idle => idle::run(node, plan, output),
        }
    }
}
