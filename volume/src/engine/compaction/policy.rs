//! Compaction: which bands are emptied so that they can be freed, and when. How is in [`super::evacuation`].
//!
//! Victims are chosen by cost-benefit, (share of garbage × age) ÷ cost of reading and writing what lives. What was emptied
//! is freed by the next checkpoint.
//!
//! When it runs: as soon as a grant was refused for want of space, which is half a band or more ahead of need;
//! otherwise when the share of garbage passes a setting. That is highest for a busy volume of a pool with space, whose
//! garbage grows by itself the longer it is left, and lowest while the pool is tight and this volume is quiet: its
//! garbage may be all the space another one needs. It goes on beside user I/O, in its own stripes, which may use the
//! pool's reserve.
//!
//! A busy volume's checkpoints free what was emptied, and tell what a TRIM has left dead. A quiet one publishes one for
//! that.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use weft_proto::id::BandId;

use super::checkpoint::Purpose;
use super::space::gain;
use super::{Core, Life};
use crate::band::BandState;
use crate::error::VolumeError;
use crate::seams::Timestamp;
use crate::sync::{Changed, within};

/// A band that gains less than this is not worth moving even when space is short: ten moved for one won. Guessed.
const GAIN_MIN: f64 = 0.1;
/// A band that gains less than this is left alone while there is space.
const GAIN_MIN_IDLE: f64 = 0.25;
/// Of so many bands one may be emptied and not freed yet. Each checkpoint frees them all, so the more, the fewer
/// checkpoints, of which each has a line for every band. What was moved out of them takes the pool's reserve
/// (`weft_state::reserve` reckons with these numbers), so they are bounded, whatever the volume's size: a volume of
/// many bands has large ones, beside which a checkpoint is small.
const BANDS_PER_EMPTIED: usize = 192;
const EMPTIED_MIN: usize = 2;
const EMPTIED_MAX: usize = 5;
/// A volume whose hosts have filled no band for so long is quiet. Guessed.
const QUIET_AFTER: Duration = Duration::from_secs(5);
/// How long a band is left alone, while there is space, after it could not be emptied: its drives are away, what lives
/// in it is lost, or a merge that goes on has blocks in it. Guessed.
const PUT_OFF: Duration = Duration::from_secs(10);
/// How long after the whole map was merged it is not merged again for garbage that only exact counts would find, nor for a
/// search that drives keep from its end. Guessed.
const MERGED_AGAIN: Duration = Duration::from_secs(60);
/// Steps of merging that a band is worth whose map blocks belong to a run that is being written: tenths of a second.
/// Guessed.
const MERGE_STEPS_IN_NEED: usize = 128;
/// Share of what sealed bands hold that is dead in bands which nobody knows, from which on it is worth to merge the whole
/// map. Guessed.
const HIDDEN_MIN: f64 = 0.25;
/// While nobody needs the space, one of so many sealed bands is emptied, and all of them together: one pass over the map
/// tells what lives in any number of bands. The more at once, the younger are the last of them. Guessed.
const BANDS_PER_PASS: usize = 8;
/// A pass goes through so many records of the map in the time that it takes to find a block in a band's headers and to ask
/// the map for it. Measured, with all of the map in memory.
const RECORDS_PER_BLOCK: u64 = 16;
/// While hosts fill bands and the pool has space, garbage is looked for when one band in so many is new. Each look is at all
/// of them, and overwrites cannot have left more than they have filled. What a TRIM leaves waits as long, or for quiet.
const BANDS_PER_LOOK: usize = 16;
/// Sealed bands below which garbage is no reason to compact.
const SEALED_BANDS_MIN: usize = 4;

/// Garbage that is worth something.
enum Waste {
    /// These bands gain most, the first one more than the others.
    In(Vec<Rc<BandState>>),
    /// There is much, and only exact counts tell where.
    Somewhere,
}

/// A band that may be emptied.
struct Victim {
    band: Rc<BandState>,
    /// Blocks of it that live, as far as is known.
    live: u64,
}

/// A search for space. It looks at bands that were opened before it began, and tries none twice that it cannot empty.
///
/// Its success is measured by what the volume holds, not by what was freed: moved blocks, runs and roots take bands too,
/// and a search that only kept pace with itself would go on forever.
struct Search {
    /// Bytes that the volume held when it began.
    held: u64,
    /// Bands that hosts had been granted by then.
    granted: u32,
    /// The last band that had been opened.
    last: u64,
    /// Bands that it could not empty.
    seen: BTreeSet<BandId>,
    /// Those of them that a merge has blocks in.
    pending: BTreeSet<BandId>,
    /// Why bands were not emptied, or the map not merged.
    failures: Vec<VolumeError>,
    /// The whole map was merged for it.
    is_exact: bool,
    /// Bands emptied since the last root, and how many bands that gained.
    emptied: usize,
    gained: f64,
    /// So many are worth a root.
    emptied_max: usize,
}

