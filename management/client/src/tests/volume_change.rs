//! Changes of a volume, proposed to a state that stands for the leader's.

use std::future::ready;

use weft_proto::compression::Compression;
use weft_state::security::Role;
use weft_state::{ClusterState, Command, Level, Reply};

use super::*;

const VOLUME: VolumeId = VolumeId(1);

/// Has the 1+1 volume `v` of 2 MiB, and the volume `taken` in another pool.
fn leader() -> ClusterState {
    let mut map = map();
    map.level = Level::MAX;
    map.volumes.get_mut(&VOLUME).unwrap().size_bytes = 2 << 20;
    let mut pool = map.pools[&PoolId(1)].clone();
    pool.id = PoolId(2);
    let mut other = map.volumes[&VOLUME].clone();
    other.id = VolumeId(2);
    other.pool = pool.id;
    other.name = "taken".into();
    map.pools.insert(pool.id, pool);
    map.volumes.insert(other.id, other);
    let mut state = ClusterState::default();
    state.map = map;
    state
}

/// Returns a valid change of four settings, after `edit`.
fn change(edit: impl FnOnce(&mut VolumeChange)) -> VolumeChange {
    let mut change = VolumeChange {
        name: Some("w".into()),
        size_bytes: Some(4 << 20),
        compression: Some(Compression::Lz4),
        ..VolumeChange::default()
    };
    change.qos.weight = Some(7);
    edit(&mut change);
    change
}

fn execute(
    map: ClusterMap,
    role: &Role,
    change: &VolumeChange,
    mut propose: impl FnMut(Command) -> Result<Reply>,
) -> Result<()> {
    let map = map.as_seen_by(role);
    let plan = change.plan(&map, &map.volumes[&VOLUME])?;
    plan.execute(Some(role), |command| ready(propose(command)))
        .now_or_never()
        .unwrap()
}

#[track_caller]
fn expect_no_change(mut state: ClusterState, role: &Role, change: &VolumeChange, text: &str) -> Error {
    let before = state.map.clone();
    let error = execute(before.clone(), role, change, |command| Ok(state.apply(command))).unwrap_err();
    weft_message::assert_says!(error.message(), text);
    assert_eq!(state.map, before);
    error
}

#[test]
fn valid_change_is_one_log_entry() {
    let mut state = leader();
    let mut entries = 0;
    execute(
        state.map.clone(),
        &Role::Administrator,
        &change(|_| ()),
        |command| {
            entries += 1;
            Ok(state.apply(command))
        },
    )
    .unwrap();
    let volume = &state.map.volumes[&VOLUME];
    assert_eq!(entries, 1);
    assert_eq!(volume.name, "w");
    assert_eq!(volume.size_bytes, 4 << 20);
    assert_eq!(volume.services.compression, Compression::Lz4);
    assert_eq!(volume.services.qos.weight, 7);
}

#[test]
fn one_bad_setting_changes_nothing() {
    for (bad, text) in [
        (change(|bad| bad.qos.max_iops = Some(1)), "IOPS limit"),
        (change(|bad| bad.size_bytes = Some(1 << 20)), "cannot shrink"),
        (change(|bad| bad.size_bytes = Some(1 << 60)), "maximum size"),
        (change(|bad| bad.name = Some("taken".into())), "taken"),
        (
            change(|bad| bad.geometry = Geometry::new(8, 2)),
            "needs 10 servers",
        ),
    ] {
        expect_no_change(leader(), &Role::Administrator, &bad, text);
    }
}

#[test]
fn missing_feature_changes_nothing() {
    let mut state = leader();
    state.map.level = Level::FLOOR;
    expect_no_change(
        state,
        &Role::Administrator,
        &change(|change| change.guarantee = Some(true)),
        "weft upgrade finish",
    );
}

