//! Random histories in which members are lost or go back in time.

use std::collections::BTreeMap;

use weft_message::assert_says;

use super::random::{History, seeds};
use super::sites::{A, B, OneSite, Sites};
use super::{failure, replicated};
use crate::Command;
use crate::command::recovery::Doubt;
use crate::command::replication::ReplicationCommand as C;
use crate::model::Operation;
use crate::services::replication::pairing::Step;
use crate::tests::random::Seeded;

/// Runs the commands that `message` names at `site`.
fn follow_advice(sites: &mut Sites, site: usize, message: &str) {
    for command in message.split('`').skip(1).step_by(2) {
        let ids = sites.sites[site].ids;
        let id = |name: &str| ids[usize::from(name == "v1")];
        let remove = |volumes| {
            Command::from(C::Remove {
                group: "g".into(),
                volumes,
            })
        };
        let command = match Vec::from_iter(command.split(' '))[..] {
            ["weft", "replication", "delete", "g", "--volume", name, "--force"] => remove([id(name)].into()),
            ["weft", "replication", "delete", "g", "--force"] => remove(ids.into()),
            ["weft", "volume", "delete", name, "--force"] => Command::DeleteVolume { volume: id(name) },
            ["weft", "replication", "demote", "g"] => {
                sites.demote(site);
                continue;
            }
            _ => continue,
        };
        sites.sites[site].cluster.apply(command);
    }
}

/// Returns the refusal of an operator who wants a healthy member to serve, or a lost one gone.
fn try_to_finish(site: &mut OneSite, member: usize) -> Option<String> {
    let volume = site.volume(member);
    let command = if site.owners[member].is_lost {
        Command::DeleteVolume { volume: volume.id }
    } else if site.is_usable(member) {
        return None;
    } else {
        let group = site.group();
        let Some((point, _)) = group.recovery_point() else {
            return Some(group.lacks_point().into());
        };
        group.promotion(point, true).into()
    };
    site.cluster
        .apply(command)
        .accepted()
        .err()
        .map(|refusal| refusal.to_string())
}

fn find_way_out(sites: &mut Sites, site: usize, seed: u64) {
    let mut refusals = Vec::new();
    for member in [0, 1].repeat(4) {
        sites.settle();
        if let Some(refusal) = try_to_finish(&mut sites.sites[site], member) {
            follow_advice(sites, site, &refusal);
            refusals.push(refusal);
        }
    }
    sites.settle();
    let site = &sites.sites[site];
    for member in 0..2 {
        let is_gone = !site.volume(member).allows(Operation::Maintain);
        let is_done = if site.owners[member].is_lost {
            is_gone
        } else {
            site.is_usable(member)
        };
        assert!(is_done, "seed {seed}: {refusals:#?}\n{}", site.describe());
    }
}

#[test]
fn doubtful_contents_never_spread_unasked_and_every_history_has_a_way_out() {
    let mut problems = std::collections::BTreeSet::new();
    for seed in 0..2 * seeds() {
        let mut random = Seeded(seed);
        let mut history = History::new(seed);
        // The wrong values that no operator has accepted, each with its site and member.
        let mut wrong: BTreeMap<u64, (usize, usize)> = BTreeMap::new();
        for step in 0..500 {
            history.step(&mut random);
            let [index, member] = [(); 2].map(|()| random.next() as usize % 2);
            let site = &mut history.sites.sites[index];
            let is_idle = site.is_usable(member) && site.group().unsettled_member().is_none();
            match random.next() % 400 {
                0..6 if is_idle => {
                    let doubt = [Doubt::Recovery, Doubt::Rewind, Doubt::Salvage][step as usize % 3];
                    site.set_back(member, u64::MAX - step, doubt);
                    wrong.insert(u64::MAX - step, (index, member));
                }
                6..16 => {
                    site.accept_contents(member);
                    wrong.retain(|_, place| *place != (index, member));
                }
                16 if step > 250 => site.owners[member].is_lost = true,
                _ => {}
            }
            for (value, (site, member)) in &wrong {
                let other = &history.sites.sites[1 - site];
                assert_ne!(other.contents()[*member][0], *value, "seed {seed}");
                problems.extend(other.group().problem().map(String::from));
            }
            history.check();
        }
        for site in [A, B] {
            find_way_out(&mut history.sites, site, seed);
        }
    }
    assert_says!(String::from_iter(problems), "may lack writes");
}

#[test]
fn an_operator_chooses_between_a_source_in_doubt_and_its_replica() {
    for keeps_replica in [false, true] {
        let mut sites = replicated();
        let good = sites.sites[B].contents();
        sites.sites[A].set_back(0, 999, Doubt::Recovery);
        let doubtful = sites.sites[A].contents();
        assert_says!(
            failure(sites.next_step(B)),
            "weft volume set v0 --unlabel in-doubt"
        );
        assert!(sites.sites[A].findings(0).contains(&"volume_in_doubt".to_owned()));
        if keeps_replica {
            sites.demote(A);
            sites.settle();
            assert_says!(sites.promote(B).unwrap_err(), "may lack writes");
            sites.force(B);
            sites.settle();
            sites.cycle(A);
            assert_eq!(sites.sites[A].diverged(), doubtful);
        } else {
            sites.sites[A].accept_contents(0);
            sites.cycle(B);
        }
        let wanted = if keeps_replica { good } else { doubtful };
        for site in &sites.sites {
            assert!(site.contents() == wanted && !site.volume(0).services.is_in_doubt());
        }
    }
}

#[test]
fn a_source_that_has_gone_back_unnoticed_is_not_followed() {
    let mut sites = replicated();
    let image = sites.sites[A].cluster.state.clone();
    sites.write(A, 0, 1);
    sites.cycle(B);
    sites.sites[A].cluster.state = image;
    assert_says!(failure(sites.next_step(B)), "has gone back in time");
    sites.sites[A].set_back(0, 999, Doubt::Recovery);
    sites.sites[A].set_back(1, 999, Doubt::Recovery);
    (0..2).for_each(|member| sites.sites[A].accept_contents(member));
    assert_eq!(sites.next_step(B), Step::Take);
}

#[test]
fn a_source_that_has_gone_back_behind_its_demotion_is_not_followed() {
    let mut sites = replicated();
    let image = sites.sites[A].cluster.state.clone();
    sites.write(A, 0, 1);
    sites.demote(A);
    sites.settle();
    sites.cycle(B);
    sites.sites[A].cluster.state = image;
    assert_says!(failure(sites.next_step(B)), "has gone back in time");
    // A failover that is called off changes nothing about that.
    for _ in 0..3 {
        sites.demote(A);
        sites.settle();
        assert_says!(failure(sites.next_step(B)), "has gone back in time");
        sites.force(A);
        sites.settle();
        assert_says!(failure(sites.next_step(B)), "has gone back in time");
    }
}
