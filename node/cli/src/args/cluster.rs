//! The arguments of `weft cluster` and `weft events`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::values::{one_of, parse_budget, parse_duration, parse_period, parse_rate, parse_rate_limit};

/// The values of a switch.
const SWITCH: [(&str, bool); 2] = [("on", true), ("off", false)];

/// `weft cluster …`
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the cluster's settings.
    Show,
    /// Change one or more settings. If a value is invalid, nothing is changed.
    Set(SettingsArgs),
}

/// `weft events …`
#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Show only events about the volume, pool, node or drive of this name. It need not exist any more.
    pub(crate) name: Option<String>,
    /// Number of past events to show, 1 to 8000.
    #[arg(long, short = 'n', value_name = "COUNT", default_value_t = 50)]
    pub(crate) limit: usize,
    /// Keep printing new events until interrupted. With --json, prints one object per line.
    #[arg(long, short)]
    pub(crate) follow: bool,
}

/// `weft cluster set …`
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct SettingsArgs {
    /// Number of Raft voters in the metadata service.
    #[arg(long, value_parser = one_of([("1", 1_u32), ("3", 3), ("5", 5)]))]
    pub(crate) voters: Option<u32>,
    /// Time that a drive may be absent before its data is rebuilt elsewhere: 1s to 30d. Initially 10m.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) rebuild_delay: Option<Duration>,
    /// The rebuild delay for data with two or more parity shards that has no failure left to spare: 1s to 30d. Initially
    /// 30s.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) critical_rebuild_delay: Option<Duration>,
    /// Rate at which each node rebuilds however busy its hosts are: 1MiB/s to 1TiB/s. Initially 16MiB/s.
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    pub(crate) rebuild_min_rate: Option<u64>,
    /// Limit on the rate at which each node moves data: up to 1TiB/s, or off. Initially off.
    #[arg(long, value_name = "RATE", value_parser = parse_rate_limit)]
    pub(crate) rebuild_max_rate: Option<u64>,
    /// Time within which every volume is verified: up to 366d, or off. Initially 7d.
    #[arg(long, value_name = "DURATION", value_parser = parse_period)]
    pub(crate) scrub_period: Option<Duration>,
    /// Number of medium and checksum errors beyond which a drive is drained: up to 1000000, or off. Initially 50.
    #[arg(long, value_name = "COUNT", value_parser = parse_budget)]
    pub(crate) drive_error_budget: Option<u64>,
    /// Whether data moves from full drives to empty ones. Initially on.
    #[arg(long, value_name = "SWITCH", value_parser = one_of(SWITCH))]
    pub(crate) rebalance_data: Option<bool>,
    /// Whether volumes change their owner, to spread over the nodes and to follow their hosts. Initially on.
    #[arg(long, value_name = "SWITCH", value_parser = one_of(SWITCH))]
    pub(crate) rebalance_owners: Option<bool>,
}