impl Search {
    fn begin(core: &Core) -> Self {
        let bands = core.bands.borrow().len();
        Self {
            held: core.held_bytes(),
            granted: core.host.granted.get(),
            last: core.bands_opened.get(),
            seen: BTreeSet::new(),
            pending: BTreeSet::new(),
            failures: Vec::new(),
            is_exact: false,
            emptied: 0,
            gained: 0.0,
            emptied_max: (bands / BANDS_PER_EMPTIED).clamp(EMPTIED_MIN, EMPTIED_MAX),
        }
    }

    fn has_succeeded(&self, core: &Core) -> bool {
        core.host.granted.get() > self.granted || core.held_bytes() < self.held
    }

    fn victims(&self, core: &Core) -> Vec<Victim> {
        let mut victims = core.victims();
        victims.retain(|victim| victim.band.order.get() <= self.last && !self.seen.contains(&victim.band.id));
        victims
    }

    /// Whether exact counts may bring victims to light. Not again and again while drives are away, for which the search
    /// is repeated anyway: that would rewrite the whole map each time.
    fn may_merge(&self, core: &Core) -> bool {
        let is_exact = self.is_exact || core.map().is_exact();
        let waits = self.failures.iter().any(VolumeError::waits_for_drives);
        let is_due = core.seams.env.now() >= core.space.merged_until.get();
        !is_exact && (is_due || !waits)
    }

    fn published(&mut self) {
        (self.emptied, self.gained) = (0, 0.0);
    }
}

impl Core {
    pub(crate) async fn compaction_loop(self: &Rc<Self>) {
        // Bands that had been opened when no garbage was worth anything.
        let mut looked = 0;
        loop {
            // Not at every change: looking at all bands is too much for every stripe.
            let changed = self.worth_compacting.changed();
            if self.life.get() != Life::Serving {
                return;
            }
            if !self.is_worth_a_look(looked) {
                let quiet = self.host.opened_at.get().after(QUIET_AFTER);
                let _ = within(&*self.seams.env, quiet, Box::pin(changed)).await;
                continue;
            }
            self.space.busy.set(true);
            let result = if self.space.is_wanted() {
                self.find_space().await
            } else {
                match self.waste() {
                    Some(Waste::In(bands)) => self.compact_unasked(&bands).await,
                    Some(Waste::Somewhere) => {
                        let again = self.seams.env.now().after(MERGED_AGAIN);
                        self.space.merged_until.set(again);
                        self.merge_whole_map(|| self.space.is_wanted()).await
                    }
                    None => match self.root_due() {
                        Some(due) if due <= self.seams.env.now() => {
                            self.checkpoint(Purpose::Ordinary).await.map(drop)
                        }
                        due => {
                            looked = self.bands_opened.get();
                            self.space.busy.set(false);
                            self.wait_for_garbage(changed, due).await;
                            continue;
                        }
                    },
                }
            };
            self.space.busy.set(false);
            self.changed.notify();
            if let Err(error) = result {
                if self.is_over() {
                    return;
                }
                tracing::warn!(volume = %self.volume, %error, "compaction put off");
                self.sleep(self.settings.retry * 10).await;
            }
        }
    }

    /// Whether a look at all bands is due, the last of which was when so many had been opened.
    fn is_worth_a_look(&self, looked: u64) -> bool {
        let new = (self.bands_opened.get() - looked) as usize;
        let is_needed = self.space.is_wanted() || self.space.tight.get() || self.is_quiet();
        is_needed || new >= self.bands.borrow().len() / BANDS_PER_LOOK
    }

    /// When to publish a root for the space it gives back, if it gives any: where hosts write little, the log's budget
    /// may never be reached, and others may need the space. Not at once, because TRIMs come in numbers, as emptied
    /// bands do.
    fn root_due(&self) -> Option<Timestamp> {
        let frees = |band: &Rc<BandState>| {
            band.takes_no_more() && band.is_idle() && self.map().references(band.id) == 0
        };
        let gives_back = self.checkpoints.hides_garbage.get() || self.bands.borrow().values().any(frees);
        let last = self.host.opened_at.get().max(self.checkpoints.begun_at.get());
        gives_back.then(|| last.after(QUIET_AFTER))
    }

