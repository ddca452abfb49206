//! A group that follows a selector. The third volume has no modelled contents.

use weft_message::assert_says;
use weft_proto::id::{ClusterId, Epoch, VolumeId};

use super::replicated;
use super::sites::{A, B, Sites};
use crate::command::NewVolume;
use crate::command::recovery::Doubt;
use crate::command::replication::{NewReplica, PlanChange, ReplicationCommand as C};
use crate::command::security::Replicable;
use crate::command::services::{LabelCommand, ServiceCommand};
use crate::labels::{Labels, Selector};
use crate::map::replication::PointId;
use crate::model::{Kind, Operation};
use crate::tests::new_volume;
use crate::{Command, Reply};

fn label(sites: &mut Sites, volume: VolumeId, value: &str) {
    let changes = [("app".to_owned(), Some(value.to_owned()))].into();
    sites.sites[A].cluster.state.set_labels(volume, &changes).unwrap();
}

fn following() -> Sites {
    let mut sites = replicated();
    sites.sites[A]
        .ids
        .into_iter()
        .for_each(|id| label(&mut sites, id, "shop"));
    let change = PlanChange {
        selector: Some("app=shop".parse().unwrap()),
        ..PlanChange::default()
    };
    let group = "g".into();
    sites.sites[B].cluster.accept(C::Set { group, change }.into());
    sites.cycle(B);
    sites
}

fn create(sites: &mut Sites, site: usize, command: Command) -> VolumeId {
    let cluster = &mut sites.sites[site].cluster;
    let Reply::Volume(id) = cluster.accept(command) else {
        panic!()
    };
    cluster.serve(id, 1);
    id
}

fn add_source(sites: &mut Sites) -> VolumeId {
    let new = NewVolume {
        uuid: [0xc0; 16],
        ..new_volume("late")
    };
    let id = create(sites, A, Command::CreateVolume(new));
    label(sites, id, "shop");
    id
}

fn add_replica() -> C {
    C::Add(Box::new(NewReplica {
        new: NewVolume {
            uuid: [0xd0; 16],
            ..new_volume("late")
        },
        key: None,
        group: "g".into(),
        lineage: [0xc0; 16],
        partner: ClusterId([1; 16]),
        every_seconds: 60,
    }))
}

fn arrivals(sites: &Sites) -> Option<Vec<String>> {
    let site = sites.sites[A].map().as_site().unwrap();
    let group = sites.sites[B].group();
    let found = group.arrivals(sites.sites[B].map(), &site)?;
    Some(found.iter().map(|volume| volume.name.clone()).collect())
}

fn departures(sites: &Sites) -> Option<C> {
    let site = sites.sites[A].map().as_site().unwrap();
    sites.sites[B].group().departures(sites.sites[B].map(), &site)
}

fn recovery_point(sites: &Sites) -> PointId {
    sites.sites[B].group().recovery_point().unwrap().0
}

#[test]
fn only_a_group_with_a_selector_grows_and_not_during_a_cycle() {
    let mut sites = replicated();
    sites.sites[B].refuses(add_replica(), "only a selector");
    let mut sites = following();
    assert_eq!(arrivals(&sites), Some(vec![]));
    sites.begin(B).unwrap();
    add_source(&mut sites);
    assert_eq!(arrivals(&sites), None);
    sites.sites[B].refuses(add_replica(), "only a selector");
    sites.cycle(B);
    assert_eq!(arrivals(&sites), Some(vec!["late".to_owned()]));
    let first = &sites.sites[A];
    assert_says!(first.group().unreplicated(first.map()).unwrap(), "volume late");
}

#[test]
fn a_forced_promotion_during_a_first_copy_opens_the_others_and_no_empty_volume() {
    let mut sites = following();
    let point = recovery_point(&sites);
    let contents = sites.sites[A].contents();
    add_source(&mut sites);
    let late = create(&mut sites, B, add_replica().into());
    assert_eq!(recovery_point(&sites), point);
    assert_eq!(arrivals(&sites), Some(vec![]));
    let planned = sites.sites[B].group().promotion(point, false);
    sites.sites[B].refuses(planned, "the first copy of late");
    sites.force(B);
    sites.settle();
    let second = &sites.sites[B];
    assert!(second.group().is_primary() && second.group().members.len() == 2);
    assert_eq!(second.contents(), contents);
    assert!(
        second
            .map()
            .volumes
            .get(&late)
            .is_none_or(|late| !late.allows(Operation::Use))
    );
}

