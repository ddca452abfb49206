//! Replication between two modelled sites. Every invariant is checked after each command.

mod random;
mod selection;
mod sites;
mod worst_day;

use std::collections::BTreeSet;

use weft_message::assert_says;
use weft_proto::id::{NodeId, VolumeId};

use super::pairing::Step;
use crate::command::replication::{Outcome, ReplicationCommand as C};
use crate::command::security::Replicable;
use crate::command::services::{HoldCommand, NewSnapshot, ServiceCommand};
use crate::health::assess;
use crate::map::replication::PointId;
use crate::map::salvage::Loss;
use crate::map::services::Base;
use crate::model::Kind;
use crate::report::{AgentReport, Reports};
use crate::{Command, Level, Reply};
use sites::{A, B, BLOCKS, OneSite, Sites};

/// Two sites, of which `B` has a complete point of `A`.
fn replicated() -> Sites {
    let mut sites = Sites::new();
    sites.write(A, 0, 0);
    sites.write(A, 1, 3);
    sites.cycle(B);
    sites
}

fn naming(volumes: impl IntoIterator<Item = VolumeId>) -> Replicable {
    Replicable {
        volumes: volumes.into_iter().collect(),
        selector: None,
    }
}

fn is_open(command: &Command, granted: impl IntoIterator<Item = VolumeId>) -> bool {
    command.is_open_to_second_site(&Default::default(), &naming(granted))
}

