//! `weft pool`.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use weft_client::{FastPoolSpec, PoolChange, PoolSpec, PoolSummary, Stretch, format_bytes, format_count};
use weft_proto::band::{Geometry, PARITY_SHARDS_MAX};
use weft_proto::compression::Compression;
use weft_state::admission::RebuildRoom;
use weft_state::classes::format_classes;
use weft_state::map::{DomainLevel, DriveClass};
use weft_state::services::format_interval;

use super::drive::CLASSES;
use super::options::{ConsentArgs, warn};
use super::output::table;
use super::output::{days, or_dash, signed_bytes};
use super::values::{one_of, parse_geometry, parse_period, parse_size_limit};
use super::volume::CODECS;
use super::{Result, Session};

/// The values of `--domain`.
const DOMAINS: [(&str, DomainLevel); 3] = [
    ("drive", DomainLevel::Drive),
    ("node", DomainLevel::Node),
    ("rack", DomainLevel::Rack),
];

fn shards() -> clap::builder::RangedI64ValueParser<u8> {
    clap::value_parser!(u8).range(1..=i64::from(PARITY_SHARDS_MAX))
}

/// The options that choose a pool's drive classes and fast pool.
#[derive(Debug, Args)]
pub(crate) struct TierArgs {
    /// Class of the pool's drives. Repeat the option, or separate several classes with commas. Without this option, a new
    /// pool takes all classes but zoned; a pool in use does not take a drive that is slower than all its drives.
    #[arg(long, value_delimiter = ',', value_parser = one_of(CLASSES))]
    class: Vec<DriveClass>,
    /// A pool of faster drives that takes the small writes and the page maps of this pool's volumes.
    #[arg(long, value_name = "POOL")]
    fast_pool: Option<String>,
    /// Accept a fast pool that survives fewer failures than the volumes. Losing the data of either pool loses a volume.
    #[arg(long, requires = "fast_pool")]
    allow_weaker_fast_pool: bool,
}

impl TierArgs {
    fn fast_pool(&self) -> Option<FastPoolSpec> {
        self.fast_pool
            .clone()
            .map(|name| FastPoolSpec::new(name, self.allow_weaker_fast_pool))
    }
}

/// The option that makes a pool survive either of two rooms.
#[derive(Debug, Args)]
pub(crate) struct StretchArgs {
    /// Keep all data in each of the cluster's two racks, so that either room may fail. This needs a witness at a third site.
    /// Without --ec the code is 2+4, or the strongest that the rooms' drives allow.
    #[arg(long, conflicts_with_all = ["domain", "shards_per_domain"])]
    stretched: bool,
}

