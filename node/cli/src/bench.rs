//! `weft bench volume`.

use std::time::Duration;

use anyhow::{anyhow, ensure};
use serde_json::json;
use weft_bench::{VolumeBench, VolumeRow};
use weft_client::parse;

use super::{Result, Session, output};
use crate::args::BenchArgs;

impl Session {
    pub(super) async fn bench_volume(&self, args: BenchArgs) -> Result<()> {
        let name = &args.volume.unwrap_or_default();
        let info = self.client.volume(name).await?.info;
        check_unused(name, args.overwrite, info.allowed_hosts.len())?;
        // Nobody can guess it, should this process be killed before it has detached the host.
        let host = format!("nqn.2026-11.io.weft:bench:{:032x}", rand::random::<u128>());
        let host = parse::nqn(&host).map_err(anyhow::Error::msg)?;
        let mut signals = weft_common::signals::Signals::listen()?;
        let attached = self.client.attach_host(name, &host).await?;
        let bench = VolumeBench {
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
        let detached = self.client.detach_host(name, &host).await;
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