    /// Waits until there may be something to compact: also until a busy volume has become quiet, a band may be tried
    /// again, or a root is due.
    async fn wait_for_garbage(&self, changed: Changed, root_due: Option<Timestamp>) {
        let now = self.seams.env.now();
        let quiet = (!self.is_quiet()).then(|| now.after(QUIET_AFTER));
        let tried_again = {
            let bands = self.bands.borrow();
            let put_off = bands.values().map(|band| band.put_off_until.get());
            put_off.filter(|until| *until > now).min()
        };
        let merged_again = Some(self.space.merged_until.get()).filter(|until| *until > now);
        let deadlines = [quiet, tried_again, root_due, merged_again];
        match deadlines.into_iter().flatten().min() {
            None => changed.await,
            Some(deadline) => {
                let _ = within(&*self.seams.env, deadline, Box::pin(changed)).await;
            }
        }
    }

    /// Whether the hosts' stream has opened no band for a while.
    fn is_quiet(&self) -> bool {
        self.seams.env.now() >= self.host.opened_at.get().after(QUIET_AFTER)
    }

    /// What to do about garbage, if it passes the setting.
    fn waste(&self) -> Option<Waste> {
        let now = self.seams.env.now();
        let mut victims = self.victims();
        victims.retain(|victim| victim.band.put_off_until.get() <= now);
        let (mut capacity, mut live, mut elsewhere) = (0, 0, 0);
        for victim in &victims {
            capacity += victim.band.capacity_blocks();
            live += victim.live;
            elsewhere += self.map().dead_elsewhere(victim.band.id);
        }
        let garbage_max =
            self.settings
                .garbage_max
                .now(self.space.tight.get(), self.is_quiet(), victims.len());
        if victims.len() < SEALED_BANDS_MIN {
            return None;
        }
        let (garbage, elsewhere) = ((capacity - live) as f64, elsewhere as f64);
        let (most, capacity) = (garbage_max * capacity as f64, capacity as f64);
        let is_hidden = garbage + elsewhere > most && elsewhere > HIDDEN_MIN * capacity;
        let may_merge = !self.map().is_exact() && now >= self.space.merged_until.get();
        // First: what is dead elsewhere is taken for live there, and would be moved.
        if is_hidden && may_merge {
            return Some(Waste::Somewhere);
        }
        (garbage > most)
            .then(|| self.together(victims))
            .filter(|bands| !bands.is_empty())
            .map(Waste::In)
    }

    /// Turns garbage into free bands until the volume holds less than when the pool refused, hosts have been granted
    /// one of them, or nothing is left to gain.
    async fn find_space(self: &Rc<Self>) -> Result<(), VolumeError> {
        let mut search = Search::begin(self);
        let is_dead = |victim: &Victim| !self.map().refers_to(victim.band.id);
        if self.victims().iter().any(is_dead) {
            // What is dead already costs nothing but a root.
            self.checkpoint(Purpose::Ordinary).await?;
        }
        let found = loop {
            if search.has_succeeded(self) {
                break true;
            }
            if let Some(band) = self.best(search.victims(self), GAIN_MIN) {
                self.empty(&band, &mut search).await?;
            } else if search.emptied > 0 {
                self.checkpoint(Purpose::Ordinary).await?;
                search.published();
            } else if search.may_merge(self) {
                self.count_exactly(&mut search).await?;
            } else {
                // What drives that come back would cure is worth another search, and what is lost is not.
                match search.failures.into_iter().find(VolumeError::waits_for_drives) {
                    Some(error) => return Err(error),
                    None => break false,
                }
            }
        };
        tracing::debug!(volume = %self.volume, found, held = search.held, now = self.held_bytes(), "search for space done");
        self.space.settle(found);
        // Who was refused again meanwhile asks once more.
        self.space.freed.notify();
        self.changed.notify();
        self.pump.notify();
        Ok(())
    }

