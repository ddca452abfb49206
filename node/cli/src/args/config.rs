//! The arguments of `weft config`.

use std::path::PathBuf;

use clap::Subcommand;

/// `weft config …`
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate an agent's configuration without starting it, and show its paths and addresses. Exits with 1 if it is
    /// invalid. What this machine lacks, such as a drive, is a warning.
    Check {
        /// The configuration file (TOML).
        file: PathBuf,
    },
}
