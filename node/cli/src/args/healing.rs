//! The arguments of the commands that start or follow background work.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::values::parse_duration;

/// Whether and how long a command waits for the work that it starts.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct WaitArgs {
    /// Show progress until the work has finished. Ctrl-C ends only the wait.
    #[arg(long)]
    pub(crate) wait: bool,
    /// End the wait after this time, such as 30m, with exit code 4. The work continues.
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = parse_duration)]
    pub(crate) timeout: Option<Duration>,
}

/// `weft drive drain …` and `weft node drain …`
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    /// Cancel the drain.
    #[arg(long, conflicts_with_all = ["wait", "timeout"])]
    pub(crate) cancel: bool,
}

/// `weft rebuild …`
#[derive(Debug, Subcommand)]
pub(crate) enum RebuildCommand {
    /// Show what is left to move, and what the cluster waits for.
    Status,
    /// Show the progress, rate and time left until nothing is left to move. With --json, prints one object per line.
    Watch {
        /// End the watch after this time, such as 30m, with exit code 4. The work continues.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        timeout: Option<Duration>,
    },
}

/// `weft scrub …`
#[derive(Debug, Subcommand)]
pub(crate) enum ScrubCommand {
    /// Verify volumes now. With --wait, exits with 1 if damage is found that cannot be repaired.
    Start {
        /// Volume names. Default: all volumes.
        #[arg(value_name = "VOLUME")]
        volumes: Vec<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show when each volume was last verified, what was found, and the passes in progress.
    Status {
        /// Volume names. Default: all volumes.
        #[arg(value_name = "VOLUME")]
        volumes: Vec<String>,
    },
}
