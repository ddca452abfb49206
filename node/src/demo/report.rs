//! What the demo found, for people and for programs.

use std::collections::BTreeMap;

use serde::Serialize;
use weft_state::redundancy::VolumeHealth;

/// One single-line JSON object with `--json`; also on failure, with `error`.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Report {
    /// Why the demo failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    pub(crate) input: String,
    pub(crate) input_bytes: u64,
    pub(crate) sha256_written: String,
    pub(crate) sha256_read: String,
    pub(crate) sha256_clone: String,
    /// Time of the command that took the snapshot, and of the one that cloned it.
    pub(crate) snapshot_ms: f64,
    pub(crate) clone_ms: f64,
    /// Nodes after one was added, and before any was lost for good.
    pub(crate) nodes: usize,
    /// Names of the nodes whose agent got SIGKILL while commands were outstanding.
    pub(crate) killed: Vec<String>,
    /// Commands outstanding at each of those kills.
    pub(crate) outstanding_at_kill: Vec<u32>,
    pub(crate) io_errors: u64,
    pub(crate) host_retries: u64,
    /// From SIGKILL of the owner to the completion of a write and a read issued after it.
    pub(crate) failover_ms: f64,
    /// Longest gap of a 1 ms probe over the move.
    pub(crate) move_pause_ms: f64,
    /// Payload written because of the move.
    pub(crate) move_bytes_copied: u64,
    /// Payload that compaction relocated during the move.
    pub(crate) move_bytes_compacted: u64,
    /// Payload that the host wrote during the move.
    pub(crate) move_bytes_host: u64,
    /// Parity, headers, page map and roots written during the move.
    pub(crate) move_bytes_metadata: u64,
    /// Everything the volume's engines wrote to drives during the move: the sum of the four above.
    pub(crate) move_bytes_drive: u64,
    pub(crate) bytes_per_user_byte: f64,
    /// Data shards of a stripe → stripes.
    pub(crate) stripe_width: BTreeMap<String, u64>,
    /// Payload blocks of a shard → stripes.
    pub(crate) stripe_depth: BTreeMap<String, u64>,
    pub(crate) capacity_before_bytes: u64,
    pub(crate) capacity_after_bytes: u64,
    /// Distinct series over all agents.
    pub(crate) metrics_series: usize,
    pub(crate) seconds: f64,
    /// False for a build with the tests' profile, whose times say little about a release.
    pub(crate) optimised: bool,
    pub(crate) loss: Loss,
    /// The counts of the tiered volume.
    pub(crate) tiers: Option<weft_client::PoolTiers>,
}

/// The steps in which nodes are lost for good.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Loss {
    /// Names of the nodes. The first was rebuilt before the others were lost.
    pub(crate) lost: Vec<String>,
    /// Size of the chunks that the first node held, as far as they were rebuilt.
    pub(crate) rebuilt_bytes: u64,
    /// From `weft node out` until the rebuild ended.
    pub(crate) rebuild_seconds: f64,
    /// The volume's health between the steps.
    pub(crate) health: Vec<HealthAt>,
    /// Checksum of the data that was read after the last loss.
    pub(crate) sha256_read: String,
    /// The steps that were left out, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) skipped: Option<String>,
}

/// The volume's health at one step.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct HealthAt {
    pub(crate) when: &'static str,
    pub(crate) health: VolumeHealth,
    pub(crate) failures_to_spare: u8,
}

impl std::fmt::Display for HealthAt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}, failures to spare: {}",
            self.health, self.failures_to_spare
        )
    }
}

impl Report {
    /// The summary for people.
    pub(crate) fn summary(&self) -> String {
        let mib = |bytes: u64| format!("{:.1} MiB", bytes as f64 / (1 << 20) as f64);
        let histogram = |values: &BTreeMap<String, u64>| {
            let mut pairs: Vec<(u64, u64)> = values
                .iter()
                .filter_map(|(key, count)| Some((key.parse().ok()?, *count)))
                .collect();
            pairs.sort_unstable();
            pairs
                .iter()
                .map(|(key, count)| format!("{key}:{count}"))
                .collect::<Vec<_>>()
                .join(" ")
        };
        let mut text = String::new();
        let mut line = |name: &str, value: String| text.push_str(&format!("  {name:<22} {value}\n"));
        line("input", format!("{} ({})", self.input, mib(self.input_bytes)));
        line("SHA-256 written", self.sha256_written.clone());
        line("SHA-256 read back", self.sha256_read.clone());
        line("SHA-256 of the clone", self.sha256_clone.clone());
        line("SHA-256 after losses", self.loss.sha256_read.clone());
        line("nodes", self.nodes.to_string());
        line(
            "killed under I/O",
            format!(
                "{} ({:?} commands outstanding)",
                self.killed.join(", "),
                self.outstanding_at_kill
            ),
        );
        line("host I/O errors", self.io_errors.to_string());
        line("host path retries", self.host_retries.to_string());
        line("failover", format!("{:.0} ms", self.failover_ms));
        line("move: longest pause", format!("{:.1} ms", self.move_pause_ms));
        line(
            "move: bytes copied",
            format!(
                "{} (drives {} = host {} + metadata {} + compaction {} + copied)",
                self.move_bytes_copied,
                mib(self.move_bytes_drive),
                mib(self.move_bytes_host),
                mib(self.move_bytes_metadata),
                mib(self.move_bytes_compacted)
            ),
        );
        line(
            "snapshot, clone",
            format!("{:.0} ms, {:.0} ms", self.snapshot_ms, self.clone_ms),
        );
        line(
            "drive bytes/user byte",
            format!("{:.2}", self.bytes_per_user_byte),
        );
        line("stripe width w", histogram(&self.stripe_width));
        line("stripe depth d", histogram(&self.stripe_depth));
        line(
            "usable capacity",
            format!(
                "{} → {}",
                mib(self.capacity_before_bytes),
                mib(self.capacity_after_bytes)
            ),
        );
        if let Some(tiers) = &self.tiers {
            let host = mib(tiers.host_written_bytes);
            let bypassed = mib(tiers.bypassed_bytes);
            line(
                "tiered volume: host",
                format!("{host}, of which {bypassed} went past the fast tier"),
            );
            let fast = mib(tiers.fast_written_bytes);
            let capacity = mib(tiers.capacity_written_bytes);
            line(
                "tiered volume: drives",
                format!("{fast} to SCM at 1+2, {capacity} to QLC at 4+2"),
            );
        }
        line("lost for good", self.loss.lost.join(", "));
        line(
            "rebuild",
            format!(
                "{} in {:.1} s",
                mib(self.loss.rebuilt_bytes),
                self.loss.rebuild_seconds
            ),
        );
        let health = self.loss.health.iter().map(|at| at.health.label());
        line("volume health", health.collect::<Vec<_>>().join(" → "));
        if let Some(skipped) = &self.loss.skipped {
            line("skipped", skipped.clone());
        }
        line("metric series", self.metrics_series.to_string());
        line("time", format!("{:.1} s", self.seconds));
        if !self.optimised {
            text.push_str(
                "\n  These are the times of a test build. `cargo run --release -- demo` shows those of a release.\n",
            );
        }
        text
    }
}
