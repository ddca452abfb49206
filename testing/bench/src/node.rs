//! What the benchmarks need from the `weft` binary. `weft-node` provides it, so they measure the agent's own code.

use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;

use weft_metadata::client::MetadataClient;
use weft_proto::nqn::Nqn;
use weft_state::{ClusterMap, Command};
use weft_volume::seams::Env;

/// The parts of `weft-node` that the benchmarks use.
pub struct Node {
    /// The commit that the binary was built from.
    pub commit: &'static str,
    /// The page-map cache of the `memory` stage, in MiB.
    pub cache_mib: u32,
    /// An agent's default limit on log written between two checkpoints of a volume, in MiB.
    pub log_budget_mib: u32,
    /// Writes to standard output.
    pub print: fn(&str),
    /// Installs the agent's metrics recorder in this process.
    pub install_recorder: fn(),
    /// Has the calling thread record its metrics as the agent's data thread of this index does.
    pub enter_data_thread: fn(usize),
    /// Creates the clock, timers and tasks that an agent gives its engines.
    pub env: fn() -> Rc<dyn Env>,
    /// Returns the CPUs that the calling thread may use, in ascending order.
    pub allowed_cpus: fn() -> Vec<usize>,
    /// Pins the calling thread, and the threads and processes that it starts, to one CPU.
    pub pin: fn(usize) -> anyhow::Result<()>,
    /// Prepares a cluster of agent processes, with no agent yet. Each agent runs `binary` and gets one drive file of
    /// `drive_bytes` under `directory`.
    pub new_agents: fn(binary: &Path, directory: &Path, drive_bytes: u64) -> anyhow::Result<Box<dyn Agents>>,
    /// Builds the metadata command that creates a volume of 4 KiB blocks in the default pool, for one host.
    pub new_volume: fn(map: &ClusterMap, name: &str, bytes: u64, host: Nqn) -> anyhow::Result<Command>,
}

/// Agents that run as processes on this machine until this value is dropped. Indexes count in the order of starting.
pub trait Agents {
    /// Starts one more agent, which inherits the CPU affinity of the calling thread.
    fn add(&mut self) -> anyhow::Result<()>;
    /// Makes the cluster a secure one, whose agents use the transport of this name. Call it before [`Self::add`].
    fn set_transport(&mut self, transport: &str) -> anyhow::Result<()> {
        anyhow::bail!("these agents cannot use the transport {transport}")
    }
    /// Limits the page-map cache of each volume. Call it before [`Self::add`].
    fn set_cache_limit(&mut self, mib: u32) -> anyhow::Result<()> {
        anyhow::bail!("these agents cannot limit their caches to {mib} MiB")
    }
    /// Has the agents serve the REST API, with a repository for backups. Call it before [`Self::add`].
    fn enable_api(&mut self, _repository: &str, _directory: &Path) {}
    /// Returns the address of the first agent's REST API.
    fn api_address(&self) -> Option<SocketAddr> {
        None
    }
    /// Runs `weft --json` with `arguments` on the cluster, and returns what it prints.
    fn run_command(&self, arguments: &[&str]) -> anyhow::Result<serde_json::Value> {
        anyhow::bail!("these agents cannot run `weft {}`", arguments.join(" "))
    }
    /// Returns the sum of a metric's series at one agent.
    fn metric(&self, _index: usize, _name: &str) -> Option<f64> {
        None
    }
    /// Returns a client of the cluster's metadata service, with the credential that it needs.
    fn metadata_client(&self) -> MetadataClient {
        MetadataClient::new(self.control_addresses())
    }
    /// Forms a cluster of all started agents, with `voters` Raft voters.
    fn form(&self, voters: u32) -> anyhow::Result<()>;
    /// Returns the control address of every agent.
    fn control_addresses(&self) -> Vec<String>;
    /// Returns the node name of an agent.
    fn name(&self, index: usize) -> &str;
    /// Returns the NVMe/TCP address of an agent.
    fn nvme_address(&self, index: usize) -> SocketAddr;
    /// Returns the drive files of an agent.
    fn drive_files(&self, _index: usize) -> Vec<std::path::PathBuf> {
        Vec::new()
    }

    /// Returns the process ID of an agent, if it is running.
    fn process_id(&self, index: usize) -> Option<u32>;
    /// Adds to `error` that an agent has exited, if one has.
    fn explain(&mut self, error: anyhow::Error) -> anyhow::Error;
}
