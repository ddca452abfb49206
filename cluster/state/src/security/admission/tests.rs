use weft_message::assert_says;
use weft_placement::{DomainLevel, DriveClass};
use weft_proto::id::{PoolId, VolumeId};
use weft_proto::nqn::Nqn;

use super::{HOSTS_PER_VOLUME_MAX, VOLUMES_PER_NODE_MAX};
use crate::command::hosts::{Secret, SecretChange, SecretCommand};
use crate::command::security::Role;
use crate::command::services::{HoldCommand, ServiceCommand};
use crate::command::{NewPool, NewVolume};
use crate::map::hosts::{Holder, Kind};
use crate::map::qos::{PartialQos, Qos};
use crate::model::Operation;
use crate::tests::{Checked, geometry, new_volume};
use crate::{ClusterMap, Command, Refusal, Reply};

fn operator(pool: u32) -> Role {
    Role::VolumeOperator([PoolId(pool)].into())
}

fn cluster() -> (Checked, VolumeId) {
    let mut cluster = Checked::secure();
    let volume = cluster.volume("v");
    cluster.serve(volume, 1);
    (cluster, volume)
}

fn host(number: usize) -> Nqn {
    format!("nqn.host{number}").parse().unwrap()
}

impl Checked {
    pub(crate) fn propose_as(&mut self, role: &Role, command: impl Into<Command>) -> Result<Reply, Refusal> {
        let command = command.into();
        assert!(self.state.map.role_may(role, &command), "{command:?}");
        let admitted = self.state.map.admit(role, command)?;
        self.apply(admitted).accepted()
    }
}

#[test]
fn an_operator_attaches_and_creates_up_to_its_limits() {
    let (cluster, volume) = cluster();
    let mut map = cluster.state.map;
    let allow = |number| Command::AllowHost {
        volume,
        host: host(number),
        shared: None,
    };
    let refusal = |map: &ClusterMap, command: Command| {
        map.admit(&Role::Administrator, command.clone()).unwrap();
        map.admit(&operator(1), command)
            .err()
            .map(|refusal| refusal.to_string())
    };
    map.volumes.get_mut(&volume).unwrap().allowed_hosts = (1..HOSTS_PER_VOLUME_MAX).map(host).collect();
    assert_eq!(refusal(&map, allow(0)), None);
    let two = Command::Batch(vec![allow(0), allow(HOSTS_PER_VOLUME_MAX)]);
    assert_says!(refusal(&map, two).unwrap(), "at most 1024 hosts");
    let mut crowded = new_volume("crowded");
    crowded.allowed_hosts = (0..=HOSTS_PER_VOLUME_MAX).map(host).collect();
    assert_says!(
        refusal(&map, Command::CreateVolume(crowded)).unwrap(),
        "at most 1024 hosts"
    );

    let mut copy = map.volumes[&volume].clone();
    for id in 2..=3 * VOLUMES_PER_NODE_MAX as u64 {
        if id == 14 {
            copy.allowed_hosts.clear();
            assert_says!(refusal(&map, allow(0)).unwrap(), "can have 12288 there");
            assert_eq!(refusal(&map, allow(1)), None, "a repetition");
            assert_eq!(refusal(&map, Command::CreateVolume(new_volume("new"))), None);
        }
        map.volumes.insert(VolumeId(id), copy.clone());
    }
    let full = refusal(&map, Command::CreateVolume(new_volume("new"))).unwrap();
    assert_says!(full, "has 3072 volumes");
    assert_eq!(
        refusal(&map, Command::CreateVolume(new_volume("v"))),
        None,
        "a repetition"
    );
}

#[test]
fn an_operator_stays_within_the_limits_that_an_administrator_has_set() {
    let (mut cluster, volume) = cluster();
    let change = |max_iops, weight| ServiceCommand::ChangeQos {
        volume,
        max_iops,
        max_bytes_per_second: None,
        burst_ms: None,
        weight,
    };
    let replace = |qos| ServiceCommand::SetQos { volume, qos };
    let qos = |cluster: &Checked| cluster.state.map.volumes[&volume].services.qos;
    cluster.propose_as(&operator(1), change(Some(100), None)).unwrap();
    cluster.propose_as(&operator(1), change(Some(0), None)).unwrap();
    cluster
        .propose_as(&Role::Administrator, change(Some(500), None))
        .unwrap();
    for lifting in [
        change(Some(0), None),
        change(Some(501), Some(5)),
        replace(Qos::default()),
    ] {
        let refusal = cluster.propose_as(&operator(1), lifting).unwrap_err();
        assert_says!(refusal, "limited volume v to 500 IOPS");
    }
    cluster
        .propose_as(&operator(1), change(Some(200), Some(300)))
        .unwrap();

    // A released client repeats the values that it was not given.
    let lighter = Qos {
        weight: 50,
        ..qos(&cluster)
    };
    cluster
        .propose_as(&Role::Administrator, replace(lighter))
        .unwrap();
    cluster
        .propose_as(&operator(1), change(None, Some(51)))
        .unwrap_err();
    cluster.propose_as(&operator(1), change(Some(500), None)).unwrap();
    cluster
        .propose_as(&Role::Administrator, change(Some(0), None))
        .unwrap();
    cluster
        .propose_as(&operator(1), change(Some(9000), None))
        .unwrap();
    assert_eq!((qos(&cluster).max_iops, qos(&cluster).weight), (9000, 50));
    let ceiling = ServiceCommand::SetQosCeiling {
        volume,
        change: PartialQos::default(),
    };
    assert!(!cluster.state.map.role_may(&operator(1), &ceiling.into()));
}

