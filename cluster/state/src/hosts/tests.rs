use std::collections::BTreeMap;

use weft_proto::id::VolumeId;
use weft_proto::nqn::Nqn;

use super::HostKind;
use crate::command::hosts::{HostCommand, Secret, SecretChange, SecretCommand, SecretSet};
use crate::command::recovery::{Catalog, VolumeRecord};
use crate::command::services::ServiceCommand;
use crate::health::{RaftView, Severity, assess};
use crate::map::hosts::{Holder, Kind};
use crate::secrets::HOLDERS_MAX;
use crate::tests::{Checked, new_volume};
use crate::{Command, Level, Reply};
use weft_message::assert_says;

/// A secure cluster of level 4 with two volumes.
fn cluster() -> (Checked, VolumeId, VolumeId) {
    let mut cluster = Checked::secure();
    let volumes = ["a", "bb"].map(|name| cluster.volume(name));
    (cluster, volumes[0], volumes[1])
}

fn own_name(cluster: &Checked, rest: &str) -> Nqn {
    let id = cluster.state.map.cluster.as_ref().unwrap().id;
    format!("nqn.2026-11.io.weft:{id}:{rest}").parse().unwrap()
}

fn secrets(name: &str) -> SecretSet {
    [(Kind::Host, Secret::new(format!("DHHC-1:01:{name}:")))].into()
}

fn allow(volume: VolumeId, host: &Nqn) -> Command {
    let host = host.clone();
    Command::AllowHost {
        volume,
        host,
        shared: None,
    }
}

fn allow_adapter(volume: VolumeId, host: &Nqn, secret: &str) -> Command {
    Command::from(HostCommand::AllowAdapter {
        volume,
        host: host.clone(),
        secrets: secrets(secret),
        shared: None,
    })
}

fn change(host: &Nqn, change: SecretChange) -> Command {
    let holder = Holder::Host(host.clone());
    Command::Secret(SecretCommand { holder, change })
}

fn store(host: &Nqn, secret: &str) -> Command {
    let set = SecretChange::Set {
        secrets: secrets(secret),
        replace: false,
        dh_group: None,
    };
    change(host, set)
}

/// Returns the severity and the action of a health check.
fn check(cluster: &Checked, code: &str) -> Option<(Severity, String)> {
    let health = assess(&cluster.state, &BTreeMap::new(), &RaftView::default(), 0);
    let found = health.checks.into_iter().find(|check| check.code == code);
    found.map(|check| (check.severity, check.action))
}

#[test]
fn only_the_names_of_this_cluster_are_guests_and_adapters() {
    let (cluster, ..) = cluster();
    let map = &cluster.state.map;
    assert_eq!(map.host_kind(&own_name(&cluster, "guest:v")), HostKind::Guest);
    assert_eq!(
        map.host_kind(&own_name(&cluster, "adapter:a:01")),
        HostKind::Adapter("a")
    );
    for other in [
        own_name(&cluster, "node:guest"),
        "nqn.2026-11.io.weft:other:guest:v".parse().unwrap(),
    ] {
        assert_eq!(map.host_kind(&other), HostKind::Network);
    }
}

#[test]
fn an_adapters_secrets_come_and_go_with_its_attachment() {
    let (mut cluster, volume, _) = cluster();
    let host = own_name(&cluster, "adapter:a:01");
    assert_says!(cluster.refuse(allow(volume, &host)), "needs a secret");
    let disallow = Command::DisallowHost {
        volume,
        host: host.clone(),
    };
    let restore = ServiceCommand::Restore {
        volume,
        name: "a".into(),
    };
    for end in [
        disallow,
        Command::Batch(vec![
            ServiceCommand::Trash { volume, at: 0 }.into(),
            restore.into(),
        ]),
        Command::DeleteVolume { volume },
    ] {
        // One that was left behind may be known to others.
        cluster.accept(store(&host, "stale"));
        assert_eq!(
            cluster.accept(allow_adapter(volume, &host, "new")),
            Reply::Applied
        );
        assert_eq!(
            cluster.accept(allow_adapter(volume, &host, "new")),
            Reply::Unchanged
        );
        cluster.refuse(allow_adapter(volume, &host, "other"));
        let held = Vec::from_iter(
            cluster
                .state
                .secrets_of_hosts(volume, Some("operator"))
                .into_values(),
        );
        assert!(held.len() == 1 && held[0].current == secrets("new"));
        cluster.accept(end);
        assert!(cluster.state.secrets.is_empty());
    }
}

