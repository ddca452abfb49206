//! The arguments of `weft node`.

use std::time::Duration;

use clap::Subcommand;

use super::DrainArgs;
use super::values::parse_duration;

/// `weft node …`
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List nodes.
    List,
    /// Show a node and the live state of its agent.
    Show {
        /// Node name.
        node: String,
    },
    /// Check whether nodes can be stopped now. Exits with 0 if every volume stays readable and writable and the Raft
    /// group keeps its majority without them, and otherwise with 1 and the reasons.
    OkToStop {
        /// Names of the nodes that would be stopped together.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Hold rebuilds back while a node is down for planned work.
    #[command(subcommand)]
    Maintenance(MaintenanceCommand),
    /// Stop waiting for a node that is down: the data of its drives is rebuilt on other drives now.
    Out {
        /// Node name.
        node: String,
    },
    /// Use a node and its drives again after `out` or `drain`.
    In {
        /// Node name.
        node: String,
    },
    /// Move all data and volumes off a node, without lowering redundancy, so that it can be removed.
    Drain {
        /// Node name.
        node: String,
        #[command(flatten)]
        args: DrainArgs,
    },
    /// Remove a node and its drives. Drain it first, or mark it out if it is lost.
    Remove {
        /// Node name.
        node: String,
    },
}

/// `weft node maintenance …`
#[derive(Debug, Subcommand)]
pub(crate) enum MaintenanceCommand {
    /// Start or extend a node's maintenance. Until it ends, the node's absence starts no rebuild.
    Start {
        /// Node name.
        node: String,
        /// Time after which the maintenance ends by itself, such as 30m or 4h; at most 7d.
        #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
        duration: Duration,
    },
    /// End a node's maintenance.
    Stop {
        /// Node name.
        node: String,
    },
}
