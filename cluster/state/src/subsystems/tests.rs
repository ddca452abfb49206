use weft_proto::id::VolumeId;
use weft_proto::nqn::Nqn;

use crate::command::NewVolume;
use crate::hash::fnv1a;
use crate::tests::{Checked, geometry, new_volume};
use crate::{Command, Level, Refusal, Reply};

fn cluster(level: Level) -> Checked {
    Checked::cluster_at(level, 3, 256, geometry(1, 1))
}

fn request(name: &str, uuid: u8) -> Command {
    Command::CreateVolume(NewVolume {
        uuid: [uuid; 16],
        ..new_volume(name)
    })
}

fn create(cluster: &mut Checked, name: &str, uuid: u8) -> (VolumeId, String) {
    let Reply::Volume(id) = cluster.accept(request(name, uuid)) else {
        panic!("not a volume");
    };
    (id, cluster.state.map.volumes[&id].subnqn.to_string())
}

fn rename(volume: VolumeId, name: &str) -> Command {
    let name = name.to_owned();
    Command::RenameVolume { volume, name }
}

#[test]
fn the_hash_matches_the_published_test_vectors() {
    assert_eq!(fnv1a("a"), 0xaf63_dc4c_8601_ec8c);
    assert_eq!(fnv1a("foobar"), 0x8594_4171_f739_67e8);
}

#[test]
fn a_reused_name_gets_another_nqn_each_time() {
    let mut cluster = cluster(Level::RECOVERY);
    for (uuid, suffix) in [(1, ""), (2, ":0202020202020202"), (0xab, ":abababababababab")] {
        let (volume, subnqn) = create(&mut cluster, "v", uuid);
        assert_eq!(subnqn, format!("nqn.2026-01.example:v{suffix}"));
        assert_eq!(create(&mut cluster, "v", uuid), (volume, subnqn), "a retry");
        cluster.accept(Command::DeleteVolume { volume });
    }
    assert_eq!(create(&mut cluster, "w", 4).1, "nqn.2026-01.example:w");
}

#[test]
fn a_renamed_volume_keeps_its_nqn_to_itself() {
    let mut cluster = cluster(Level::RECOVERY);
    let first = create(&mut cluster, "a", 1);
    assert_eq!(cluster.accept(rename(first.0, "b")), Reply::Applied);
    assert_eq!(cluster.accept(rename(first.0, "b")), Reply::Unchanged);
    assert_eq!(create(&mut cluster, "a", 1), first, "a late retry");
    let (second, subnqn) = create(&mut cluster, "a", 2);
    assert_eq!(subnqn, "nqn.2026-01.example:a:0202020202020202");
    assert_eq!(
        cluster.refuse(rename(second, "b")),
        Refusal::NameTaken("b".into())
    );
    assert!(matches!(
        cluster.refuse(rename(second, "a:b")),
        Refusal::Invalid { .. }
    ));
    for volume in [first.0, second] {
        cluster.accept(Command::DeleteVolume { volume });
    }
    assert_eq!(cluster.refuse(rename(second, "c")), Refusal::NoSuchVolume(second));
    assert_ne!(create(&mut cluster, "a", 3).1, first.1);
}

#[test]
fn long_names_and_their_nqns_are_bounded() {
    let mut cluster = cluster(Level::RECOVERY);
    create(&mut cluster, &"x".repeat(128), 1);
    cluster.refuse(request(&"x".repeat(129), 2));
    cluster.refuse(Command::CreateVolume(NewVolume {
        subnqn: format!("nqn.{}", "x".repeat(214)).parse().unwrap(),
        ..new_volume("v")
    }));
}

#[test]
fn a_host_with_a_control_character_can_be_removed_but_no_longer_added() {
    let mut cluster = cluster(Level::HEALING);
    let (volume, _) = create(&mut cluster, "v", 1);
    let host: Nqn = "nqn.host\r".parse().unwrap();
    let allow = Command::AllowHost {
        volume,
        host: host.clone(),
        shared: None,
    };
    cluster.accept(allow.clone());
    cluster.state.map.level = Level::RECOVERY;
    assert_eq!(
        cluster.accept(Command::DisallowHost { volume, host }),
        Reply::Applied
    );
    assert!(matches!(cluster.refuse(allow), Refusal::Invalid { .. }));
}

#[test]
fn below_level_3_the_released_rules_apply() {
    let mut cluster = cluster(Level::HEALING);
    let (volume, subnqn) = create(&mut cluster, "v", 1);
    assert!(matches!(
        cluster.refuse(rename(volume, "w")),
        Refusal::NeedsLevel { .. }
    ));
    cluster.accept(Command::DeleteVolume { volume });
    assert_eq!(create(&mut cluster, "v", 2).1, subnqn);
    assert!(cluster.state.retired_nqns.is_empty());
    create(&mut cluster, &"x".repeat(64), 3);
    let refusal = cluster.refuse(request(&"x".repeat(65), 4));
    weft_message::assert_says!(refusal, "weft upgrade finish");
}