#[test]
fn an_operator_learns_no_names_and_no_secrets_of_other_pools() {
    let (mut cluster, volume) = cluster();
    let store = |number, text: &str| {
        Command::Secret(SecretCommand {
            holder: Holder::Host(host(number)),
            change: SecretChange::Set {
                secrets: [(Kind::Host, Secret::new(format!("DHHC-1:01:{text}:")))].into(),
                replace: false,
                dh_group: None,
            },
        })
    };
    cluster.accept(Command::CreatePool(NewPool {
        name: "private".into(),
        geometry: geometry(1, 1),
        domain: DomainLevel::Node,
        classes: [DriveClass::Tlc].into(),
    }));
    let snapshot = cluster.snapshot(volume, "s");
    let new = Box::new(NewVolume {
        pool: PoolId(2),
        allowed_hosts: [host(7)].into(),
        ..new_volume("hidden")
    });
    let clone = ServiceCommand::Clone {
        volume,
        snapshot,
        new,
        key: None,
    };
    cluster.accept(clone.into());
    cluster.accept(store(7, "right"));
    let refusal = cluster.propose_as(&operator(1), Command::DeleteVolume { volume });
    let seen = format!(
        "{:?} {}",
        cluster.state.map.clone().as_seen_by(&operator(1)),
        refusal.unwrap_err()
    );
    assert_says!(seen, "a clone in another pool");
    assert!(
        ["hidden", "private", "host7"]
            .iter()
            .all(|name| !seen.contains(name)),
        "{seen}"
    );
    assert!(
        cluster
            .state
            .map
            .clone()
            .as_seen_by(&operator(2))
            .has_secrets(&host(7))
    );

    // The CSI driver offers the secrets of a host that it does not see yet.
    let before = cluster.state.secrets.clone();
    let replies = ["right", "wrong"].map(|text| cluster.propose_as(&operator(1), store(7, text)));
    assert!(replies[0].is_ok() && replies[0] == replies[1] && cluster.state.secrets == before);
    assert!(!cluster.state.map.role_may(&operator(1), &store(8, "new")));
}

#[test]
fn only_an_administrator_releases_an_administrators_hold() {
    let (mut cluster, volume) = cluster();
    let snapshot = cluster.snapshot(volume, "s");
    // What the sender claims does not count.
    let add = |name: &str| HoldCommand::Add {
        volume,
        snapshot,
        name: name.to_owned(),
        by_administrator: true,
    };
    let remove = |name: &str| HoldCommand::Remove {
        volume,
        snapshot,
        name: name.to_owned(),
        by_administrator: true,
    };
    for name in ["own", "audit"] {
        cluster.propose_as(&operator(1), add(name)).unwrap();
    }
    cluster.propose_as(&Role::Administrator, add("audit")).unwrap();
    assert_eq!(
        cluster.propose_as(&operator(1), add("audit")),
        Ok(Reply::Unchanged)
    );
    cluster.propose_as(&operator(1), remove("own")).unwrap();
    let refusal = cluster.propose_as(&operator(1), remove("audit")).unwrap_err();
    assert_says!(refusal, "ask an administrator");
    cluster
        .propose_as(&operator(1), Command::Batch(vec![remove("audit").into()]))
        .unwrap();
    assert!(cluster.state.map.volumes[&volume].is_held());
    cluster.propose_as(&Role::Administrator, remove("audit")).unwrap();
    assert!(!cluster.state.map.volumes[&volume].is_held());
}

#[test]
fn only_an_administrator_cuts_the_trash_period_short() {
    let (mut cluster, volume) = cluster();
    let refusal = |cluster: &mut Checked, command: Command| {
        let refused = cluster.propose_as(&operator(1), command).unwrap_err();
        assert_says!(refused, "only an administrator");
    };
    let period = ServiceCommand::SetTrashPeriod {
        pool: PoolId(1),
        seconds: 3600,
    };
    cluster.accept(period.into());
    refusal(&mut cluster, Command::DeleteVolume { volume });
    cluster
        .propose_as(&operator(1), ServiceCommand::Trash { volume, at: 1 })
        .unwrap();
    refusal(&mut cluster, ServiceCommand::Purge { volume }.into());
    refusal(
        &mut cluster,
        Command::Batch(vec![Command::DeleteVolume { volume }]),
    );
    cluster
        .propose_as(&Role::Administrator, ServiceCommand::Purge { volume })
        .unwrap();
    assert!(!cluster.state.map.volumes[&volume].allows(Operation::Untrash));
}
