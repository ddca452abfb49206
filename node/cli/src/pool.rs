//! `weft pool`.

use std::time::Duration;

use clap::Subcommand;
use serde_json::json;
use weft_client::{PoolChange, PoolSummary, format_count};
use weft_proto::band::Geometry;
use weft_proto::compression::Compression;
use weft_state::map::DomainLevel;
use weft_state::services::format_interval;

use super::values::{one_of, parse_geometry, parse_period};
use super::volume::CODECS;
use super::{Result, Session};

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
        trash: Option<Duration>,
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

impl Session {
    pub(super) async fn pool(&self, command: PoolCommand) -> Result<()> {
        match command {
            PoolCommand::List => self.output.rows(
                &["POOL", "ID", "EC", "DOMAIN", "VOLUMES"],
                &self.client.pools().await?,
                |PoolSummary { pool, volumes, .. }| {
                    vec![
                        pool.name.clone(),
                        pool.id.to_string(),
                        pool.geometry.to_string(),
                        pool.domain.to_string(),
                        volumes.to_string(),
                    ]
                },
            ),
            PoolCommand::Create {
                name,
                ec,
                domain,
                if_not_exists: _,
            } => {
                let created = self.client.create_pool(&name, ec, domain).await?;
                self.output.one(&created, |created| match created.existed {
                    true => format!("pool {name} already exists with these settings\n"),
                    false => format!("pool {name} created\n"),
                });
            }
            PoolCommand::Set {
                pool,
                ec,
                trash,
                compression,
            } => self.set_pool(&pool, ec, trash, compression).await?,
            PoolCommand::Delete { pool } => {
                self.output
                    .one(&self.client.delete_pool(&pool).await?, |_| match pool.as_str() {
                        "default" => {
                            "pool default deleted; `weft volume create` now needs --pool\n".to_owned()
                        }
                        _ => format!("pool {pool} deleted\n"),
                    });
            }
            PoolCommand::Show { pool } => {
                self.output
                    .one(&self.client.pool(&pool).await?, |PoolSummary { pool, .. }| {
                        let trash = match pool.trash_seconds {
                            0 => String::new(),
                            seconds => format!(" trash {}", format_interval(seconds)),
                        };
                        let compression = match pool.compression {
                            Compression::Off => String::new(),
                            codec => format!(" compression {codec}"),
                        };
                        format!(
                            "{} {} domain {}{trash}{compression}\n",
                            pool.name, pool.geometry, pool.domain
                        )
                    });
            }
        }
        Ok(())
    }

    async fn set_pool(
        &self,
        pool: &str,
        ec: Option<Geometry>,
        trash: Option<Duration>,
        compression: Option<Compression>,
    ) -> Result<()> {
        let mut change = PoolChange::default();
        change.geometry = ec;
        change.trash_period = trash;
        change.compression = compression;
        let changed = self.client.change_pool(pool, &change).await?;
        let mut result = json!({ "pool": pool });
        let mut text = String::new();
        if let Some(ec) = ec {
            text += &format!("new volumes of pool {pool} get {ec}\n");
            if changed.volumes_unchanged > 0 {
                text += &format!(
                    "not changed: {} with another erasure code; use `weft volume set NAME --ec {ec}`\n",
                    format_count(changed.volumes_unchanged, "volume")
                );
            }
            text.extend(
                changed
                    .too_few_domains
                    .iter()
                    .map(|why| format!("warning: {why}\n")),
            );
            result = json!(changed);
        }
        if let Some(period) = trash {
            text += &match period.as_secs() {
                0 => format!("pool {pool} frees deleted volumes at once\n"),
                seconds => format!(
                    "pool {pool} keeps deleted volumes for {}\n",
                    format_interval(seconds)
                ),
            };
            result["trash_seconds"] = json!(period.as_secs());
        }
        if let Some(compression) = compression {
            text += &format!("new volumes of pool {pool} get compression {compression}\n");
            result["compression"] = json!(compression);
        }
        self.output.one(&result, |_| text.clone());
        Ok(())
    }
}
