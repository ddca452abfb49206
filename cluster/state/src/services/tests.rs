//! The commands of data services. Every invariant is checked after each.

mod selections;
mod transfers;

use std::collections::BTreeSet;

use weft_proto::band::BandPurpose;
use weft_proto::compression::Compression;
use weft_proto::id::{Epoch, NodeId, PoolId, SnapshotId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_proto::nvme::reservation::table::{Notice, ReservationTable};

use super::snapshots::SNAPSHOTS_PER_VOLUME_MAX;
use crate::command::NewVolume;
use crate::command::security::Role;
use crate::command::services::{NewSnapshot, ServiceCommand as C};
use crate::map::Phase;
use crate::map::qos::Qos;
use crate::map::services::{SnapshotState, WrappedKey};
use crate::model::clones::CHAIN_FLATTENED_ABOVE;
use crate::model::record::Services;
use crate::tests::{Checked, geometry, new_volume};
use crate::{Command, Level, Reply};

const FIRST: SnapshotId = SnapshotId(1);

/// A cluster with two volumes that are served.
fn serving() -> (Checked, VolumeId, VolumeId) {
    let mut cluster = Checked::cluster(3, 1024, geometry(2, 1));
    let (a, b) = (cluster.volume("a"), cluster.volume("b"));
    cluster.serve(a, 1);
    cluster.serve(b, 2);
    (cluster, a, b)
}

impl Checked {
    fn services(&self, volume: VolumeId) -> &Services {
        &self.state.map.volumes[&volume].services
    }

    fn states(&self, volume: VolumeId) -> Vec<SnapshotState> {
        self.services(volume)
            .snapshots
            .values()
            .map(|snapshot| snapshot.state)
            .collect()
    }

    pub(crate) fn confirm(&mut self, volume: VolumeId) -> SnapshotId {
        let (epoch, snapshot) = (Epoch(1), SnapshotId(self.services(volume).last_snapshot));
        self.accept(
            C::ConfirmSnapshot {
                volume,
                epoch,
                snapshot,
            }
            .into(),
        );
        snapshot
    }

    pub(crate) fn snapshot(&mut self, volume: VolumeId, name: &str) -> SnapshotId {
        self.accept(create(name, &[volume]));
        self.confirm(volume)
    }

    pub(crate) fn cloned(&mut self, volume: VolumeId, snapshot: SnapshotId, name: &str) -> VolumeId {
        let new = Box::new(new_volume(name));
        match self.accept(
            C::Clone {
                volume,
                snapshot,
                new,
                key: None,
            }
            .into(),
        ) {
            Reply::Volume(id) => id,
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    pub(crate) fn refuses(&mut self, command: impl Into<Command>, text: &str) {
        let refusal = self.refuse(command.into()).to_string();
        weft_message::assert_says!(refusal, text);
    }

    fn run_due(&mut self, now: u64) {
        // The cluster has been up since 1970.
        self.accept(Command::Tick {
            uptime: now,
            time: now,
        });
        for command in self.state.map.due_services(now) {
            self.accept(command);
        }
    }
}

fn create(name: &str, volumes: &[VolumeId]) -> Command {
    let hash = name
        .bytes()
        .fold(0, |hash: u128, byte| hash.wrapping_mul(257) ^ u128::from(byte));
    let uuid = |volume: &VolumeId| (*volume, (hash << 32 | u128::from(volume.0) << 16).to_be_bytes());
    Command::Service(C::CreateSnapshot(NewSnapshot {
        name: name.to_owned(),
        volumes: volumes.iter().map(uuid).collect(),
        at: 1,
        schedule: None,
    }))
}

fn host() -> Nqn {
    "nqn.2026-01.example:host".parse().unwrap()
}

#[test]
fn a_group_is_cut_when_all_hold_and_ready_when_all_confirm() {
    use SnapshotState::{Confirmed, Cut, Held, Ready};
    let (mut cluster, a, b) = serving();
    let (epoch, snapshot) = (Epoch(1), FIRST);
    cluster.accept(create("s", &[a, b]));
    assert_eq!(cluster.accept(create("s", &[a, b])), Reply::Unchanged);
    cluster.accept(
        C::HoldSnapshot {
            volume: a,
            epoch,
            snapshot,
        }
        .into(),
    );
    cluster.confirm(a);
    assert_eq!(cluster.states(a), [Held(epoch)]);
    cluster.accept(
        C::HoldSnapshot {
            volume: b,
            epoch,
            snapshot,
        }
        .into(),
    );
    cluster.confirm(a);
    assert_eq!([cluster.states(a), cluster.states(b)], [[Confirmed], [Cut]]);
    let new = Box::new(new_volume("c"));
    cluster.refuses(
        C::Clone {
            volume: a,
            snapshot,
            new,
            key: None,
        },
        "still being taken",
    );
    cluster.confirm(b);
    cluster.accept(
        C::AbortSnapshot {
            volume: a,
            epoch,
            snapshot,
        }
        .into(),
    );
    assert_eq!([cluster.states(a), cluster.states(b)], [[Ready], [Ready]]);
    cluster.accept(C::DeleteSnapshot { volume: a, snapshot }.into());
    assert_eq!((cluster.states(a), cluster.states(b)), (vec![], vec![Ready]));
}

#[test]
fn a_group_is_given_up_as_a_whole() {
    let (epoch, snapshot) = (Epoch(1), FIRST);
    let (_, volume, _) = serving();
    for ending in [
        C::AbortSnapshot {
            volume,
            epoch,
            snapshot,
        }
        .into(),
        C::DeleteSnapshot { volume, snapshot }.into(),
        C::Trash { volume, at: 1 }.into(),
        Command::DeleteVolume { volume },
    ] {
        let (mut cluster, a, b) = serving();
        cluster.accept(create("s", &[a, b]));
        let stale = C::AbortSnapshot {
            volume,
            epoch: Epoch(0),
            snapshot,
        };
        cluster.refuses(stale, "stale");
        cluster.accept(ending);
        assert_eq!(cluster.states(b), []);
    }
}

#[test]
fn a_recovered_snapshot_neither_waits_for_its_group_nor_goes_with_it() {
    let (epoch, snapshot) = (Epoch(1), FIRST);
    let (_, volume, _) = serving();
    for ending in [
        None,
        Some(C::AbortSnapshot {
            volume,
            epoch,
            snapshot,
        }),
        Some(C::DeleteSnapshot { volume, snapshot }),
    ] {
        let (mut cluster, a, b) = serving();
        cluster.accept(create("s", &[a, b]));
        for volume in cluster.state.map.volumes.values_mut() {
            volume.services = volume.services.for_root().recovered();
        }
        if let Some(ending) = ending {
            cluster.accept(ending.into());
        }
        cluster.confirm(b);
        assert_eq!(cluster.states(b), [SnapshotState::Ready]);
    }
}

#[test]
fn a_recovered_volume_takes_its_unconfirmed_snapshots_to_the_trash() {
    let (mut cluster, volume, _) = serving();
    let snapshot = cluster.snapshot(volume, "s");
    cluster.cloned(volume, snapshot, "clone");
    let base = cluster.state.map.volumes.get_mut(&volume).unwrap();
    base.services = base.services.for_root().recovered();
    cluster.accept(C::Trash { volume, at: 1 }.into());
    assert_eq!(cluster.states(volume), [SnapshotState::Recovered]);
}

#[test]
fn a_base_stays_for_its_clones_and_a_long_chain_is_flattened() {
    let (mut cluster, a, _) = serving();
    let snapshot = cluster.snapshot(a, "s");
    let clone = cluster.cloned(a, snapshot, "c");
    assert_eq!(cluster.cloned(a, snapshot, "c"), clone);
    cluster.refuses(C::DeleteSnapshot { volume: a, snapshot }, "weft volume flatten c");
    cluster.refuses(Command::DeleteVolume { volume: a }, "has the clone c");
    cluster.accept(C::Trash { volume: a, at: 5 }.into());
    assert_eq!(cluster.state.map.due_services(u64::MAX), []);
    let mut top = clone;
    for depth in 1..=CHAIN_FLATTENED_ABOVE + 1 {
        assert_eq!(
            cluster.services(top).cloned_from().unwrap().is_flattening,
            depth > CHAIN_FLATTENED_ABOVE
        );
        cluster.serve(top, 3);
        let snapshot = cluster.snapshot(top, "s");
        top = cluster.cloned(top, snapshot, &format!("c{depth}"));
    }
    let epoch = Epoch(1);
    cluster.accept(C::ConfirmFlatten { volume: clone, epoch }.into());
    assert_eq!(cluster.state.map.due_services(5), [C::Purge { volume: a }.into()]);
}

#[test]
fn no_host_is_attached_across_a_revert() {
    let (mut cluster, volume, _) = serving();
    let (snapshot, request, epoch) = (cluster.snapshot(volume, "s"), 9, Epoch(1));
    let (revert, allow) = (
        C::Revert {
            volume,
            snapshot,
            request,
        },
        Command::AllowHost {
            volume,
            host: host(),
            shared: None,
        },
    );
    cluster.accept(allow.clone());
    cluster.refuses(revert.clone(), "weft volume detach a");
    cluster.accept(Command::DisallowHost { volume, host: host() });
    cluster.accept(revert.clone().into());
    cluster.refuses(allow.clone(), "being reverted");
    cluster.refuses(create("t", &[volume]), "being reverted");
    cluster.refuses(C::DeleteSnapshot { volume, snapshot }, "being reverted");
    cluster.accept(
        C::ConfirmRevert {
            volume,
            epoch,
            request,
        }
        .into(),
    );
    cluster.accept(allow);
    assert_eq!(
        cluster.accept(revert.into()),
        Reply::Unchanged,
        "a late repetition"
    );
}

#[test]
fn a_schedule_takes_one_snapshot_in_each_interval_and_keeps_those_in_use() {
    let (mut cluster, volume, _) = serving();
    let every_seconds = 3600;
    cluster.accept(
        C::SetSchedule {
            volume,
            every_seconds,
            keep: 2,
        }
        .into(),
    );
    for now in (86_400..86_400 + 6 * 3600).step_by(600) {
        cluster.run_due(now);
        if cluster.confirm(volume) == FIRST {
            cluster.cloned(volume, FIRST, "c");
        }
    }
    let names: Vec<&str> = cluster
        .services(volume)
        .snapshots
        .values()
        .map(|found| &*found.name)
        .collect();
    assert_eq!(
        names,
        ["00", "04", "05"].map(|hour| format!("auto-1h-19700102T{hour}0000Z"))
    );
    cluster.accept(
        C::SetSchedule {
            volume,
            every_seconds,
            keep: 0,
        }
        .into(),
    );
    assert_eq!(
        (
            cluster.state.map.due_services(1 << 20),
            cluster.states(volume).len()
        ),
        (vec![], 3)
    );
    cluster.refuses(
        C::SetSchedule {
            volume,
            every_seconds: 0,
            keep: 1,
        },
        "from 5s to 366d",
    );
}

#[test]
fn a_trashed_volume_frees_its_name_and_comes_back_until_its_time_is_over() {
    let (mut cluster, volume, _) = serving();
    let pool = cluster.state.map.volumes[&volume].pool;
    cluster.accept(C::SetTrashPeriod { pool, seconds: 60 }.into());
    cluster.accept(Command::AllowHost {
        volume,
        host: host(),
        shared: None,
    });
    cluster.accept(C::Trash { volume, at: 120 }.into());
    cluster.run_due(120);
    cluster.refuses(
        Command::AllowHost {
            volume,
            host: host(),
            shared: None,
        },
        "weft trash restore a.deleted-1",
    );
    let mut again = new_volume("a");
    again.uuid = [77; 16];
    cluster.accept(Command::CreateVolume(again));
    let restore = |name: &str| C::Restore {
        volume,
        name: name.to_owned(),
    };
    cluster.refuses(restore("a"), "taken");
    assert_eq!(cluster.state.map.due_services(179), []);
    cluster.accept(Command::Tick {
        uptime: 181,
        time: 180,
    });
    let purge = cluster.state.map.due_services(180).remove(0);
    cluster.accept(restore("a2").into());
    cluster.refuses(purge, "not in the trash");
    cluster.accept(C::Trash { volume, at: 240 }.into());
    cluster.run_due(240);
    cluster.run_due(301);
    assert!(matches!(
        cluster.state.map.volumes[&volume].phase,
        Phase::Deleting { .. }
    ));
}

#[test]
fn counts_and_rates_have_limits() {
    let (mut cluster, volume, _) = serving();
    for number in 0..SNAPSHOTS_PER_VOLUME_MAX {
        assert_eq!(
            cluster.state.apply(create(&number.to_string(), &[volume])),
            Reply::Applied
        );
    }
    cluster.refuses(create("more", &[volume]), "1024 snapshots");
    assert!(matches!(
        cluster.grant(volume, BandPurpose::User, weft_proto::band::ChunkSize::Mib1),
        Reply::Bands(_)
    ));
    cluster.refuses(create("none", &[]), "at least one");
    let many: Vec<VolumeId> = (1..=65).map(VolumeId).collect();
    cluster.refuses(create("many", &many), "at most 64");
    let qos = Qos {
        max_iops: 9,
        ..Qos::default()
    };
    cluster.refuses(C::SetQos { volume, qos }, "9 is not from 10");
}

#[test]
fn owners_confirm_and_operators_keep_to_their_pools() {
    let (mut cluster, a, b) = serving();
    let pool = cluster.state.map.volumes[&a].pool;
    cluster.state.map.volumes.get_mut(&b).unwrap().pool = PoolId(9);
    let (map, operator) = (&cluster.state.map, Role::VolumeOperator(BTreeSet::from([pool])));
    let confirm = Command::from(C::ConfirmFlatten {
        volume: a,
        epoch: Epoch(1),
    });
    let may = |command: &Command| {
        let nodes = [1, 2].map(|node| map.node_may(NodeId(node), command));
        let roles =
            [&Role::Administrator, &operator, &Role::ReadOnly].map(|role| map.role_may(role, command));
        (nodes, roles)
    };
    assert_eq!(may(&confirm), ([true, false], [false; 3]));
    assert_eq!(may(&create("s", &[a])), ([false; 2], [true, true, false]));
    let mut new = Box::new(new_volume("c"));
    new.subnqn = format!(
        "nqn.2026-11.io.weft:{}:volume:c",
        map.cluster.as_ref().unwrap().id
    )
    .parse()
    .unwrap();
    let clone = |volume| {
        Command::from(C::Clone {
            volume,
            snapshot: FIRST,
            new: new.clone(),
            key: None,
        })
    };
    assert!(map.role_may(&operator, &clone(a)));
    for foreign in [
        create("s", &[a, b]),
        clone(b),
        C::SetTrashPeriod { pool, seconds: 1 }.into(),
    ] {
        assert_eq!(may(&foreign), ([false; 2], [true, false, false]));
    }
}

#[test]
fn a_previous_key_is_needed_until_a_root_has_the_new_wrapping() {
    let (mut cluster, ..) = serving();
    let [one, two, three] = ["1", "2", "3"].map(|digit| WrappedKey {
        cluster_key: digit.repeat(16),
        wrapped: digit.to_owned(),
    });
    let (new, key) = (Box::new(new_volume("secret")), one.clone());
    let Reply::Volume(volume) = cluster.accept(C::CreateEncrypted { new, key }.into()) else {
        panic!("a volume is created");
    };
    cluster.serve(volume, 3);
    let (snapshot, new, epoch) = (cluster.snapshot(volume, "s"), Box::new(new_volume("c")), Epoch(1));
    cluster.refuses(
        C::Clone {
            volume,
            snapshot,
            new,
            key: None,
        },
        "needs one",
    );
    for (command, needed) in [
        (
            C::Rewrap {
                volume,
                epoch,
                key: two.clone(),
            },
            "1",
        ),
        (
            C::SetClusterKey {
                id: two.cluster_key.clone(),
            },
            "1",
        ),
        (
            C::Rewrap {
                volume,
                epoch,
                key: two.clone(),
            },
            "12",
        ),
        (
            C::SetClusterKey {
                id: three.cluster_key.clone(),
            },
            "12",
        ),
        (
            C::Rewrap {
                volume,
                epoch,
                key: three.clone(),
            },
            "12",
        ),
        (
            C::ConfirmKey {
                volume,
                epoch,
                key: one,
            },
            "12",
        ),
        (
            C::ConfirmKey {
                volume,
                epoch,
                key: two,
            },
            "2",
        ),
        (
            C::Rewrap {
                volume,
                epoch,
                key: three,
            },
            "23",
        ),
    ] {
        cluster.accept(command.clone().into());
        let found: String = cluster
            .state
            .map
            .needed_keys()
            .keys()
            .map(|id| &id[..1])
            .collect();
        assert_eq!(found, needed, "{command:?}");
    }
}

#[test]
fn compression_comes_from_the_pool_and_raises_its_reserve_for_good() {
    let mut cluster = Checked::cluster(3, 1 << 20, geometry(2, 1));
    let wanted = NewVolume {
        compression: Some(Compression::Off),
        ..new_volume("plain")
    };
    assert_eq!(Command::CreateVolume(wanted.clone()).level(), Level::SERVICES);
    cluster.state.map.level = Level::SERVICES;
    let (pool, compression) = (wanted.pool, Compression::Zstd);
    cluster.accept(C::SetPoolCompression { pool, compression }.into());
    cluster.accept(Command::CreateVolume(wanted));
    let map_reserve_mib = |cluster: &Checked| {
        let space = cluster.state.pool_space(&cluster.state.map.pools[&pool]);
        space.internal_reserve_mib * 1000 / space.allocatable_mib
    };
    assert_eq!(map_reserve_mib(&cluster), 6);
    let volume = cluster.volume("inherits");
    assert_eq!(cluster.services(volume).compression, Compression::Zstd);
    let compression = Compression::Off;
    cluster.accept(C::SetCompression { volume, compression }.into());
    assert_eq!(map_reserve_mib(&cluster), 38);
}

#[test]
fn reservations_change_in_order_and_under_the_owners_epoch() {
    use weft_proto::id::HostId;
    use weft_proto::nvme::log::ReservationNotificationType;

    let (mut cluster, volume, _) = serving();
    let notice = Notice {
        host: HostId([1; 16]),
        kind: ReservationNotificationType::RESERVATION_RELEASED,
    };
    let set = |epoch, serial: u64| {
        let table = ReservationTable::restore(serial as u32, [(notice.host, serial)].into(), None).unwrap();
        C::SetReservations {
            volume,
            epoch: Epoch(epoch),
            serial,
            table,
            notices: vec![notice],
        }
    };
    cluster.refuses(set(0, 1), "stale");
    cluster.refuses(set(1, 2), "does not follow");
    for serial in 1..=40 {
        cluster.accept(set(1, serial).into());
    }
    assert_eq!(cluster.accept(set(1, 39).into()), Reply::Unchanged);
    let known = &cluster.services(volume).reservations;
    assert_eq!(
        (
            known.table.generation(),
            known.notices_after(38).count(),
            known.notices.len()
        ),
        (40, 2, 16)
    );
}
