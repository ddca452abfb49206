//! The arguments of `weft pool`.

use clap::Subcommand;
use weft_proto::band::Geometry;
use weft_proto::compression::Compression;
use weft_state::map::DomainLevel;

use super::services::CODECS;
use super::values::{one_of, parse_geometry, parse_period};

/// The values of `--domain`.
const DOMAINS: [(&str, DomainLevel); 3] = [
    ("drive", DomainLevel::Drive),
    ("node", DomainLevel::Node),
    ("rack", DomainLevel::Rack),
];

/// `weft pool …`
#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// List pools.
    List,
    /// Create a pool.
    Create {
        /// Pool name: up to 128 letters, digits, `-`, `_` and `.`.
        name: String,
        /// Default erasure code of its volumes: K data shards (1 to 16) and M parity shards (1 to 4).
        #[arg(long, value_name = "K+M", default_value = "4+2", value_parser = parse_geometry)]
        ec: Geometry,
        /// Failure domain level: each shard of a stripe is placed on a different drive, node or rack.
        #[arg(long, default_value = "node", value_parser = one_of(DOMAINS))]
        domain: DomainLevel,
        /// Succeed if the pool exists with these settings. This is also the default.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Show a pool.
    Show {
        /// Pool name.
        pool: String,
    },
    /// Change a pool's defaults for new volumes, or its trash. Its volumes keep their settings.
    #[command(group(clap::ArgGroup::new("change").args(["ec", "trash", "compression"]).required(true).multiple(true)))]
    Set {
        /// Pool name.
        pool: String,
        /// Default erasure code of new volumes: K data shards (1 to 16) and M parity shards (1 to 4).
        #[arg(long, value_name = "K+M", value_parser = parse_geometry)]
        ec: Option<Geometry>,
        /// For how long volumes that are deleted from now on can be brought back, such as 7d, or off.
        #[arg(long, value_name = "DURATION", value_parser = parse_period)]
        trash: Option<std::time::Duration>,
        /// Default compression of new volumes.
        #[arg(long, value_name = "CODEC", value_parser = one_of(CODECS))]
        compression: Option<Compression>,
    },
    /// Delete a pool that has no volumes.
    Delete {
        /// Pool name.
        pool: String,
    },
}
