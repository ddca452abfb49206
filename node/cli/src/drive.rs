//! `weft drive`.

use std::path::Path;

use weft_client::{DriveDetails, DriveFlag, DriveSource, DriveSpec, DriveStatus, Target, format_bytes};

use super::output::table;
use super::secret::{read_secrets, warn};
use super::wait::{Progress, Wait};
use super::{Result, Session};
use crate::args::{DriveAddArgs, DriveCommand};

const REMOVE_FROM_CONFIGURATION: &str = "if its agent's configuration lists it, remove it there too";

impl Session {
    pub(super) async fn drive(&self, command: DriveCommand) -> Result<()> {
        match command {
            DriveCommand::List => self.output.rows(
                &["DRIVE", "ID", "STATE", "CLASS", "SIZE", "ALLOCATED", "DOMAIN"],
                &self.client.drives().await?,
                |drive| {
                    vec![
                        drive.name.clone(),
                        drive.id.to_string(),
                        state_text(drive.state, &drive.flags),
                        drive.class.to_string(),
                        format_bytes(drive.bytes),
                        format_bytes(drive.allocated_bytes),
                        drive.domain.clone(),
                    ]
                },
            ),
            DriveCommand::Show { drive } => self.output.one(&self.client.drive(&drive).await?, details_text),
            DriveCommand::Add(args) => self.add_drive(&spec(args)?).await?,
            DriveCommand::Secret(command) => self.drive_secret(command).await?,
            DriveCommand::Out { drive } => self.mark_out(Target::Drive(&drive)).await?,
            DriveCommand::In { drive } => self.mark_in(Target::Drive(&drive)).await?,
            DriveCommand::Drain { drive, args } => self.drain(Target::Drive(&drive), args).await?,
            DriveCommand::Remove {
                drive,
                erase: true,
                path,
            } => self.erase(&drive, path.as_deref()).await?,
            DriveCommand::Remove { drive, .. } => {
                self.output.one(&self.client.remove_drive(&drive).await?, |_| {
                    format!("drive {drive} removed; {REMOVE_FROM_CONFIGURATION}\n")
                });
            }
        }
        Ok(())
    }

    async fn add_drive(&self, spec: &DriveSpec) -> Result<()> {
        let added = self.client.add_drive(spec).await?;
        self.output.one(&added, |added| {
            let size = format_bytes(added.bytes);
            format!("drive {} ({}) added, {size}\n", added.name, added.drive)
        });
        if !spec.secrets.is_empty()
            && let Ok(target) = self.client.target_of_drive(&added.name).await
            && let Ok(summary) = self.client.secret_summary(&target).await
        {
            warn(&summary);
        }
        Ok(())
    }

    async fn erase(&self, name: &str, path: Option<&Path>) -> Result<()> {
        let removed = self.client.remove_drive_to_erase(name, path).await?;
        let mut wait = Wait::start(self.output, &format!("the erasure of drive {name}"), None)?;
        let erasure = loop {
            let erasure = wait.poll_once(self.client.erase_drive(&removed)).await?;
            if erasure.erased {
                break erasure;
            }
            wait.show(Progress::bytes(
                erasure.total_bytes.saturating_sub(erasure.erased_bytes),
            ));
        };
        drop(wait);
        self.output.one(&erasure, |erasure| {
            let size = format_bytes(erasure.total_bytes);
            format!(
                "drive {name} removed, and {size} erased at {}; {REMOVE_FROM_CONFIGURATION}\n",
                erasure.path
            )
        });
        Ok(())
    }
}

fn spec(args: DriveAddArgs) -> Result<DriveSpec> {
    let source = match (args.agent, args.path, args.nvme_tcp, args.subnqn, args.nsid) {
        (Some(agent), Some(path), ..) => DriveSource::Local { agent, path },
        (agent, None, Some(address), Some(subnqn), Some(nsid)) => {
            DriveSource::external(agent, address, subnqn, nsid, args.box_name)
        }
        _ => unreachable!("clap requires --path and --agent, or all of --nvme-tcp, --subnqn and --nsid"),
    };
    let mut spec = DriveSpec::new(source);
    spec.class = args.class;
    spec.force = args.force;
    spec.secrets = read_secrets(args.secrets, None)?;
    Ok(spec)
}

fn state_text(status: DriveStatus, flags: &[DriveFlag]) -> String {
    flags
        .iter()
        .fold(status.to_string(), |text, flag| format!("{text}, {flag}"))
}

fn details_text(details: &DriveDetails) -> String {
    let drive = &details.drive;
    table(
        &["FIELD", "VALUE"],
        &[
            vec!["name".into(), drive.name.clone()],
            vec!["id".into(), drive.id.to_string()],
            vec!["uuid".into(), drive.uuid.to_string()],
            vec!["state".into(), state_text(details.status, &details.flags)],
            vec!["errors".into(), drive.errors.to_string()],
            vec!["domain".into(), details.domain.clone()],
            vec!["size".into(), format_bytes(drive.capacity_mib() << 20)],
            vec!["registered".into(), details.registered_nodes.join(", ")],
        ],
    )
}
