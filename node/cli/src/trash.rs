//! `weft trash`.

use clap::Subcommand;
use serde_json::json;
use weft_client::{TrashedVolume, format_bytes, format_names};

use super::output::timestamp;
use super::{Result, Session};

/// `weft trash …`
#[derive(Debug, Subcommand)]
pub(crate) enum TrashCommand {
    /// List the deleted volumes that can be brought back.
    List,
    /// Bring a volume back, with its snapshots and without hosts.
    Restore {
        /// Its former name, or its entry in the trash.
        name: String,
        /// Give the volume another name.
        #[arg(long = "as", value_name = "NAME")]
        new_name: Option<String>,
    },
    /// Delete a volume for good, and free its space.
    Purge {
        /// Its former name, or its entry in the trash.
        name: String,
    },
}

impl Session {
    pub(super) async fn trash(&self, command: TrashCommand) -> Result<()> {
        let Self { client, output, .. } = self;
        match command {
            TrashCommand::List => {
                let header = ["VOLUME", "ENTRY", "POOL", "SIZE", "DELETED", "KEPT"];
                output.rows(&header, &client.trash().await?, |trashed| {
                    vec![
                        trashed.name.clone(),
                        trashed.entry.clone(),
                        trashed.pool.clone(),
                        format_bytes(trashed.size_bytes),
                        timestamp(trashed.deleted_at),
                        kept_text(trashed),
                    ]
                });
            }
            TrashCommand::Restore { name, new_name } => {
                let (name, warnings) = client.restore_volume(&name, new_name.as_deref()).await?;
                crate::options::warn(&warnings);
                let info = client.volume(&name).await?.info;
                if info.guarantee == Some(false) {
                    eprintln!(
                        "weft: warning: volume {name} has no guaranteed space; `weft volume set {name} --guarantee` needs room"
                    );
                }
                output.one(&json!({ "volume": name }), |_| {
                    if info.share {
                        return format!(
                            "share {name} restored; serve it again with `weft share start {name}`\n"
                        );
                    }
                    format!(
                        "volume {name} restored; allow a host with `weft volume attach {name} --host NQN`\n"
                    )
                });
            }
            TrashCommand::Purge { name } => {
                output.one(&client.purge_volume(&name).await?, |purged| {
                    format!("volume {} purged\n", purged.name)
                });
            }
        }
        Ok(())
    }
}

/// Says for how long a volume stays in the trash.
pub(super) fn kept_text(trashed: &TrashedVolume) -> String {
    match trashed.clones[..] {
        [] if trashed.held => format!(
            "until {}, and while its snapshots are held",
            timestamp(trashed.purge_at)
        ),
        [] => format!("until {}", timestamp(trashed.purge_at)),
        _ => format!("for its clones {}", format_names(&trashed.clones)),
    }
}
