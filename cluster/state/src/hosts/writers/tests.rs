use weft_proto::id::{NodeId, VolumeId};
use weft_proto::nqn::Nqn;

use super::guest_of_node;
use crate::hosts::{CSI_PREFIX, MOUNT_PREFIX};
use crate::tests::{Checked, geometry, new_volume};
use crate::{Command, Level};

const VOLUME: VolumeId = VolumeId(1);

fn cluster_with(name: &str, level: Level) -> Checked {
    let mut cluster = Checked::cluster(3, 256, geometry(2, 1));
    cluster.state.map.level = level;
    let mut new = new_volume(name);
    new.allowed_hosts.clear();
    new.labels.insert("project".to_owned(), "p".to_owned());
    cluster.accept(Command::CreateVolume(new));
    cluster
}

fn allow(host: &str, shared: Option<bool>) -> Command {
    Command::AllowHost {
        volume: VOLUME,
        host: host.parse().unwrap(),
        shared,
    }
}

/// Returns two machines of each kind.
fn names(cluster: &Checked) -> [[String; 2]; 5] {
    let id = cluster.state.map.cluster.as_ref().unwrap().id;
    [
        [1, 2].map(|number| format!("nqn.2026-11.org.example:{number}")),
        [1, 2].map(|number| format!("{MOUNT_PREFIX}m{number}:0")),
        [1, 2].map(|number| format!("{CSI_PREFIX}node{number}")),
        [1, 2].map(|number| guest_of_node(id, NodeId(number)).to_string()),
        [1, 2].map(|number| format!("nqn.2026-11.io.weft:{id}:adapter:a{number}:0")),
    ]
}

#[test]
fn no_kind_of_host_joins_another_unless_it_asks_to_share() {
    let kinds = names(&cluster_with("v", Level::MAX));
    for [first, _] in &kinds {
        for [_, second] in &kinds {
            let mut cluster = cluster_with("v", Level::MAX);
            cluster.accept(allow(first, Some(false)));
            cluster.refuses(allow(second, Some(false)), &format!("in use by {first}"));
            cluster.accept(allow(second, Some(true)));
            // The migration ends.
            cluster.accept(Command::DisallowHost {
                volume: VOLUME,
                host: first.parse().unwrap(),
            });
            cluster.refuses(allow(first, Some(false)), &format!("in use by {second}"));
        }
    }
}

#[test]
fn a_volume_with_several_hosts_stays_shared_and_takes_no_mount() {
    let mut cluster = cluster_with("v", Level::PROTECTION);
    let [[first, second], [mount, _], ..] = names(&cluster);
    cluster.accept(allow(&first, None));
    cluster.accept(allow(&second, None));
    cluster.state.map.level = Level::MAX;
    cluster
        .state
        .apply(allow(&first, Some(false)))
        .accepted()
        .unwrap();
    cluster.accept(allow("nqn.2026-11.org.example:3", Some(false)));
    cluster.refuses(allow(&mount, Some(false)), "second writer");
}

#[test]
fn the_drivers_of_the_former_release_migrate_and_its_command_line_is_refused() {
    let mut cluster = cluster_with("v", Level::MAX);
    let [[first, second], own @ ..] = names(&cluster);
    cluster.accept(allow(&first, None));
    cluster.refuses(allow(&second, None), "second writer");
    cluster.refuses(allow(&own[2][0], None), "second writer");
    let mut cluster = cluster_with("v", Level::MAX);
    for host in own.as_flattened() {
        cluster.accept(allow(host, None));
    }

    let mut cinder = cluster_with("volume-1", Level::MAX);
    cinder.accept(allow(&first, None));
    cinder.refuses(allow(&second, Some(false)), "second writer");
    cinder.accept(allow(&second, None));
}

#[test]
fn a_machine_is_one_writer_under_all_its_names() {
    let mut cluster = cluster_with("v", Level::MAX);
    let plain: Nqn = format!("{MOUNT_PREFIX}m:0").parse().unwrap();
    let keyed = plain.with_key(b"key", "").unwrap().public();
    cluster.accept(allow(plain.as_str(), Some(false)));
    cluster.accept(allow(keyed.as_str(), Some(false)));
}