#[test]
fn another_volume_cannot_take_or_reveal_an_adapters_secrets() {
    let (mut cluster, own, other) = cluster();
    let [shared, host] = ["adapter:a:01", "adapter:a:02"].map(|name| own_name(&cluster, name));
    // An earlier level has let two volumes share an adapter's name.
    cluster.state.map.level = Level::SCALE;
    cluster.accept(store(&shared, "old"));
    cluster.accept(allow(own, &shared));
    cluster.accept(allow(other, &shared));
    cluster.state.map.level = Level::MAX;
    cluster.accept(allow_adapter(own, &host, "own"));
    assert!(cluster.state.secrets_of_hosts(other, Some("operator")).is_empty());
    for command in [
        allow(other, &host),
        allow_adapter(other, &host, "taken"),
        allow_adapter(other, &shared, "old"),
    ] {
        assert_says!(cluster.refuse(command), "another volume");
    }
    let mut new = new_volume("new");
    new.allowed_hosts.insert(host);
    assert_says!(cluster.refuse(Command::CreateVolume(new)), "reserved");
    cluster.refuse(allow_adapter(other, &"nqn.host".parse().unwrap(), "taken"));
    cluster.accept(Command::DeleteVolume { volume: other });
    assert!(cluster.state.map.has_secrets(&shared));
}

#[test]
fn an_attachment_without_a_secret_stays_and_gets_one_unless_it_was_detached() {
    let (mut cluster, volume, _) = cluster();
    let [host, detached] = ["adapter:a:01", "adapter:a:02"].map(|name| own_name(&cluster, name));
    cluster.state.map.level = Level::SCALE;
    cluster.accept(allow(volume, &host));
    cluster.state.map.level = Level::MAX;
    assert_eq!(cluster.accept(allow(volume, &host)), Reply::Unchanged);
    let (severity, action) = check(&cluster, "adapter_without_secret").unwrap();
    assert_eq!(severity, Severity::Warning);
    assert_says!(action, "^run `weft adapter secure` on the server of adapter a$");
    let secure = |host| {
        let secrets = secrets("new");
        Command::from(HostCommand::SecureAdapter {
            volume,
            host,
            secrets,
        })
    };
    cluster.refuse(secure(detached));
    cluster.accept(secure(host));
    assert_eq!(check(&cluster, "adapter_without_secret"), None);
}

#[test]
fn adapters_count_neither_against_the_limit_on_secrets_nor_in_labels() {
    let (mut cluster, volume, _) = cluster();
    cluster.state.map.level = Level(8);
    for number in 0..=HOLDERS_MAX {
        let host = own_name(&cluster, &format!("adapter:a:{number}"));
        assert_eq!(
            cluster.state.apply(allow_adapter(volume, &host, "a")),
            Reply::Applied
        );
    }
    cluster.accept(store(&"nqn.host".parse().unwrap(), "h"));
    let map = &cluster.state.map;
    assert_eq!(Catalog::of(map, None).unwrap().authentication.len(), 1);
    let record = VolumeRecord::in_map(map, &map.volumes[&volume]);
    assert_eq!(record.authentication.len(), HOLDERS_MAX + 1);
    cluster.state.map.level = Level::MAX;
    assert_eq!(
        Catalog::of(&cluster.state.map, None)
            .unwrap()
            .authentication
            .len(),
        0
    );
}

#[test]
fn requiring_secrets_locks_no_attached_host_out() {
    let (mut cluster, volume, other) = cluster();
    let [host, new] = ["nqn.a b", "nqn.new"].map(|name| name.parse::<Nqn>().unwrap());
    let require = |is_required| Command::from(HostCommand::RequireSecrets(is_required));
    cluster.accept(allow(volume, &host));
    let (severity, action) = check(&cluster, "host_without_secret").unwrap();
    assert_eq!(severity, Severity::Warning, "{action}");
    assert_says!(action, "secure 'nqn.a b'`");
    assert_says!(cluster.refuse(require(true)), "nqn.a b");
    cluster.accept(store(&host, "a"));
    cluster.accept(require(true));
    assert!(
        Catalog::of(&cluster.state.map, None)
            .unwrap()
            .requires_host_secrets
    );

    cluster.accept(allow(other, &own_name(&cluster, "guest:bb")));
    assert_eq!(check(&cluster, "host_without_secret"), None);
    let mut with_host = new_volume("new");
    with_host.allowed_hosts.insert(new.clone());
    let remove = change(&host, SecretChange::Remove([Kind::Host].into()));
    let share = Command::AllowHost {
        volume,
        host: new.clone(),
        shared: Some(true),
    };
    let refused = [share, Command::CreateVolume(with_host), remove];
    for command in refused.clone() {
        assert_says!(cluster.refuse(command), "this cluster requires");
    }
    cluster.accept(require(false));
    for command in refused {
        cluster.accept(command);
    }
}