/// `weft pool …`
#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// List pools.
    List,
    /// Create a pool.
    Create {
        /// Pool name: up to 128 letters, digits, `-`, `_` and `.`.
        name: String,
        /// Default erasure code of the pool's volumes: K data shards (1 to 16) and M parity shards (1 to 4). Default: 4+2.
        #[arg(long, value_name = "K+M", value_parser = parse_geometry)]
        ec: Option<Geometry>,
        #[command(flatten)]
        stretch: StretchArgs,
        /// Failure domain level: the shards of a stripe are spread over drives, nodes or racks.
        #[arg(long, default_value = "node", value_parser = one_of(DOMAINS))]
        domain: DomainLevel,
        /// Limit on a stripe's shards in one node or rack, up to M. With 2, 4+2 fits three servers and survives the loss
        /// of one server.
        #[arg(long, value_name = "N", default_value = "1", value_parser = shards())]
        shards_per_domain: u8,
        #[command(flatten)]
        tiers: TierArgs,
        /// Succeed if the pool exists with these settings. This is also the default.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Show a pool.
    Show {
        /// Pool name.
        pool: String,
    },
    /// Change a pool's defaults for new volumes, drive classes, fast pool, placement rule, quota, trash or
    /// de-duplication. Existing volumes keep their settings.
    #[command(group(clap::ArgGroup::new("change").args(["ec", "trash", "compression", "domain", "shards_per_domain", "stretched", "min_parity", "quota", "rebuild_room", "class", "fast_pool", "no_fast_pool", "dedup"]).required(true).multiple(true)))]
    Set {
        /// Pool name.
        pool: String,
        /// Default erasure code of new volumes: K data shards (1 to 16) and M parity shards (1 to 4).
        #[arg(long, value_name = "K+M", value_parser = parse_geometry)]
        ec: Option<Geometry>,
        /// How long volumes that are deleted from now on can be restored, such as 7d, or off.
        #[arg(long, value_name = "DURATION", value_parser = parse_period)]
        trash: Option<Duration>,
        /// Default compression of new volumes.
        #[arg(long, value_name = "CODEC", value_parser = one_of(CODECS))]
        compression: Option<Compression>,
        /// Failure domain level. Stored data moves until the data satisfies the new placement rule.
        #[arg(long, value_parser = one_of(DOMAINS))]
        domain: Option<DomainLevel>,
        /// Limit on a stripe's shards in one node or rack. A volume never has more than its M shards there.
        #[arg(long, value_name = "N", value_parser = shards())]
        shards_per_domain: Option<u8>,
        #[command(flatten)]
        stretch: StretchArgs,
        /// The least parity with which new data is written when an outage leaves fewer than M + 1 drives: 0 to 4, at first 1.
        /// Below that, volumes wait. 0 needs --allow-less-protection.
        #[arg(long, value_name = "M", value_parser = clap::value_parser!(u8).range(..=i64::from(weft_proto::band::PARITY_SHARDS_MAX)))]
        min_parity: Option<u8>,
        /// Limit on the data that the pool's volumes store, after compression and without parity, or off. Overwrites
        /// still succeed above the quota.
        #[arg(long, value_name = "SIZE", value_parser = parse_size_limit)]
        quota: Option<u64>,
        /// The loss after which the data should still fit. `weft health` warns when data has taken the room for that
        /// rebuild.
        #[arg(long, value_name = "LOSS", value_parser = one_of(RebuildRoom::ALL))]
        rebuild_room: Option<RebuildRoom>,
        #[command(flatten)]
        tiers: TierArgs,
        /// Remove the pool's fast pool. The data in the fast tier moves into this pool.
        #[arg(long, conflicts_with = "fast_pool")]
        no_fast_pool: bool,
        /// Whether the pool's volumes share equal blocks, existing data included. With off, shared blocks are copied back
        /// into each volume, if the pool has room.
        #[arg(long, value_name = "SWITCH", value_parser = one_of([("on", true), ("off", false)]))]
        dedup: Option<bool>,
        #[command(flatten)]
        consent: ConsentArgs,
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
            PoolCommand::List => {
                let header = [
                    "POOL",
                    "ID",
                    "EC",
                    "DOMAIN",
                    "VOLUMES",
                    "CLASSES",
                    "FAST POOL",
                    "STORED",
                    "FREE",
                    "GROWTH/DAY",
                    "FULL IN",
                ];
                self.output
                    .rows(&header, &self.client.pools_with_usage().await?, list_row);
            }
            PoolCommand::Create {
                name,
                ec,
                stretch,
                domain,
                shards_per_domain,
                tiers,
                if_not_exists: _,
            } => {
                let mut spec = PoolSpec::new(&name, ec.unwrap_or(Geometry { k: 4, m: 2 }));
                spec.domain = domain;
                spec.shards_per_domain = shards_per_domain;
                spec.fast_pool = tiers.fast_pool();
                spec.classes.extend(tiers.class);
                if stretch.stretched {
                    self.client.stretch(&mut spec, ec).await?;
                }
                let created = self.client.create_pool(&spec).await?;
                self.output.one(&created, |created| {
                    let outcome = if created.existed {
                        "already exists with these settings"
                    } else {
                        "created"
                    };
                    let stretch = created.stretch.iter().map(|stretch| stretch_text(&name, stretch));
                    format!("pool {name} {outcome}\n{}", String::from_iter(stretch))
                });
                if let Some(reason) = created.too_few_domains {
                    eprintln!("weft: warning: {reason}");
                }
            }
            PoolCommand::Set {
                pool,
                ec,
                trash,
                compression,
                domain,
                shards_per_domain,
                stretch,
                min_parity,
                quota,
                rebuild_room,
                tiers,
                no_fast_pool,
                dedup,
                consent,
            } => {
                let change = PoolChange {
                    dedup,
                    fast_pool: tiers.fast_pool().map(Some).or(no_fast_pool.then_some(None)),
                    classes: (!tiers.class.is_empty()).then(|| tiers.class.into_iter().collect()),
                    stretches: stretch.stretched,
                    min_parity,
                    quota_bytes: quota,
                    rebuild_room,
                    geometry: ec,
                    trash_period: trash,
                    compression,
                    domain,
                    shards_per_domain,
                };
                self.set_pool(&pool, &change, consent).await?;
            }
            PoolCommand::Delete { pool } => {
                self.output
                    .one(&self.client.delete_pool(&pool).await?, |_| match pool.as_str() {
                        "default" => {
                            "pool default deleted; `weft volume create` now needs --pool\n".to_owned()
                        }
                        _ => format!("pool {pool} deleted\n"),
                    });
            }
            PoolCommand::Show { pool } => self.output.one(&self.client.pool(&pool).await?, details_text),
        }
        Ok(())
    }

    async fn set_pool(&self, pool: &str, change: &PoolChange, consent: ConsentArgs) -> Result<()> {
        let changed = consent.client(&self.client).change_pool(pool, change).await?;
        warn(&changed.warnings);
        let mut result = json!({ "pool": pool });
        let mut text = String::new();
        if change.geometry.is_some() || change.stretches {
            let ec = changed.ec;
            text += &match &changed.stretch {
                Some(stretch) => stretch_text(pool, stretch),
                None => format!("new volumes of pool {pool} get {ec}\n"),
            };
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
        if let Some(period) = change.trash_period {
            text += &match period.as_secs() {
                0 => format!("pool {pool} frees deleted volumes at once\n"),
                seconds => format!(
                    "pool {pool} keeps deleted volumes for {}\n",
                    format_interval(seconds)
                ),
            };
            result["trash_seconds"] = json!(period.as_secs());
        }
        if let Some(compression) = change.compression {
            text += &format!("new volumes of pool {pool} get compression {compression}\n");
            result["compression"] = json!(compression);
        }
        if let Some(domain) = change.domain {
            text += &format!("the failure domain of pool {pool} is the {domain}\n");
            result["domain"] = json!(domain);
        }
        if let Some(shards) = change.shards_per_domain {
            text += &format!(
                "pool {pool} puts at most {} of a stripe in one failure domain\n",
                format_count(shards, "shard")
            );
            result["shards_per_domain"] = json!(shards);
        }
        if let Some(parity) = change.min_parity {
            text += &match parity {
                0 => format!("during an outage, pool {pool} may write without parity\n"),
                _ => format!(
                    "during an outage, pool {pool} writes at least {}, or all that a volume has\n",
                    format_count(parity, "parity shard")
                ),
            };
            result["min_parity"] = json!(parity);
        }
        if let Some(bytes) = change.quota_bytes {
            text += &match bytes {
                0 => format!("pool {pool} has no quota\n"),
                _ => format!("pool {pool} takes new data up to {}\n", format_bytes(bytes)),
            };
            result["quota_bytes"] = json!(bytes);
        }
        if let Some(room) = change.rebuild_room {
            text += &match room {
                RebuildRoom::None => format!("pool {pool} plans no room for a rebuild\n"),
                _ => format!("pool {pool} plans room to rebuild its largest {room}\n"),
            };
            result["rebuild_room"] = json!(room);
        }
        if let Some(classes) = &change.classes {
            text += &format!(
                "pool {pool} takes drives of class {}; its data on other drives moves in the background\n",
                format_classes(classes)
            );
            result["classes"] = json!(classes);
        }
        if let Some(fast) = &change.fast_pool {
            text += &match fast {
                Some(fast) => format!(
                    "the volumes of pool {pool} write through fast pool {}\n",
                    fast.name
                ),
                None => format!(
                    "pool {pool} has no fast pool; `weft rebuild status` shows the data that is left to move\n"
                ),
            };
            result["fast_pool"] = json!(fast.as_ref().map(|fast| &fast.name));
        }
        if let Some(is_on) = change.dedup {
            let effect = if is_on {
                "share equal blocks, except those that are encrypted"
            } else {
                "copy back any blocks that they share"
            };
            text += &format!("the volumes of pool {pool} {effect}; `weft dedup status` shows the progress\n");
            result["dedup"] = json!(is_on);
        }
        self.output.one(&result, |_| text.clone());
        Ok(())
    }
}

