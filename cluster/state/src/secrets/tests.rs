use std::collections::BTreeSet;

use weft_placement::DriveClass;
use weft_proto::id::{DriveId, DriveUuid};
use weft_proto::nqn::Nqn;

use crate::command::NewDrive;
use crate::command::history::{Actor, Stamp};
use crate::command::hosts::{Secret, SecretChange, SecretCommand, SecretSet};
use crate::command::recovery::{Catalog, RecoveryCommand, RestoredCluster};
use crate::map::hosts::{Holder, Kind};
use crate::map::{DriveHome, DriveState};
use crate::tests::{Checked, geometry};
use crate::{Command, Level, Refusal, Reply};

fn host() -> Holder {
    Holder::Host("nqn.host".parse().unwrap())
}

fn set(secrets: &[(Kind, &str)]) -> SecretSet {
    let text = |kind, name| match kind {
        Kind::TlsPsk => format!("NVMeTLSkey-1:01:hidden{name}:"),
        _ => format!("DHHC-1:01:hidden{name}:"),
    };
    let secrets = secrets.iter();
    secrets
        .map(|&(kind, name)| (kind, Secret::new(text(kind, name))))
        .collect()
}

fn store(secrets: &[(Kind, &str)], replace: bool) -> SecretChange {
    SecretChange::Set {
        secrets: set(secrets),
        replace,
        dh_group: None,
    }
}

fn command(holder: Holder, change: SecretChange) -> Command {
    let actor = Some(Actor {
        name: "alice".into(),
        address: None,
    });
    let stamp = Stamp {
        actor,
        ..Stamp::default()
    };
    Command::Secret(SecretCommand { holder, change }).stamped(Level::SECURITY, stamp)
}

fn cluster() -> Checked {
    Checked::cluster(3, 256, geometry(1, 1))
}

#[test]
fn secrets_need_level_4() {
    let mut cluster = Checked::cluster_at(Level::RECOVERY, 3, 256, geometry(1, 1));
    let early = cluster.refuse(command(host(), store(&[(Kind::Host, "a")], false)));
    assert!(matches!(early, Refusal::NeedsLevel { .. }));
}

#[test]
fn a_rotation_keeps_both_sets_and_only_the_store_has_secrets() {
    let mut cluster = cluster();
    let old = [(Kind::Host, "a"), (Kind::Controller, "b"), (Kind::TlsPsk, "c")];
    let new = [(Kind::Host, "d"), (Kind::Controller, "e"), (Kind::TlsPsk, "c")];
    let steps = [
        (store(&old, false), "secret_set", vec![set(&old)]),
        (
            SecretChange::Rotate(set(&new[..2])),
            "secret_rotation_started",
            vec![set(&new), set(&old)],
        ),
        (
            SecretChange::CancelRotation,
            "secret_rotation_ended",
            vec![set(&old)],
        ),
        (
            SecretChange::Rotate(set(&new)),
            "secret_rotation_started",
            vec![set(&new), set(&old)],
        ),
        (
            SecretChange::FinishRotation,
            "secret_rotation_ended",
            vec![set(&new)],
        ),
        (store(&old, true), "secret_set", vec![set(&old)]),
        (
            SecretChange::Remove([Kind::TlsPsk].into()),
            "secret_removed",
            vec![set(&old[..2])],
        ),
    ];
    for (change, kind, valid) in steps {
        let command = command(host(), change);
        assert_eq!(cluster.apply(command.clone()), Reply::Applied);
        assert_eq!(cluster.apply(command.clone()), Reply::Unchanged);
        let state = &cluster.state;
        assert_eq!(state.secrets[&host()].valid_sets(), valid);
        assert_eq!(state.map.secrets[&host()].version, state.map.version);
        let event = state.history.list(None, 1).remove(0);
        assert_eq!(
            (event.kind.as_str(), event.actor.as_deref()),
            (kind, Some("alice"))
        );
        let mut public = format!("{command:?}{state:?}").into_bytes();
        ciborium::into_writer(
            &(&state.map, &state.history, Catalog::of(&state.map, None)),
            &mut public,
        )
        .unwrap();
        assert!(!String::from_utf8_lossy(&public).contains("hidden"));
    }
    cluster.accept(command(
        host(),
        SecretChange::Remove([Kind::Host, Kind::Controller].into()),
    ));
    assert!(cluster.state.secrets.is_empty());
}