    /// Empties one band for a search, and publishes a root when that is worth one.
    async fn empty(self: &Rc<Self>, band: &Rc<BandState>, search: &mut Search) -> Result<(), VolumeError> {
        match self.compact(band).await {
            Ok(Some(share)) => {
                search.gained += share;
                search.emptied += 1;
                let is_enough = search.gained >= 1.0 && self.host.starved_since.get().is_some();
                if is_enough || search.emptied >= search.emptied_max {
                    self.checkpoint(Purpose::Ordinary).await?;
                    search.published();
                }
            }
            Ok(None) => {
                search.seen.insert(band.id);
                search.pending.insert(band.id);
            }
            // Others can be emptied without it.
            Err(error) if self.life.get() == Life::Serving => {
                tracing::warn!(volume = %self.volume, band = %band.id, %error, "not compacted");
                search.seen.insert(band.id);
                search.failures.push(error);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Merges the whole map for a search: what a former owner overwrote hides behind runs that were not merged.
    async fn count_exactly(self: &Rc<Self>, search: &mut Search) -> Result<(), VolumeError> {
        search.is_exact = true;
        // No merge goes on any more that had blocks in them.
        for band in std::mem::take(&mut search.pending) {
            search.seen.remove(&band);
        }
        let granted = search.granted;
        let merged = self.merge_whole_map(|| self.host.granted.get() > granted).await;
        let again = self.seams.env.now().after(MERGED_AGAIN);
        self.space.merged_until.set(again);
        match merged {
            Err(error) if self.life.get() == Life::Serving => {
                tracing::warn!(volume = %self.volume, %error, "counts of bands are not exact");
                search.failures.push(error);
                Ok(())
            }
            merged => merged,
        }
    }

    /// Empties the first of `bands`, whose space nobody needs yet, and the others with it where one pass over the map tells
    /// of all.
    async fn compact_unasked(self: &Rc<Self>, bands: &[Rc<BandState>]) -> Result<(), VolumeError> {
        let put_off = |band: &BandState| band.put_off_until.set(self.seams.env.now().after(PUT_OFF));
        if self.pays_to_ask_the_map(bands) {
            match self.evacuate_together(bands).await {
                Ok(true) => return Ok(()),
                // Its headers tell too.
                Ok(false) => {}
                Err(error) => {
                    bands.iter().for_each(|band| put_off(band));
                    return Err(error);
                }
            }
        }
        let Some(band) = bands.first() else {
            return Ok(());
        };
        let compacted = self.compact(band).await;
        if !matches!(compacted, Ok(Some(_))) {
            put_off(band);
        }
        compacted.map(drop)
    }

    fn pays_to_ask_the_map(&self, bands: &[Rc<BandState>]) -> bool {
        let blocks: u64 = bands.iter().map(|band| band.capacity_blocks()).sum();
        self.map().stats().run_records <= RECORDS_PER_BLOCK * blocks
            && bands.iter().all(|band| !self.map().has_pages_in(band.id))
    }

    /// Moves the live blocks of one band. Answers the share of a band that was gained; `None` when the band cannot be
    /// emptied yet, because a merge that goes on has blocks in it, or a block of the map could not be moved.
    async fn compact(self: &Rc<Self>, band: &Rc<BandState>) -> Result<Option<f64>, VolumeError> {
        let share = gain(band, self.live_estimate(band));
        if self.evacuate(band).await? {
            return Ok(self.emptied(band).then_some(share));
        }
        self.merge(MERGE_STEPS_IN_NEED).await;
        self.checkpoint(Purpose::Ordinary).await?;
        Ok((!self.map().has_unfinished_runs()).then_some(0.0))
    }

    /// Live blocks of a band, as far as is known.
    fn live_estimate(&self, band: &BandState) -> u64 {
        self.map().live_estimate(band.id).min(band.capacity_blocks())
    }

    fn victims(&self) -> Vec<Victim> {
        self.bands
            .borrow()
            .values()
            .filter(|band| band.takes_no_more() && !band.evacuated.get())
            .map(|band| Victim {
                band: Rc::clone(band),
                live: self.live_estimate(band),
            })
            .collect()
    }

    /// Of `victims` the band whose move gains most for its cost, and `gain_min` at least.
    fn best(&self, victims: Vec<Victim>, gain_min: f64) -> Option<Rc<BandState>> {
        let scored = self.scored(victims, gain_min);
        let best = scored.into_iter().max_by(|(a, _), (b, _)| a.total_cmp(b));
        best.map(|(_, victim)| victim.band)
    }

    /// Of `victims` those to empty together while there is space, the best first. What lives in them fills one band at
    /// most.
    fn together(&self, victims: Vec<Victim>) -> Vec<Rc<BandState>> {
        let count_max = victims.len().div_ceil(BANDS_PER_PASS);
        let mut scored = self.scored(victims, GAIN_MIN_IDLE);
        scored.sort_unstable_by(|(a, _), (b, _)| b.total_cmp(a));
        let mut moved = 0;
        let fits = |(_, victim): &(f64, Victim)| {
            moved += victim.live;
            moved <= victim.band.capacity_blocks()
        };
        let bands = scored.into_iter().take(count_max).take_while(fits);
        bands.map(|(_, victim)| victim.band).collect()
    }

    /// What each of `victims` gains for its cost, of those that gain `gain_min` of a band.
    fn scored(&self, victims: Vec<Victim>, gain_min: f64) -> Vec<(f64, Victim)> {
        let now = self.bands_opened.get() + 1;
        let scored = victims.into_iter().filter_map(|victim| {
            let share = gain(&victim.band, victim.live);
            let age = (now - victim.band.order.get().min(now)) as f64 + 1.0;
            let score = share * age.sqrt() / (2.0 - share);
            (share >= gain_min).then_some((score, victim))
        });
        scored.collect()
    }
}