fn failure(step: Step) -> String {
    match step {
        Step::Report(Outcome::Failed(reason)) => reason.into(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_replica_refuses_all_that_would_use_or_change_its_live_contents() {
    let mut sites = replicated();
    let site = &mut sites.sites[B];
    let volume = site.ids[0];
    let (_, snapshot, _) = site.volume(0).services.points().next().unwrap();
    let new = NewSnapshot {
        name: "s".into(),
        volumes: [(volume, [7; 16])].into(),
        at: 1,
        schedule: None,
    };
    let host = "nqn.2026-01.example:host".parse().unwrap();
    let commands: [Command; 7] = [
        Command::AllowHost {
            volume,
            host,
            shared: None,
        },
        Command::ResizeVolume {
            volume,
            size_bytes: 1 << 40,
        },
        Command::DeleteVolume { volume },
        ServiceCommand::Trash { volume, at: 1 }.into(),
        ServiceCommand::Revert {
            volume,
            snapshot,
            request: 5,
        }
        .into(),
        ServiceCommand::CreateSnapshot(new.clone()).into(),
        HoldCommand::Create {
            new,
            reader: "export".into(),
            is_temporary: true,
        }
        .into(),
    ];
    for command in commands {
        site.refuses(command, "is a replica");
    }
    site.refuses(
        ServiceCommand::DeleteSnapshot { volume, snapshot },
        "may need the snapshot",
    );
    site.cluster
        .accept(HoldCommand::Retire { volume, snapshot }.into());
    assert!(site.group().recovery_point().is_some());
}

#[test]
fn a_planned_failover_and_its_failback_lose_nothing() {
    let mut sites = replicated();
    for (from, to) in [(A, B), (B, A), (A, B)] {
        sites.write(from, 1, 2);
        let written = sites.sites[from].contents();
        assert_says!(sites.promote(to).unwrap_err(), "the other site is not demoted");
        sites.demote(from);
        assert!(sites.promote(to).is_err(), "no root has recorded the demotion");
        sites.settle();
        sites.cycle(to);
        assert!(sites.sites[to].group().has_final_point());
        assert_says!(
            sites.promote(from).unwrap_err(),
            "the other site may be the primary"
        );
        sites.promote(to).unwrap();
        sites.settle();
        assert_eq!(sites.sites[to].contents(), written);
        assert_eq!(
            sites.cycle(from),
            0,
            "the former primary has the contents already"
        );
        assert!(sites.sites[from].diverged().is_empty());
    }
}

#[test]
fn a_forced_promotion_drops_a_half_copied_point_and_the_failback_keeps_the_diverged_writes() {
    let mut sites = replicated();
    let complete = sites.sites[A].contents();
    sites.write(A, 0, 1);
    sites.write(A, 1, 1);
    let mut run = sites.begin(B).unwrap();
    assert!(sites.copy_block(&mut run) && sites.copy_block(&mut run));
    assert_ne!(sites.sites[B].contents(), complete);
    sites.force(B);
    sites.settle();
    assert_eq!(sites.sites[B].contents(), complete);
    assert_says!(failure(sites.next_step(B)), "both sites have a primary");

    sites.write(B, 0, 2);
    let diverged = sites.sites[A].contents();
    sites.demote(A);
    sites.settle();
    assert_eq!(sites.cycle(A), 1, "only the block that B has written is copied");
    assert_eq!(sites.sites[A].contents(), sites.sites[B].contents());
    sites.cycle(A);
    assert_eq!(sites.sites[A].diverged(), diverged);
}

/// `B` is promoted by force while `A` serves, both write, and `B` is demoted again.
fn split_and_demoted() -> Sites {
    let mut sites = replicated();
    sites.force(B);
    sites.settle();
    sites.write(A, 0, 1);
    sites.write(B, 0, 2);
    sites.demote(B);
    sites.settle();
    sites
}

#[test]
fn neither_of_two_demoted_sites_with_different_data_follows_by_itself() {
    let mut sites = split_and_demoted();
    sites.demote(A);
    sites.settle();
    for site in [A, B] {
        assert_says!(failure(sites.next_step(site)), "neither site has a primary");
        assert!(sites.promote(site).is_err());
    }
}

#[test]
fn a_site_that_has_begun_to_follow_is_never_followed() {
    let mut sites = split_and_demoted();
    let wanted = sites.sites[A].contents();
    sites.begin(B).unwrap();
    sites.sites[A].delete_newest_point(0);
    sites.demote(A);
    sites.settle();
    assert_eq!(sites.next_step(A), Step::Report(Outcome::Idle));
    sites.cycle(B);
    sites.promote(B).unwrap();
    sites.settle();
    assert_eq!(sites.sites[B].contents(), wanted);
}

#[test]
fn a_volume_whose_replication_was_ended_is_not_paired_again() {
    let mut sites = replicated();
    let site = &mut sites.sites[A];
    site.cluster.accept(
        C::Remove {
            group: "g".into(),
            volumes: site.ids.into(),
        }
        .into(),
    );
    let peer = site.map().as_site().unwrap();
    let site = &sites.sites[B];
    assert_says!(
        site.group().pair_with(site.map(), &peer).unwrap_err(),
        "ended its replication"
    );
}

#[test]
fn a_request_is_completed_neither_by_an_earlier_target_nor_by_a_failure_that_is_over() {
    let mut sites = replicated();
    sites.begin(B).unwrap();
    let target = sites.sites[B].volume(0).services.cycle().unwrap().target;
    let sync = C::Sync {
        group: "g".into(),
        request: 1,
        is_full: true,
    };
    sites.sites[B].cluster.accept(sync.into());
    let begin = sites
        .with_pairing(B, |pairing| pairing.begin(target, 0, 1, 999))
        .unwrap();
    let site = &mut sites.sites[B];
    site.cluster.accept(begin.into());
    let outcome = Outcome::Failed("no link".into());
    site.cluster.accept(
        C::Report {
            group: "g".into(),
            request: 1,
            outcome,
        }
        .into(),
    );
    assert!(site.group().has_completed(1));
    assert_eq!(sites.cycle(B), 2 * BLOCKS);
    assert!(!sites.sites[B].group().has_completed(1));
}

#[test]
fn a_cycle_resumes_towards_its_target_and_starts_again_from_the_base_without_it() {
    let mut sites = replicated();
    sites.write(A, 0, 1);
    sites.write(A, 0, 2);
    let mut run = sites.begin(B).unwrap();
    assert!(sites.copy_block(&mut run) && sites.copy_block(&mut run));
    assert_eq!(sites.cycle(B), 1);
    assert!(!sites.copy_block(&mut run), "the replaced writer is refused");

    let complete = sites.sites[A].contents();
    sites.write(A, 0, 0);
    let mut run = sites.begin(B).unwrap();
    assert!(sites.copy_block(&mut run));
    sites.sites[A].delete_newest_point(0);
    sites.sites[A].owners[0].live = complete[0];
    assert_eq!(sites.cycle(B), 0);
    assert_eq!(sites.sites[B].contents(), complete);
}

#[test]
fn a_source_that_has_lost_the_common_point_is_copied_in_full_and_the_replica_stays_promotable() {
    let mut sites = replicated();
    let point = sites.sites[B].group().recovery_point().unwrap().0;
    sites.sites[A].delete_newest_point(1);
    sites.begin(B).unwrap();
    assert_eq!(sites.sites[B].group().recovery_point().unwrap().0, point);
    assert_eq!(sites.cycle(B), BLOCKS);
    assert_eq!(sites.sites[B].contents(), sites.sites[A].contents());
}

#[test]
fn a_delayed_copy_of_a_command_neither_takes_a_deleted_point_again_nor_repeats_a_cycle() {
    let mut sites = replicated();
    sites.write(A, 0, 1);
    (0..2).for_each(|member| sites.sites[A].delete_newest_point(member));
    for (site, mut command) in sites.sent.clone() {
        command.set_request_time(sites.now + 100);
        sites.sites[site].cluster.apply(command);
    }
    assert_eq!(sites.sites[A].volume(0).services.points().count(), 0);
    assert_eq!(sites.sites[B].volume(0).services.replica().unwrap().cycle, None);
}

#[test]
fn a_second_site_keeps_at_most_two_points_and_can_do_nothing_else() {
    let mut sites = replicated();
    let granted = BTreeSet::from_iter(sites.sites[A].ids);
    let take = |sites: &Sites, point: u64, at| {
        sites.with_pairing(B, |pairing| pairing.take(PointId(point), [point as u8; 16], at))
    };
    let now = sites.now;
    let early = take(&sites, 101, now + 1);
    let second = Command::from(take(&sites, 102, now + 10));
    assert!(is_open(&second, granted.clone()));
    assert!(!is_open(&second, [sites.sites[A].ids[0]]));
    let site = &mut sites.sites[A];
    site.refuses(early, "at most one point in 3 s");
    site.cluster.accept(second.clone());
    let third = take(&sites, 103, now + 20);
    let site = &mut sites.sites[A];
    site.refuses(third, "has 2 points");
    let volume = site.ids[0];
    let others = [
        Command::Batch(vec![second]),
        Command::DeleteVolume { volume },
        C::Remove {
            group: "g".into(),
            volumes: granted.clone(),
        }
        .into(),
        site.group().promotion(PointId(1), true).into(),
    ];
    assert!(!others.iter().any(|command| is_open(command, granted.clone())));

    sites.settle();
    sites.demote(A);
    sites.settle();
    let site = &mut sites.sites[A];
    let points = site
        .volume(0)
        .services
        .points()
        .map(|(point, ..)| (volume, point))
        .collect();
    assert_eq!(site.cluster.accept(C::Retire { points }.into()), Reply::Unchanged);
}

#[test]
fn a_second_site_sees_only_its_volumes_without_hosts_keys_and_other_snapshots() {
    let mut sites = replicated();
    let site = &mut sites.sites[A];
    let volume = site.ids[0];
    site.cluster.snapshot(volume, "private");
    site.cluster.accept(Command::AllowHost {
        volume,
        host: "nqn.2026-01.example:private".parse().unwrap(),
        shared: None,
    });
    let mut map = site.cluster.state.map.clone();
    map.volumes
        .get_mut(&volume)
        .unwrap()
        .services
        .encrypt_with("k", "private");
    let seen = map.as_seen_by_second_site(&naming([volume]));
    assert_eq!(Vec::from_iter(seen.volumes.keys()), [&volume]);
    assert_eq!(seen.volumes[&volume].services.points().count(), 1);
    assert!(!format!("{seen:?}").contains("private"));
    let refusal = sites.sites[B]
        .map()
        .check_source(&seen.as_site().unwrap(), &seen.volumes[&volume]);
    assert_says!(refusal.unwrap_err(), "only between secure clusters");
}

#[test]
fn only_the_peers_runner_drives_a_cycle() {
    let mut sites = replicated();
    let site = &mut sites.sites[B];
    site.cluster.accept(
        C::Assign {
            peer: "other".into(),
            runner: Some(NodeId(2)),
        }
        .into(),
    );
    let report = C::Report {
        group: "g".into(),
        request: 0,
        outcome: Outcome::Idle,
    };
    let may = |node, command: &C| site.map().node_may(NodeId(node), &command.clone().into());
    assert!(may(2, &report) && !may(1, &report));
    assert!(!may(2, &site.group().promotion(PointId(1), true)));
}

#[test]
fn deleting_never_propagates_and_an_ended_replica_has_its_last_complete_point() {
    let mut sites = replicated();
    let complete = sites.sites[A].contents();
    sites.write(A, 0, 0);
    let mut run = sites.begin(B).unwrap();
    assert!(sites.copy_block(&mut run));
    let volume = sites.sites[A].ids[0];
    sites.sites[A].cluster.accept(Command::DeleteVolume { volume });
    let peer = sites.sites[A].map().as_site().unwrap();
    let site = &mut sites.sites[B];
    let error = site.group().pair_with(site.map(), &peer).unwrap_err();
    assert_says!(error, "weft replication delete g --volume v0");
    site.cluster.accept(
        C::Remove {
            group: "g".into(),
            volumes: [site.ids[0]].into(),
        }
        .into(),
    );
    site.settle();
    assert_eq!(site.contents()[0], complete[0]);
    assert!(site.volume(0).services.replication.is_none() && site.group().recovery_point().is_some());

    let mut sites = Sites::new();
    let site = &mut sites.sites[B];
    site.cluster.accept(
        C::Remove {
            group: "g".into(),
            volumes: site.ids.into(),
        }
        .into(),
    );
    assert_eq!(
        site.map()
            .existing_volumes()
            .map(|volume| volume.id)
            .collect::<Vec<VolumeId>>(),
        []
    );
}

#[test]
fn health_reports_a_missed_point_at_the_replica_and_an_old_point_at_the_primary() {
    let mut sites = replicated();
    let now = sites.now;
    let behind = "replication_behind".to_owned();
    assert!(!sites.sites[B].findings(now + 180).contains(&behind));
    assert!(sites.sites[B].findings(now + 181).contains(&behind));
    let old = "replication_point_old".to_owned();
    assert!(!sites.sites[A].findings(now + 3600).contains(&old));
    assert!(sites.sites[A].findings(now + 86_400).contains(&old));
    let site = &mut sites.sites[A];
    let mut reports = Reports::new();
    for member in 0..2 {
        let volume = site.volume(member);
        let owner = volume.phase.owner().unwrap();
        let empty = AgentReport::new(owner.incarnation);
        let report = reports.entry(owner.node).or_insert(empty);
        report.volumes.entry(volume.id).or_default().point_bytes = Some(3 << 30);
    }
    let health = assess(&site.cluster.state, &reports, &Default::default(), now + 86_400);
    let finding = health.checks.iter().find(|check| check.code == old).unwrap();
    assert_says!(format!("{finding:?}"), "keeps at least 6");
    site.cluster.accept(
        C::Remove {
            group: "g".into(),
            volumes: site.ids.into(),
        }
        .into(),
    );
    assert!(!site.findings(now + 86_400).contains(&old) && site.volume(0).services.snapshots.is_empty());
}

fn lose_blocks(site: &mut OneSite, lost_bytes: u64) {
    let volume = site.cluster.state.map.volumes.get_mut(&site.ids[0]).unwrap();
    volume.salvage.loss = Some(Loss {
        lost_bytes,
        ..Default::default()
    });
}

#[test]
fn a_failing_cycle_gives_up_a_damaged_target_and_so_does_a_full_copy() {
    for is_full in [false, true] {
        let mut sites = replicated();
        sites.write(A, 0, 1);
        sites.begin(B).unwrap();
        let failure = C::Report {
            group: "g".into(),
            request: 0,
            outcome: Outcome::Failed("lost".into()),
        };
        sites.sites[B].cluster.accept(failure.into());
        assert!(matches!(sites.next_step(B), Step::Copy(_)));
        if is_full {
            let sync = C::Sync {
                group: "g".into(),
                request: 1,
                is_full,
            };
            sites.sites[B].cluster.accept(sync.into());
        } else {
            let target = sites.sites[B].volume(0).services.cycle().unwrap().target;
            let give_up = sites.with_pairing(B, |pairing| pairing.give_up(target));
            sites.sites[A].cluster.accept(give_up.into());
        }
        assert_eq!(sites.next_step(B), Step::Take);
        sites.write(A, 0, 2);
        sites.cycle(B);
        assert_eq!(sites.sites[B].contents(), sites.sites[A].contents());
    }
}

#[test]
fn a_site_with_lost_blocks_says_so_and_follows_by_a_full_copy() {
    let mut sites = replicated();
    assert_eq!(sites.sites[B].group().damage(sites.sites[B].map()), None);
    lose_blocks(&mut sites.sites[B], 4096);
    let damage = sites.sites[B].group().damage(sites.sites[B].map()).unwrap();
    assert_says!(damage, "replica v0", "sync g --full");
    assert_eq!(sites.cycle(B), BLOCKS);
    // The owner reports the repair after the cycle's end, at which the damaged point was retired at the source.
    lose_blocks(&mut sites.sites[B], 0);
    assert_eq!(sites.cycle(B), BLOCKS);
    assert_eq!(sites.cycle(B), 0);
}

#[test]
fn a_primary_that_leaves_the_trash_under_another_name_is_renamed() {
    let mut sites = replicated();
    let site = &mut sites.sites[A];
    let primary = site.volume(0).clone();
    assert_eq!(primary.kind(), Kind::Primary);
    let warning = primary.after_rename("new").unwrap();
    site.cluster.accept(
        ServiceCommand::Trash {
            volume: primary.id,
            at: 1,
        }
        .into(),
    );
    let deleted = &site.map().volumes[&primary.id];
    assert_eq!(deleted.after_rename("new"), Some(warning));
    assert_eq!(deleted.after_rename(&primary.name), None);
}

#[test]
fn a_replica_has_the_damage_of_the_store_that_it_shares() {
    let mut sites = replicated();
    let site = &mut sites.sites[B];
    let (_, snapshot, found) = site.volume(1).services.points().next().unwrap();
    let hold = Base {
        volume: site.ids[1],
        snapshot,
        uuid: found.uuid,
        size_bytes: found.size_bytes,
        is_flattening: false,
    };
    let volumes = &mut site.cluster.state.map.volumes;
    volumes.get_mut(&site.ids[0]).unwrap().services.share_with(hold);
    let store = &mut volumes.get_mut(&site.ids[1]).unwrap().services;
    store.mark_snapshots(Some(&[snapshot].into()));
    let damage = site.group().damage(site.map()).unwrap();
    assert_says!(damage, "^replica v0 may have lost data in v1");
}

#[test]
fn a_volume_that_was_in_the_trash_during_a_demotion_returns_as_an_ordinary_volume() {
    let mut sites = replicated();
    let site = &mut sites.sites[A];
    let volume = site.ids[1];
    let pool = site.volume(1).pool;
    site.cluster.accept(
        ServiceCommand::SetTrashPeriod {
            pool,
            seconds: 86_400,
        }
        .into(),
    );
    site.cluster
        .accept(ServiceCommand::Trash { volume, at: 1 }.into());
    sites.demote(A);
    let site = &mut sites.sites[A];
    site.cluster.accept(
        ServiceCommand::Restore {
            volume,
            name: "v1".into(),
        }
        .into(),
    );
    assert_eq!(site.group().ids(), [site.ids[0]]);
    assert!(site.volume(1).services.replication.is_none() && site.volume(1).services.snapshots.is_empty());
}

#[test]
fn a_point_from_before_a_correction_of_the_clock_counts_as_missed() {
    let sites = replicated();
    let group = sites.sites[B].group();
    assert_eq!(group.lag_seconds(sites.now - 5), Some(0));
    assert_eq!(group.lag_seconds(sites.now - 500), None);
    assert!(
        sites.sites[B]
            .findings(sites.now - 500)
            .contains(&"replication_behind".to_owned())
    );
}

#[test]
fn replication_needs_level_8() {
    let command = Command::from(C::Retire {
        points: BTreeSet::new(),
    });
    assert_eq!(command.level(), Level::PROTECTION);
}

#[test]
fn a_site_learns_that_the_other_has_taken_over_without_asking() {
    let mut sites = replicated();
    let notice = |sites: &Sites| sites.with_pairing(B, |pairing| pairing.contest());
    let problem = |sites: &Sites| sites.sites[A].group().problem();
    assert_eq!(notice(&sites), None);
    let site = sites.sites[A].map().as_site().unwrap();
    assert!(
        sites.sites[B]
            .group()
            .primary_at(sites.sites[B].map(), &site)
            .is_some()
    );
    sites.force(B);
    sites.settle();
    let delayed = Command::from(notice(&sites).unwrap());
    assert!(is_open(&delayed, sites.sites[A].ids));
    assert!(!is_open(&delayed, []));
    sites.sites[A].cluster.accept(delayed.clone());
    assert_says!(problem(&sites).unwrap(), "^both sites have a primary");
    assert_eq!(notice(&sites), None);

    for site in [A, B] {
        sites.demote(site);
        sites.settle();
        sites.cycle(A);
    }
    sites.promote(A).unwrap();
    sites.settle();
    sites.sites[A].cluster.accept(delayed);
    assert_eq!(problem(&sites), None);
}

#[test]
fn a_promoted_volume_misses_the_backups_of_its_source() {
    use crate::command::services::{BackupCommand, BackupScope};
    use crate::map::schedules::{BackupSchedule, Retention};
    let mut sites = replicated();
    let stopped =
        |sites: &Sites, site: usize| sites.sites[site].map().volumes_whose_backups_stopped().count();
    let set = |sites: &mut Sites, site: usize, schedule| {
        let scope = BackupScope::Volume(sites.sites[site].ids[0]);
        let repository = "nas".to_owned();
        let cluster = &mut sites.sites[site].cluster;
        cluster.accept(
            BackupCommand::Set {
                scope,
                repository,
                schedule,
            }
            .into(),
        );
        cluster.accept(BackupCommand::Track { time: 1 }.into());
    };
    let schedule = BackupSchedule {
        every_seconds: 3600,
        retention: Retention {
            keep: 1,
            ..Retention::default()
        },
        verify_every_seconds: 0,
        ..BackupSchedule::default()
    };
    set(&mut sites, A, Some(schedule));
    sites.demote(A);
    sites.settle();
    sites.cycle(B);
    assert_eq!([A, B].map(|site| stopped(&sites, site)), [0, 0]);
    sites.promote(B).unwrap();
    sites.settle();
    assert_eq!([A, B].map(|site| stopped(&sites, site)), [0, 1]);
    assert!(sites.sites[B].findings(0).concat().contains("backups_stopped"));
    set(&mut sites, B, None);
    assert_eq!(stopped(&sites, B), 0);
}
