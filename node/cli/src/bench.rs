//! `weft bench volume`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use clap::Args;
use serde_json::json;
use weft_bench::{VolumeBench, VolumeRow};
use weft_client::parse;

use super::{Result, Session, output};

/// `weft bench …`
#[derive(Clone, Debug, Args)]
pub struct BenchArgs {
    /// The stage to measure. Default: all but the stages that run only by name.
    #[arg(ignore_case = true)]
    pub stage: Option<BenchStage>,
    /// For `volume`: its name.
    #[arg(required_if_eq("stage", "volume"))]
    pub(crate) volume: Option<String>,
    /// For `volume`: also run the loads that write. These loads destroy the volume's contents.
    #[arg(long, requires = "volume")]
    pub(crate) overwrite: bool,
    /// Measure for a shorter time: about a minute for all stages, with wider confidence intervals.
    #[arg(long)]
    pub quick: bool,
    /// Compare with another `weft` binary instead of the baselines, in interleaved runs. Of the stages, only `agents`, `steady` and `background` can.
    #[arg(long, value_name = "BINARY")]
    pub against: Option<PathBuf>,
}

impl BenchArgs {
    /// Returns what is wrong with the arguments together, if anything is.
    pub(crate) fn conflict(&self) -> Option<&'static str> {
        let compares = |stage| {
            matches!(
                stage,
                BenchStage::Agents | BenchStage::Steady | BenchStage::Background
            )
        };
        if self.against.is_some() && !self.stage.is_none_or(compares) {
            return Some(
                "--against cannot be used with a stage other than `agents`, `steady` or `background`",
            );
        }
        (self.volume.is_some() && self.stage != Some(BenchStage::Volume))
            .then_some("only `weft bench volume` takes the name of a volume")
    }
}

/// `weft bench-map …`
#[derive(Clone, Copy, Debug, Args)]
pub struct BenchMapArgs {
    /// Number of blocks to map.
    pub blocks: u64,
    /// Size of the page-map cache in MiB.
    pub cache_mib: usize,
    /// Number of blocks changed between checkpoints.
    pub checkpoint_blocks: u64,
}

/// A stage of the data path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum BenchStage {
    /// Six whole agents with a large volume, fresh and with 75 % of the raw space in use.
    Agents,
    /// Two data threads with a volume each, and with one volume, beside one thread.
    Threads,
    /// The metadata of 1,000 servers and 10 million bands, beside a tenth of that. This stage takes 8 GiB and five minutes, and runs only by name.
    Scale,
    /// A volume of a running cluster, from this machine. This stage only reads, unless --overwrite is given.
    Volume,
    /// An NVMe/TCP target with a memory drive.
    Target,
    /// A vfio-user controller with a memory drive, and 128 idle controllers.
    VfioUser,
    /// A drive file through io_uring.
    Drive,
    /// The volume engine over six memory devices.
    Engine,
    /// The erasure codec.
    Erasure,
    /// Six targets, a volume owner and a host.
    Cluster,
    /// Write amplification in pools that are 70, 80 and 85 % full.
    Space,
    /// Memory use of a page map.
    Memory,
    /// An agent with 100 volumes and idle hosts.
    Idle,
    /// Whole agents of a secure cluster over TCP, TLS and QUIC.
    Fabric,
    /// The volume engine with 100 snapshots, with encryption, and with compression.
    Services,
    /// A guest through `weft adapter`, beside a guest through the agent.
    Adapter,
    /// Six whole agents with aged volumes, at 75 % of the stated capacity: the figures that count. Takes up to 20 minutes, and runs only by name.
    Steady,
    /// The last part of `steady` by itself: hosts beside compaction, scrub, an export and a rebuild, and a nightly scan. This stage runs only by name.
    Background,
    /// A volume with a fast tier before QLC or HDDs, on model drives in simulated time. This stage runs only by name.
    Tiers,
    /// Calls on one volume among 2,000, by command, REST and CSI. This stage runs only by name.
    Calls,
}

impl Session {
    pub(super) async fn bench_volume(&self, args: BenchArgs) -> Result<()> {
        let name = &args.volume.unwrap_or_default();
        let info = self.client.volume(name).await?.info;
        check_unused(name, args.overwrite, info.allowed_hosts.len())?;
        // Nobody can guess it, should this process be killed before it has detached the host.
        let plain = parse::nqn("nqn.2026-11.io.weft:bench").map_err(anyhow::Error::msg)?;
        let mut host = plain
            .with_key(&rand::random::<[u8; 32]>(), "")
            .map_err(anyhow::Error::from)?;
        if !self
            .client
            .map_without_volumes()
            .await?
            .supports(weft_state::Feature::HostProofs)
        {
            host = parse::nqn(&format!("{plain}:{:032x}", rand::random::<u128>()))
                .map_err(anyhow::Error::msg)?;
        }
        let mut signals = weft_common::signals::Signals::listen()?;
        // Without --overwrite it only reads.
        let spec = weft_client::HostSpec {
            shared: Some(!args.overwrite),
            ..(&host).into()
        };
        let attached = self.client.attach_host(name, spec).await?;
        let bench = VolumeBench {
            keys: weft_common::secrets::chap_keys(&attached.revealed),
            subnqn: attached.subnqn,
            host: host.clone(),
            addresses: attached.addresses,
            overwrites: args.overwrite,
            duration: Duration::from_secs(if args.quick { 1 } else { 10 }),
        };
        let mut rows = Vec::new();
        let finished = |row| {
            if !self.output.json {
                let header = format!(
                    "{:<32}{:>9}{:>9}{:>9}{:>9}{:>10}\n",
                    "", "IOPS", "MB/s", "p50 µs", "p99 µs", "p99.9 µs"
                );
                output::print_all(&format!(
                    "{}{}",
                    if rows.is_empty() { &header } else { "" },
                    line(&row)
                ));
            }
            rows.push(row);
        };
        let result = tokio::select! {
            result = bench.run(finished) => result,
            signal = signals.next() => Err(anyhow!("interrupted by {signal}")),
        };
        let detached = self.client.detach_host(name, host.public().as_str()).await;
        result?;
        detached?;
        let report = json!({ "volume": name, "size_bytes": info.size_bytes, "logical_bytes": info.logical_bytes, "rows": rows });
        self.output.one(&report, |_| {
            "blocks that were never written are read without asking a drive\n".to_owned()
        });
        Ok(())
    }
}

fn check_unused(name: &str, overwrites: bool, hosts: usize) -> anyhow::Result<()> {
    ensure!(
        !overwrites || hosts == 0,
        "--overwrite destroys the contents of volume {name}, which is attached; detach it, or create a volume for the test"
    );
    Ok(())
}

fn line(row: &VolumeRow) -> String {
    let [p50, p99, p999] = [row.p50_us, row.p99_us, row.p999_us].map(Option::unwrap_or_default);
    format!(
        "{:<32}{:>9.0}{:>9.1}{p50:>9.0}{p99:>9.0}{p999:>10.0}\n",
        row.workload,
        row.iops,
        row.bytes_per_second / 1e6
    )
}
