//! Random histories of two sites, with replaced runners, repeated commands, deleted points and recoveries.

use std::collections::BTreeMap;

use super::sites::{A, B, BLOCKS, Image, OneSite, Run, Sites};
use crate::map::replication::PointId;
use crate::tests::random::Seeded;

pub(super) struct History {
    seed: u64,
    pub(super) sites: Sites,
    runs: Vec<Run>,
    /// The contents that each point had when it was first complete at either site.
    points: BTreeMap<(PointId, usize), Image>,
    allows_force: bool,
    planned_promotions: usize,
}

impl History {
    pub(super) fn new(seed: u64) -> Self {
        let mut sites = Sites::new();
        sites.cycle(B);
        Self {
            seed,
            sites,
            runs: Vec::new(),
            points: BTreeMap::new(),
            allows_force: seed % 2 == 1,
            planned_promotions: 0,
        }
    }

    pub(super) fn step(&mut self, random: &mut Seeded) {
        let mut below = |bound: usize| random.next() as usize % bound;
        let sites = &mut self.sites;
        let site = below(2);
        let member = below(2);
        match below(100) {
            0..15 => sites.write(site, member, below(BLOCKS)),
            15..45 => _ = sites.sites[site].work(member),
            45..53 => self.runs.extend(sites.begin(site)),
            53..80 if !self.runs.is_empty() => {
                let newest = self.runs.len() - 1;
                let run = &mut self.runs[newest.saturating_sub(usize::from(below(8) == 0))];
                for _ in 0..=below(2 * BLOCKS) {
                    sites.copy_block(run);
                }
                sites.finish(run);
            }
            80..82 => sites.demote(site),
            82..90 => self.promote(site),
            90 if self.allows_force => sites.force(site),
            91 => sites.sites[site].delete_newest_point(member),
            92 => {
                (0..2).for_each(|member| sites.sites[site].recover(member));
                // No command outlasts the restart of all agents.
                sites.sent.retain(|(to, _)| *to != site);
            }
            93..96 => sites.sites[site].publish_root(member),
            96..100 => {
                let recent = sites.sent.iter().rev().nth(below(30)).cloned();
                if let Some((site, mut command)) = recent {
                    command.set_request_time(sites.now);
                    sites.sites[site].cluster.apply(command);
                }
            }
            _ => {}
        }
    }

    fn promote(&mut self, site: usize) {
        let sites = &mut self.sites;
        if sites.sites[site].group().is_primary() || sites.promote(site).is_err() {
            return;
        }
        self.planned_promotions += 1;
        sites.sites[site].settle();
        let other = &sites.sites[1 - site];
        let last = other.group().yielded().unwrap();
        let written = Vec::from_iter((0..2).map(|member| other.point(member, last).unwrap()));
        let promoted = &sites.sites[site];
        for member in (0..2).filter(|member| promoted.is_usable(*member)) {
            assert_eq!(promoted.contents()[member], written[member], "seed {}", self.seed);
        }
        assert!(
            (0..2).all(|member| promoted.is_usable(member) || promoted.owners[member].is_lost),
            "seed {}",
            self.seed
        );
    }

    pub(super) fn check(&mut self) {
        let seed = self.seed;
        for site in &self.sites.sites {
            for member in 0..2 {
                for (point, ..) in site.volume(member).services.points() {
                    if let Some(image) = site.point(member, point) {
                        let first = self.points.entry((point, member)).or_insert(image);
                        assert_eq!(*first, image, "seed {seed}: {point} of volume {member}");
                    }
                }
            }
        }
        let primaries = self
            .sites
            .sites
            .iter()
            .filter(|site| site.is_usable(0) || site.is_usable(1));
        assert!(
            self.allows_force || primaries.count() <= 1,
            "seed {seed}: two primaries"
        );
    }

    /// Makes `site` the primary, or a replica, as the messages advise.
    fn set_role(&mut self, site: usize, is_primary: bool) {
        let sites = &mut self.sites;
        sites.settle();
        if sites.sites[site].group().yielded().is_some() {
            sites.demote(site);
            sites.settle();
        }
        if is_primary || !sites.sites[site].group().is_replica() {
            sites.force(site);
            sites.settle();
        }
        if !is_primary {
            sites.demote(site);
            sites.settle();
        }
    }

    /// Expects `B` to equal `A` in the end, unless a message says to end the replication.
    fn converge(&mut self) {
        self.set_role(A, true);
        self.set_role(B, false);
        let sites = &mut self.sites;
        let is_beyond_repair = |site: &OneSite| {
            let group = site.group();
            !group.is_primary()
                && group.recovery_point().is_none()
                && group
                    .lacks_point()
                    .steps()
                    .any(|step| step.operation == "replication delete")
        };
        if sites.sites.iter().any(is_beyond_repair) {
            return;
        }
        sites.write(A, 0, 0);
        sites.cycle(B);
        sites.cycle(B);
        let [first, second] = &sites.sites;
        let has_converged = first.group().is_primary()
            && second.contents() == first.contents()
            && first.volume(0).services.points().count() == 1;
        assert!(
            has_converged,
            "seed {}:\n{}\n{}",
            self.seed,
            first.describe(),
            second.describe()
        );
    }
}

pub(super) fn seeds() -> u64 {
    std::env::var("WEFT_REPLICATION_SEEDS").map_or(40, |count| count.parse().unwrap())
}

#[test]
fn a_point_has_the_same_contents_at_both_sites_and_only_force_makes_two_primaries() {
    let seeds = seeds();
    let mut planned_promotions = 0;
    for seed in 0..seeds {
        let mut random = Seeded(seed);
        let mut history = History::new(seed);
        for _ in 0..1000 {
            history.step(&mut random);
            history.check();
        }
        history.converge();
        history.check();
        planned_promotions += history.planned_promotions;
    }
    assert!(
        planned_promotions as u64 > seeds,
        "only {planned_promotions} planned promotions"
    );
}
