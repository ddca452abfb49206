//! `weft upgrade`.

mod manifest;
mod verify;

use clap::Subcommand;
use weft_client::{NodeVersion, UpgradeStatus};

use super::output::table;
use super::{Result, Session};

/// `weft upgrade …`
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Show the cluster level, and the version and the SHA-256 of each node's program.
    Status,
    /// Check the signature and the checksums of a release, and that the release can run in this cluster.
    Verify(verify::VerifyArgs),
    /// Print what the signature of a release says about this program.
    #[command(hide = true)]
    Describe,
    /// Raise the cluster level once every node runs the new release. This cannot be undone: older releases no longer
    /// start in this cluster.
    Finish,
}

impl Session {
    pub(super) async fn upgrade(&self, command: UpgradeCommand) -> Result<()> {
        match command {
            UpgradeCommand::Status => self
                .output
                .one(&self.client.upgrade_status_with_digests().await?, status_text),
            UpgradeCommand::Verify(args) => self.verify_release(args).await?,
            UpgradeCommand::Describe => {
                crate::print_all(&format!("{}\n", verify::Release::of_this_program()?))
            }
            UpgradeCommand::Finish => {
                self.output.one(&self.client.finish_upgrade().await?, |finished| {
                    match (finished.previous_level, finished.level) {
                        (before, level) if before == level => {
                            format!("the cluster is at level {level} already\n")
                        }
                        (before, level) => format!("cluster level raised from {before} to {level}\n"),
                    }
                })
            }
        }
        Ok(())
    }
}

fn status_text(status: &UpgradeStatus) -> String {
    let row = |node: &NodeVersion| {
        vec![
            node.name.clone(),
            if node.up { "up" } else { "down" }.to_owned(),
            node.version.clone().unwrap_or_else(|| "-".to_owned()),
            node.max_level
                .map_or_else(|| "-".to_owned(), |level| level.to_string()),
            node.program_sha256.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    };
    let rows: Vec<_> = status.nodes.iter().map(row).collect();
    let (level, target) = (status.level, status.target_level);
    let verdict = if level >= target {
        "the highest that these releases support".to_owned()
    } else if status.can_finish {
        format!("every node supports level {target}: `weft upgrade finish` raises it, and ends the way back")
    } else {
        format!("not ready for level {target}: {}", status.obstacles().join(", "))
    };
    let nodes = table(&["NODE", "STATE", "VERSION", "MAX LEVEL", "SHA-256"], &rows);
    format!("cluster level {level}; {verdict}\n\n{nodes}")
}
