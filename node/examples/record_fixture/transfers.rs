//! The commands of exports, restores, schedules and reservations to stop, for the Raft log.

use std::collections::BTreeMap;

use weft_proto::filter::FilterSpec;
use weft_proto::id::{HostId, NodeId, PoolId, VolumeId};
use weft_state::adapters::ManagedAdapter;
use weft_state::command::NewVolume;
use weft_state::labels::Selector;
use weft_state::map::Volume;
use weft_state::services::{
    BackupCommand, BackupSchedule, BackupScope, FillCommand, HoldCommand, LabelCommand, NewSnapshot,
    Retention, ServiceCommand,
};
use weft_state::stops::StopCommand;
use weft_state::{Command, Feature, Level};

/// Returns commands that leave an adapter, labels, schedules, a reservation, a held snapshot and an unfinished volume, and
/// replications and shares where `level` has them. `last` is the newest volume.
pub(crate) fn commands(last: &Volume, level: Level) -> anyhow::Result<Vec<Command>> {
    let schedule = BackupSchedule {
        every_seconds: 86_400,
        retention: Retention {
            keep_daily: 7,
            ..Retention::default()
        },
        verify_every_seconds: BackupSchedule::VERIFY_EVERY_SECONDS_DEFAULT,
        ..BackupSchedule::default()
    };
    let snapshot = NewSnapshot {
        name: "export-1".to_owned(),
        volumes: BTreeMap::from([(last.id, [1; 16])]),
        at: 0,
        schedule: None,
    };
    let new = Box::new(NewVolume {
        name: "copy".to_owned(),
        subnqn: "nqn.2026-11.io.weft:fixture:copy".parse()?,
        pool: last.pool,
        size_bytes: 1 << 30,
        block_bytes: 4096,
        geometry: None,
        uuid: [2; 16],
        allowed_hosts: Default::default(),
        presentation: last.presentation.clone(),
        preferred: None,
        compression: None,
        labels: [("app".to_owned(), "db".to_owned())].into(),
        filters: vec![FilterSpec {
            version: Some(1),
            .."heatmap:region-mib=8".parse().map_err(anyhow::Error::msg)?
        }],
        extra: Default::default(),
    });
    let selector: Selector = "tier=gold,!test".parse().map_err(anyhow::Error::msg)?;
    let volume = VolumeId(last.id.0 + 1);
    let replica = NewVolume {
        name: "mirror".to_owned(),
        subnqn: "nqn.2026-11.io.weft:fixture:mirror".parse()?,
        uuid: [4; 16],
        // The pool of `last` has no room for another volume.
        pool: PoolId(1),
        ..(*new).clone()
    };
    let mut commands = vec![
        ServiceCommand::SetAdapter {
            name: "hv1".to_owned(),
            adapter: Some(ManagedAdapter {
                address: "hv1.invalid:7421".to_owned(),
                id: HostId([3; 16]),
                credential: Some("hv1".to_owned()),
            }),
        }
        .into(),
        BackupCommand::Set {
            scope: BackupScope::Pool(last.pool),
            repository: "nas".to_owned(),
            schedule: Some(schedule),
        }
        .into(),
        LabelCommand::Change {
            volume: last.id,
            changes: [
                ("tier".to_owned(), Some("gold".to_owned())),
                ("old".to_owned(), None),
            ]
            .into(),
        }
        .into(),
        LabelCommand::SetSnapshots {
            selector: selector.clone(),
            every_seconds: 3600,
            keep: 2,
        }
        .into(),
        LabelCommand::SetBackups {
            selector,
            repository: "nas".to_owned(),
            schedule: Some(schedule),
        }
        .into(),
        StopCommand::Reserve {
            holder: Some("upgrade".to_owned()),
            request: 1,
            nodes: [NodeId(1)].into(),
            seconds: 60,
            until: 61,
        }
        .into(),
        BackupCommand::Track { time: 1 }.into(),
        HoldCommand::Create {
            new: snapshot,
            reader: "export-1".to_owned(),
            is_temporary: true,
        }
        .into(),
        FillCommand::Begin {
            new,
            key: None,
            temporary_name: "copy.restoring-3".to_owned(),
            source: Some([3; 16]),
            writer: 1,
        }
        .into(),
        FillCommand::Renew {
            volume,
            writer: 1,
            done_bytes: 1 << 20,
        }
        .into(),
        FillCommand::Stop {
            volume,
            writer: 1,
            expired: None,
        }
        .into(),
    ];
    // The commands above have given `last` a snapshot.
    let mut primary = last.clone();
    primary.services.last_snapshot += 1;
    let shares = crate::shares::commands(&replica, VolumeId(volume.0 + 2))?;
    let followed = "tier=gold"
        .parse()
        .ok()
        .filter(|_| level >= Feature::ReplicationSelectors.level());
    let replication = crate::replication::commands(&primary, replica, VolumeId(volume.0 + 1), followed);
    let replication = replication.into_iter().map(Command::from);
    commands.extend(replication.filter(|command| command.level() <= level));
    commands.extend(shares.into_iter().filter(|command| command.level() <= level));
    Ok(commands)
}