/// Says what a stretched pool survives, and what that takes.
fn stretch_text(pool: &str, stretch: &Stretch) -> String {
    let Stretch {
        rooms: [one, other],
        ec,
        ..
    } = stretch;
    let further = match stretch.further_drives {
        0 => "; 2+4 is recommended, since it survives a further drive, and needs 3 drives in each room"
            .to_owned(),
        drives => format!(" and {}", format_count(drives, "further drive")),
    };
    let mut text = format!(
        "pool {pool} is stretched over {one} and {other}: its new volumes get {ec}, and survive a room{further}\n"
    );
    if let (Some(usable), Some(outage)) = (stretch.usable_bytes, stretch.outage_bytes) {
        text += &format!(
            "it holds {}; store at most {}, so that one room has space for all data during a long outage\n",
            format_bytes(usable),
            format_bytes(outage.min(usable))
        );
    }
    text
}

/// Formats a pool. Each setting has the name of its flag in `weft pool set`.
fn list_row(summary: &PoolSummary) -> Vec<String> {
    let PoolSummary { pool, usage, .. } = summary;
    vec![
        pool.name.clone(),
        pool.id.to_string(),
        pool.geometry.to_string(),
        pool.domain.to_string(),
        summary.volumes.to_string(),
        format_classes(&pool.drive_classes()),
        or_dash(summary.info.fast_pool.as_ref()),
        or_dash(usage.map(|usage| format_bytes(usage.stored_bytes))),
        or_dash(usage.map(|usage| format_bytes(usage.free_for_hosts_bytes))),
        or_dash(
            usage
                .and_then(|usage| usage.growth_bytes_per_day)
                .map(signed_bytes),
        ),
        or_dash(usage.and_then(|usage| usage.full_in_seconds).map(days)),
    ]
}