#[test]
fn a_change_that_would_lock_a_host_out_is_refused() {
    let mut cluster = cluster();
    cluster.refuse(command(host(), store(&[(Kind::Controller, "b")], false)));
    cluster.accept(command(
        host(),
        store(&[(Kind::Host, "a"), (Kind::Controller, "b")], false),
    ));
    for change in [
        store(&[(Kind::Host, "c")], false),
        store(&[(Kind::Host, "b")], true),
        store(&[(Kind::Host, "$(c)")], true),
        SecretChange::Rotate(set(&[(Kind::Controller, "c")])),
        SecretChange::Rotate(set(&[(Kind::TlsPsk, "c")])),
        SecretChange::Remove([Kind::Host].into()),
    ] {
        assert!(
            !cluster
                .refuse(command(host(), change))
                .to_string()
                .contains("hidden")
        );
    }
    cluster.accept(command(host(), SecretChange::Rotate(set(&[(Kind::Host, "c")]))));
    cluster.refuse(command(host(), SecretChange::Rotate(set(&[(Kind::Host, "d")]))));
}

#[test]
fn a_recovery_keeps_the_requirement_without_the_secret() {
    // From level 9 on, only roots record what hosts have to prove.
    let mut cluster = Checked::cluster_at(Level::FLOOR, 3, 256, geometry(1, 1));
    cluster.accept(command(
        host(),
        store(&[(Kind::Host, "a"), (Kind::TlsPsk, "b")], false),
    ));
    let old = std::mem::take(&mut cluster.state);
    let mut identity = old.map.cluster.clone().unwrap();
    identity.generation = 1;
    cluster.accept(Command::Init(identity));
    cluster.accept(Command::RaiseLevel {
        level: Level::FLOOR,
        supported_by: BTreeSet::new(),
    });
    let restored = RestoredCluster {
        catalog: Catalog::of(&old.map, None).unwrap(),
        missing: BTreeSet::new(),
        next: old.next,
    };
    cluster.accept(Command::Recovery(RecoveryCommand::RestoreCluster(Box::new(
        restored,
    ))));
    assert_eq!(
        cluster.state.map.secrets[&host()].lost,
        [Kind::Host, Kind::TlsPsk].into()
    );
    cluster.accept(command(host(), store(&[(Kind::Host, "a")], false)));
    assert_eq!(cluster.state.map.secrets[&host()].lost, [Kind::TlsPsk].into());
}

#[test]
fn the_secrets_of_a_target_go_with_its_last_drive() {
    let mut cluster = cluster();
    let subnqn: Nqn = "nqn.a target".parse().unwrap();
    let target = Holder::target("Box:4420", &subnqn);
    assert_eq!(Holder::try_from(String::from(target.clone())), Ok(target.clone()));
    cluster.accept(command(target.clone(), store(&[(Kind::Host, "a")], false)));
    for nsid in [4, 5] {
        cluster.accept(Command::AddDrive(NewDrive {
            uuid: DriveUuid([nsid as u8; 16]),
            name: format!("box-{nsid}"),
            home: DriveHome::External {
                transport: weft_proto::fabrics::TransportType::Tcp,
                address: "box:4420".into(),
                subnqn: subnqn.clone(),
                nsid,
                target_name: "box".into(),
            },
            class: DriveClass::Tlc,
            start_mib: 1,
            end_mib: 257,
            registrants_max: 16,
            indirection_unit: Default::default(),
            zones: None,
        }));
    }
    for drive in [4, 5].map(DriveId) {
        assert!(cluster.state.secrets.contains_key(&target));
        let state = DriveState::Removed;
        cluster.accept(Command::SetDriveState { drive, state });
    }
    assert!(cluster.state.secrets.is_empty());
}