#[test]
fn refusal_of_a_lesser_role_changes_nothing() {
    let operator = Role::VolumeOperator([PoolId(1)].into());
    let reencode = change(|change| change.geometry = Geometry::new(1, 1));
    assert!(expect_no_change(leader(), &operator, &reencode, "erasure code").is_denial());
    // The operator's map lacks the volume that has this name.
    let rename = change(|change| change.name = Some("taken".into()));
    assert!(!expect_no_change(leader(), &operator, &rename, "taken").is_denial());
    assert!(expect_no_change(leader(), &Role::ReadOnly, &rename, "read-only").is_denial());
}

#[test]
fn nothing_follows_a_reencoding_without_room() {
    let change = change(|change| change.geometry = Geometry::new(1, 1));
    let result = execute(leader().map, &Role::Administrator, &change, |command| {
        assert!(matches!(command, Command::SetGeometry { .. }), "{command:?}");
        Ok(Reply::Refused(Refusal::WouldNotFit {
            pool: "default".into(),
            needed_mib: 2,
            available_mib: 1,
        }))
    });
    weft_message::assert_says!(result.unwrap_err().message(), "would need");
}

#[test]
fn a_guarantee_without_room_changes_nothing() {
    let operator = Role::VolumeOperator([PoolId(1)].into());
    let no_room = || Reply::Refused(Refusal::Conflict("no room".into()));
    // The pool has no room for the guarantee, or has room only for the volume's present size.
    for (role, fits_now) in [
        (&Role::Administrator, false),
        (&Role::Administrator, true),
        (&operator, true),
    ] {
        let mut state = leader();
        let before = state.map.volumes[&VOLUME].clone();
        let change = change(|change| change.guarantee = Some(true));
        let result = execute(state.map.clone(), role, &change, |command| {
            Ok(match command {
                Command::Batch(_) => panic!("{command:?} follows a refusal"),
                Command::ResizeVolume { .. } => no_room(),
                _ if !fits_now => no_room(),
                _ => state.apply(command),
            })
        });
        assert_eq!(result, Err(Error::refused("no room")));
        let after = state.map.volumes.get_mut(&VOLUME).unwrap();
        assert!(!after.is_guaranteed());
        after.services.extra.guarantee = None;
        assert_eq!(*after, before);
    }
}

#[test]
fn race_reports_what_was_applied() {
    let mut state = leader();
    let stale = state.map.clone();
    state.apply(Command::ResizeVolume {
        volume: VOLUME,
        size_bytes: 8 << 20,
    });
    let error = execute(stale, &Role::Administrator, &change(|_| ()), |command| {
        Ok(state.apply(command))
    })
    .unwrap_err();
    let outcomes = "; applied: limits, compression, name; not applied: size";
    weft_message::assert_says!(error.message(), format!("{outcomes}$"));
}

#[test]
fn lost_leader_reports_what_is_in_doubt() {
    let change = change(|change| change.geometry = Geometry::new(1, 1));
    for (replies, first, rest) in [
        (0, "possibly applied", "not applied"),
        (1, "applied", "possibly applied"),
    ] {
        let mut replies = std::iter::repeat_n(Reply::Applied, replies);
        let propose = |_| replies.next().ok_or_else(|| Error::unreachable("no leader"));
        let error = execute(leader().map, &Role::Administrator, &change, propose).unwrap_err();
        let message = format!("no leader; {first}: erasure code; {rest}: limits, size, compression, name");
        assert_eq!(error, Error::unreachable(message));
    }
}

#[test]
fn concurrent_changes_of_different_limits_both_stay() {
    let mut state = leader();
    let seen = state.map.clone();
    let mut changes = [VolumeChange::default(), VolumeChange::default()];
    changes[0].qos.max_iops = Some(500);
    changes[1].qos.weight = Some(7);
    for change in &changes {
        execute(seen.clone(), &Role::Administrator, change, |command| {
            Ok(state.apply(command))
        })
        .unwrap();
    }
    let qos = state.map.volumes[&VOLUME].services.qos;
    assert_eq!((qos.max_iops, qos.weight), (500, 7));
}