#[test]
fn a_new_member_counts_once_its_whole_group_has_a_point_with_it() {
    let mut sites = following();
    let former = recovery_point(&sites);
    let source = add_source(&mut sites);
    let late = create(&mut sites, B, add_replica().into());
    let epoch = Epoch(1);
    let newest = |sites: &Sites, site: usize, volume| {
        let services = &sites.sites[site].map().volumes[&volume].services;
        services.points().next_back().unwrap().1
    };
    let target = PointId(777);
    let take = sites.with_pairing(B, |pairing| pairing.take(target, [7; 16], sites.now + 10));
    sites.sites[A].cluster.accept(take.into());
    let snapshot = newest(&sites, A, source);
    sites.settle();
    let volume = source;
    sites.sites[A].cluster.accept(
        ServiceCommand::HoldSnapshot {
            volume,
            epoch,
            snapshot,
        }
        .into(),
    );
    sites.sites[A].cluster.accept(
        ServiceCommand::ConfirmSnapshot {
            volume,
            epoch,
            snapshot,
        }
        .into(),
    );
    sites.settle();
    let first = sites.sites[A].group();
    let plans = first
        .members
        .iter()
        .map(|member| &member.services.replication.as_ref().unwrap().plan);
    assert_eq!(Vec::from_iter(plans), [first.plan(); 3]);

    let begin = sites.with_pairing(B, |pairing| pairing.begin(target, sites.now, 0, 99).unwrap());
    let finish = sites.with_pairing(B, |pairing| pairing.finish(99, [8; 16]));
    sites.sites[B].cluster.accept(begin.into());
    assert_eq!(
        sites.sites[B].map().volumes[&late].services.cycle().unwrap().base,
        None
    );
    sites.settle();
    sites.sites[B].cluster.accept(finish.into());
    let snapshot = newest(&sites, B, late);
    let volume = late;
    sites.sites[B].cluster.accept(
        ServiceCommand::ConfirmSnapshot {
            volume,
            epoch,
            snapshot,
        }
        .into(),
    );
    assert_eq!(recovery_point(&sites), former);
    sites.settle();
    assert_eq!(recovery_point(&sites), target);
    assert_eq!(sites.sites[B].group().established().count(), 3);
}

#[test]
fn a_volume_that_loses_its_label_leaves_at_both_sites_and_its_replica_keeps_the_data() {
    let mut sites = following();
    let contents = sites.sites[A].contents();
    let [kept, leaving] = sites.sites[A].ids;
    let granted = Replicable {
        selector: Some("app=shop".parse().unwrap()),
        ..Replicable::default()
    };
    label(&mut sites, leaving, "other");
    assert_eq!(sites.sites[A].volume(1).kind(), Kind::User);
    assert!(granted.covers(sites.sites[A].volume(0)) && !granted.covers(sites.sites[A].volume(1)));
    let command = departures(&sites).unwrap();
    sites.sites[B].cluster.accept(command.into());
    sites.settle();
    assert!(sites.sites[B].is_usable(1));
    assert_eq!(sites.sites[B].contents(), contents);
    let copy = sites.sites[B].volume(1);
    assert!(
        copy.name.contains(".left-") && copy.services.labels.is_empty(),
        "{copy:?}"
    );
    label(&mut sites, kept, "other");
    assert_eq!(departures(&sites), None, "the last member stays");
}

#[test]
fn only_the_labels_of_a_primary_take_a_member_out() {
    let mut sites = following();
    let unlabel = |volume| {
        let changes = [("app".to_owned(), None)].into();
        Command::from(LabelCommand::Change { volume, changes })
    };
    let [primary, replica] = [A, B].map(|site| sites.sites[site].ids[1]);
    sites.sites[B]
        .cluster
        .refuses(unlabel(replica), "where it is the primary");
    let group = sites.sites[A].group().name().to_owned();
    let volumes = [primary].into();
    sites.sites[A].refuses(C::Remove { group, volumes }, "would join");
    sites.demote(A);
    sites.sites[A]
        .cluster
        .refuses(unlabel(primary), "where it is the primary");
}

#[test]
fn a_planned_failover_leaves_no_member_behind() {
    let mut sites = following();
    let group = "g".into();
    let volumes = [sites.sites[B].ids[1]].into();
    sites.sites[B].cluster.accept(C::Remove { group, volumes }.into());
    assert!(sites.sites[B].volume(1).name.contains(".left-"));
    sites.demote(A);
    sites.settle();
    let refusal = sites.with_pairing(B, |pairing| pairing.planned_promotion().unwrap_err());
    assert_says!(refusal, "has no replica here");
    let [first, second] = [A, B].map(|site| sites.sites[site].map());
    let follower = second.as_site().unwrap();
    assert_eq!(sites.sites[A].group().departures(first, &follower), None);
}

#[test]
fn a_selector_includes_exactly_the_selectors_that_select_no_more() {
    let selectors = ["a", "!a", "a=1", "a=2", "a!=1", "a!=2", "b", "a=1,b", "a,!b"];
    let selectors = selectors.map(|text| text.parse::<Selector>().unwrap());
    let mut all = Vec::new();
    for first in [None, Some("1"), Some("2"), Some("3")] {
        for second in [None, Some("1")] {
            let pairs = [("a", first), ("b", second)].into_iter();
            all.push(Labels::from_iter(
                pairs.filter_map(|(key, value)| Some((key.to_owned(), value?.to_owned()))),
            ));
        }
    }
    for wide in &selectors {
        for narrow in &selectors {
            let expected = all
                .iter()
                .all(|labels| wide.matches(labels) || !narrow.matches(labels));
            assert_eq!(wide.includes(narrow), expected, "{wide} and {narrow}");
        }
    }
}

#[test]
fn a_site_in_doubt_changes_no_group() {
    let mut sites = following();
    let leaving = sites.sites[A].ids[1];
    label(&mut sites, leaving, "other");
    add_source(&mut sites);
    sites.sites[A].set_back(0, 999, Doubt::Salvage);
    assert_eq!(departures(&sites), None);
    assert_eq!(arrivals(&sites), None);
}
