//! Connects `weft bench` and its hidden subcommands to the `weft-bench` crate.

use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;

use weft_agent::TokioEnv;
use weft_bench::{MapOptions, Node, Stage};
use weft_cli::{BenchArgs, BenchMapArgs, BenchStage};
use weft_client::VolumeSpec;
use weft_common::affinity;
use weft_common::metrics::Recorder;
use weft_state::Command;

use crate::config::{ApiConfig, EngineConfig, FabricConfig, RepositoryConfig};
use crate::local_cluster::{Agents, Options};

/// The cache of the `memory` stage. Agents have no limit for one volume unless they are given one.
const CAPPED_CACHE_MIB: u32 = 64;

/// Runs `weft bench` and returns its exit code.
pub(crate) fn run(args: &BenchArgs, json: bool) -> u8 {
    let options = weft_bench::Options {
        stage: args.stage.and_then(stage),
        quick: args.quick,
        against: args.against.clone(),
        json,
    };
    weft_bench::run(&node(), &options)
}

/// Runs `weft bench-peer` and returns its exit code.
pub(crate) async fn peer(drives: Vec<SocketAddr>) -> u8 {
    weft_bench::peer(&node(), drives).await
}

/// Runs `weft bench-map` and returns its exit code.
pub(crate) fn fill_map(args: BenchMapArgs) -> u8 {
    weft_bench::fill_map(MapOptions {
        blocks: args.blocks,
        cache_mib: args.cache_mib,
        checkpoint_blocks: args.checkpoint_blocks,
    })
}

fn stage(stage: BenchStage) -> Option<Stage> {
    Some(match stage {
        BenchStage::Volume => return None,
        BenchStage::Agents => Stage::Agents,
        BenchStage::Steady => Stage::Steady,
        BenchStage::Background => Stage::Background,
        BenchStage::Tiers => Stage::Tiers,
        BenchStage::Threads => Stage::Threads,
        BenchStage::Scale => Stage::Scale,
        BenchStage::Target => Stage::Target,
        BenchStage::VfioUser => Stage::VfioUser,
        BenchStage::Drive => Stage::Drive,
        BenchStage::Engine => Stage::Engine,
        BenchStage::Erasure => Stage::Erasure,
        BenchStage::Cluster => Stage::Cluster,
        BenchStage::Space => Stage::Space,
        BenchStage::Memory => Stage::Memory,
        BenchStage::Calls => Stage::Calls,
        BenchStage::Idle => Stage::Idle,
        BenchStage::Fabric => Stage::Fabric,
        BenchStage::Services => Stage::Services,
        BenchStage::Adapter => Stage::Adapter,
    })
}

fn node() -> Node {
    let engine = EngineConfig::default();
    Node {
        commit: env!("WEFT_COMMIT"),
        cache_mib: CAPPED_CACHE_MIB,
        log_budget_mib: engine.log_budget_mib,
        print: weft_cli::print_all,
        enter_data_thread: weft_common::metrics::enter_data_thread,
        install_recorder: || _ = Recorder::install(),
        env: || Rc::new(TokioEnv::new()),
        allowed_cpus: affinity::allowed,
        pin: affinity::pin,
        new_agents,
        new_volume: |map, name, bytes, host| {
            let mut new = VolumeSpec::new(name, bytes).resolve(map)?;
            new.allowed_hosts.insert(host);
            Ok(Command::CreateVolume(new))
        },
    }
}

fn new_agents(
    binary: &Path,
    directory: &Path,
    drive_bytes: u64,
) -> anyhow::Result<Box<dyn weft_bench::Agents>> {
    let options = Options {
        program: binary.to_owned(),
        keep: false,
        drives: 1,
        drive_bytes,
        engine: EngineConfig::default(),
        fabric: FabricConfig::default(),
        first_address: None,
        namespaces: Vec::new(),
    };
    Ok(Box::new(Agents::new(directory, options)?))
}

impl weft_bench::Agents for Agents {
    fn add(&mut self) -> anyhow::Result<()> {
        Agents::add(self).map(drop)
    }

    fn set_transport(&mut self, transport: &str) -> anyhow::Result<()> {
        Agents::set_transport(
            self,
            clap::ValueEnum::from_str(transport, false).map_err(anyhow::Error::msg)?,
        );
        self.set_secure(true);
        Ok(())
    }

    fn set_cache_limit(&mut self, mib: u32) -> anyhow::Result<()> {
        self.engine_mut().cache_mib = mib;
        Ok(())
    }

    fn enable_api(&mut self, repository: &str, directory: &Path) {
        self.set_api(ApiConfig {
            repositories: vec![RepositoryConfig {
                name: repository.to_owned(),
                location: directory.display().to_string(),
                key_file: None,
                no_encrypt: false,
                append_only: false,
            }],
            ..ApiConfig::default()
        });
    }

    fn api_address(&self) -> Option<SocketAddr> {
        self.list.first()?.config.api_listen
    }

    fn run_command(&self, arguments: &[&str]) -> anyhow::Result<serde_json::Value> {
        self.weft_json(arguments)
    }

    fn metric(&self, index: usize, name: &str) -> Option<f64> {
        Agents::metric(self, index, name, "")
    }

    fn metadata_client(&self) -> weft_metadata::client::MetadataClient {
        Agents::metadata_client(self)
    }

    fn form(&self, voters: u32) -> anyhow::Result<()> {
        Agents::form(self, voters)
    }

    fn control_addresses(&self) -> Vec<String> {
        Agents::control_addresses(self)
    }

    fn name(&self, index: usize) -> &str {
        &self.list[index].config.name
    }

    fn nvme_address(&self, index: usize) -> SocketAddr {
        self.list[index].config.nvme_listen
    }

    fn drive_files(&self, index: usize) -> Vec<std::path::PathBuf> {
        self.list[index]
            .config
            .drives
            .iter()
            .map(|drive| drive.path.clone())
            .collect()
    }

    fn process_id(&self, index: usize) -> Option<u32> {
        Agents::process_id(self, index)
    }

    fn explain(&mut self, error: anyhow::Error) -> anyhow::Error {
        Agents::explain(self, error)
    }
}
