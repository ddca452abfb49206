//! `weft key`.

use clap::Subcommand;
use weft_client::{KeyStatus, format_count, format_names};

use super::output::{or_dash, table};
use super::wait::{Progress, Wait, WaitArgs};
use super::{Result, Session};

/// `weft key …`
#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Show which cluster keys the volumes need, and which each node finds.
    Status,
    /// Wrap the keys of all encrypted volumes with the first key of the nodes' sources. No data is rewritten.
    Rotate {
        /// Rotate even if some nodes are down or find no key.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

impl Session {
    pub(super) async fn key(&self, command: KeyCommand) -> Result<()> {
        let KeyCommand::Rotate { force, wait: args } = command else {
            self.output.one(&self.client.key_status().await?, |status| {
                summary(status) + &nodes_text(status)
            });
            return Ok(());
        };
        let mut status = self.client.rotate_key(force).await?;
        if args.wait {
            let mut wait = Wait::start(self.output, "the rotation of the cluster key", args.timeout)?;
            while !status.rotation_done {
                let left = format!("{} to go", format_count(lagging(&status).count(), "volume"));
                wait.show(Progress::bytes(0).detail(Some(left)));
                status = wait.poll(async || self.client.key_rotation().await).await?;
            }
        }
        self.output.one(&status, summary);
        Ok(())
    }
}

/// Returns the volumes that need another key than the current one.
fn lagging(status: &KeyStatus) -> impl Iterator<Item = &String> {
    let older = status
        .needed
        .iter()
        .filter(|(id, _)| Some(*id) != status.current.as_ref());
    older.flat_map(|(_, volumes)| volumes)
}

fn summary(status: &KeyStatus) -> String {
    let Some(current) = &status.current else {
        return "no volume has been encrypted yet\n".to_owned();
    };
    let mut text = format!("current key: {current}\n");
    for (id, volumes) in status.needed.iter().filter(|(id, _)| *id != current) {
        text += &format!(
            "keep key {id} until the rotation has ended; it is needed by {}\n",
            format_names(volumes)
        );
    }
    if status.rotation_done {
        let volumes = format_count(status.needed.get(current).map_or(0, Vec::len), "volume");
        text += &format!("it wraps the keys of {volumes}, and no other key is needed\n");
    }
    text
}

fn nodes_text(status: &KeyStatus) -> String {
    let row = |node: &weft_client::NodeKeys| {
        let lacks = status.needed.keys().find(|id| !node.keys.contains(id));
        let problem = node.error.clone().or(lacks.map(|id| format!("lacks {id}")));
        let keys = Some(node.keys.join(", ")).filter(|keys| !keys.is_empty());
        vec![node.node.clone(), or_dash(keys), or_dash(problem)]
    };
    table(
        &["NODE", "KEYS", "PROBLEM"],
        &status.nodes.iter().map(row).collect::<Vec<_>>(),
    )
}
