//! The commands of hosts' access and of administrators' limits, for the Raft log.

use anyhow::Context as _;
use weft_proto::nqn::Nqn;
use weft_state::hosts::HostCommand;
use weft_state::secrets::{Kind, Secret, SecretSet};
use weft_state::services::{PartialQos, ServiceCommand};
use weft_state::{ClusterMap, Command};

/// Returns commands that leave one adapter with its secrets, a ceiling, and a cluster that requires secrets.
pub(crate) fn commands(map: &ClusterMap) -> anyhow::Result<Vec<Command>> {
    let cluster = map.cluster.as_ref().context("no cluster")?.id;
    let volume = *map.volumes.keys().next().context("no volume")?;
    let host = |number: u8| format!("nqn.2026-11.io.weft:{cluster}:adapter:a:{number:016x}").parse::<Nqn>();
    let secrets = |name| SecretSet::from([(Kind::Host, Secret::new(format!("DHHC-1:00:{name}:")))]);
    let allow = |host| HostCommand::AllowAdapter {
        volume,
        host,
        secrets: secrets("first"),
        shared: None,
    };
    let mut with_controller = secrets("first");
    with_controller.insert(Kind::Controller, Secret::new("DHHC-1:00:second:".to_owned()));
    let change = PartialQos {
        max_iops: Some(500),
        ..PartialQos::default()
    };
    Ok(vec![
        allow(host(1)?).into(),
        allow(host(2)?).into(),
        HostCommand::SecureAdapter {
            volume,
            host: host(1)?,
            secrets: with_controller,
        }
        .into(),
        Command::DisallowHost {
            volume,
            host: host(2)?,
        },
        HostCommand::RequireSecrets(true).into(),
        ServiceCommand::SetQosCeiling { volume, change }.into(),
    ])
}