fn details_text(PoolSummary { pool, info, .. }: &PoolSummary) -> String {
    let automatic = if info.automatic_ec {
        " (follows the number of servers)"
    } else {
        ""
    };
    let or_none = |value: Option<String>| value.unwrap_or_else(|| "none".to_owned());
    let may_be_weaker = pool.fast_pool.is_some_and(|fast| fast.may_be_weaker);
    let fields = [
        ("name", pool.name.clone()),
        ("id", pool.id.to_string()),
        ("volumes", info.volumes.to_string()),
        ("ec", format!("{}{automatic}", pool.geometry)),
        ("domain", pool.domain.to_string()),
        ("shards-per-domain", pool.shards_per_domain.to_string()),
        (
            "stretched",
            if info.rooms.is_empty() {
                "no".to_owned()
            } else {
                info.rooms.join(" and ")
            },
        ),
        ("min-parity", pool.min_parity.to_string()),
        ("class", format_classes(&pool.drive_classes())),
        ("fast-pool", or_none(info.fast_pool.clone())),
        (
            "allow-weaker-fast-pool",
            if may_be_weaker { "yes" } else { "no" }.to_owned(),
        ),
        ("compression", pool.compression.to_string()),
        ("dedup", if pool.dedup { "on" } else { "off" }.to_owned()),
        (
            "quota",
            or_none((pool.quota_bytes > 0).then(|| format_bytes(pool.quota_bytes))),
        ),
        ("rebuild-room", pool.rebuild_room.to_string()),
        (
            "trash",
            or_none((pool.trash_seconds > 0).then(|| format_interval(pool.trash_seconds))),
        ),
    ];
    table(
        &["FIELD", "VALUE"],
        &fields.map(|(field, value)| vec![field.to_owned(), value]),
    )
}
