//! `weft volume`, except for `attach` and `detach`.

use weft_client::{Result, VolumeDetails, VolumeSpec, format_bytes};
use weft_proto::nqn::Nqn;

use super::Session;
use super::output::table;
use crate::args::VolumeCommand;

impl Session {
    pub(super) async fn volume(&self, command: VolumeCommand) -> Result<()> {
        let Self { client, output } = self;
        match command {
            VolumeCommand::List => output.rows(
                &[
                    "VOLUME",
                    "ID",
                    "SIZE",
                    "DATA",
                    "ALLOCATED",
                    "EC",
                    "STATE",
                    "OWNER",
                    "EPOCH",
                    "HOSTS",
                ],
                &client.volumes().await?,
                list_row,
            ),
            VolumeCommand::Create {
                name,
                size,
                pool,
                ec,
                block_bytes,
            } => {
                let mut spec = VolumeSpec::new(&name, size);
                spec.pool = pool;
                spec.geometry = ec;
                spec.block_bytes = block_bytes;
                output.one(&client.create_volume(&spec).await?, |created| {
                    format!(
                        "volume {name} created, {}; allow a host with `weft volume attach {name} --host NQN`\n",
                        format_bytes(created.bytes)
                    )
                });
            }
            VolumeCommand::Show { name } => output.one(&client.volume(&name).await?, details_text),
            VolumeCommand::Attach(args) => self.attach(args).await?,
            VolumeCommand::Detach(args) => self.detach(args).await?,
            VolumeCommand::Move { name, to } => output.one(&client.move_volume(&name, &to).await?, |_| {
                format!("volume {name} is owned by {to}\n")
            }),
            VolumeCommand::Resize { name, size } => output
                .one(&client.resize_volume(&name, size).await?, |_| {
                    format!("volume {name} resized to {}\n", format_bytes(size))
                }),
            VolumeCommand::Delete { name, force } => output
                .one(&client.delete_volume(&name, force).await?, |_| {
                    format!("volume {name} deleted\n")
                }),
        }
        Ok(())
    }
}

fn list_row(details: &VolumeDetails) -> Vec<String> {
    let volume = &details.volume;
    vec![
        volume.name.clone(),
        volume.id.to_string(),
        format_bytes(volume.size_bytes),
        or_dash(details.live_bytes.map(format_bytes)),
        or_dash(details.allocated_bytes.map(format_bytes)),
        volume.geometry.to_string(),
        details.state.to_string(),
        or_dash(details.owner.clone()),
        volume.epoch.to_string(),
        volume.allowed_hosts.len().to_string(),
    ]
}

fn details_text(details: &VolumeDetails) -> String {
    let volume = &details.volume;
    let hosts: Vec<&str> = volume.allowed_hosts.iter().map(Nqn::as_str).collect();
    let mut text = table(
        &["FIELD", "VALUE"],
        &[
            vec!["name".into(), volume.name.clone()],
            vec!["id".into(), volume.id.to_string()],
            vec!["size".into(), format_bytes(volume.size_bytes)],
            vec!["data".into(), or_dash(details.live_bytes.map(format_bytes))],
            vec![
                "allocated".into(),
                or_dash(details.allocated_bytes.map(format_bytes)),
            ],
            vec!["erasure code".into(), volume.geometry.to_string()],
            vec!["block size".into(), volume.block_bytes.to_string()],
            vec!["subsystem".into(), volume.subnqn.to_string()],
            vec!["state".into(), details.state.to_string()],
            vec!["owner".into(), or_dash(details.owner.clone())],
            vec!["epoch".into(), volume.epoch.to_string()],
            vec!["hosts".into(), hosts.join(", ")],
        ],
    );
    for line in &details.connect {
        text += &format!("{line}\n");
    }
    text
}

fn or_dash(value: Option<String>) -> String {
    value.unwrap_or_else(|| "-".to_owned())
}
