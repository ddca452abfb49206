//! Merging adjacent runs into one, a step at a time.
//!
//! The inputs are immutable, so lookups and checkpoints go on; the output takes their place in one move when
//! it is complete. A step reads a bounded number of blocks. A merge that cannot write or is dropped leaves the map
//! as it was and its blocks as garbage; one that cannot read a block waits, and tries that block again. A run with a
//! block that is lost for good is merged no more, and newer ones are merged among themselves.
//!
//! A merge may wait while roots are published and new runs come. Those are merged among themselves before it goes on: a
//! merge of the whole map takes minutes where that is large, and a lookup would go through all that came meanwhile.
//!
//! Runs are merged within their layer. Those of discarded layers go through a merge that keeps nothing.
//!
//! A merge is where superseded entries are met and given back to the band counts. When the oldest run of the bottom
//! layer is among the inputs, ranges that read as zeroes are dropped, unless a replay could still bring an older version back.

use std::rc::Rc;

use weft_proto::id::Sequence;

use super::checkpoint::Unfinished;
use super::counts::BandCounts;
use super::layers::Layer;
use super::leaf::{Item, Leaf};
use super::leaves::Leaves;
use super::lost::is_lost_sequence;
use super::pages::Pages;
use super::run::RunDescriptor;
use super::slot::{Cell, Slot};
use super::store::MapError;
use super::tree::{DISCARDED, LayerNumber};
use super::writer::RunWriter;
use super::{PageMap, Run};

/// Layers below the top get runs only from compaction, and a lookup may pass a thousand of them. So they are merged sooner.
const LOWER_FAN_IN: usize = 2;
const LOWER_RUNS_MAX: usize = 4;

/// What [`PageMap::merge_step`] did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeProgress {
    /// Nothing to merge.
    Idle,
    /// More to do.
    Working,
    /// A merge was completed.
    Done,
}

/// Reads a run from its first record to its last.
struct Cursor {
    leaves: Leaves,
    /// The leaf at hand, and the slot that is next.
    leaf: Option<(Leaf, usize)>,
    current: Option<Item>,
    /// No record is left. Asking `leaves` again would offer to yield for each record of the other inputs.
    has_ended: bool,
}

impl Cursor {
    fn new(pages: Rc<Pages>, run: RunDescriptor) -> Self {
        Self {
            leaves: Leaves::new(pages, run),
            leaf: None,
            current: None,
            has_ended: false,
        }
    }

    /// Makes the next record current where there is one. Returns the number of blocks read for it.
    async fn fill(&mut self) -> Result<usize, MapError> {
        let before = self.leaves.read();
        while self.current.is_none() {
            match &mut self.leaf {
                Some((leaf, slot)) if *slot < leaf.len() => {
                    self.current = Some(leaf.item(*slot));
                    *slot += 1;
                }
                _ => match self.leaves.next().await? {
                    Some(leaf) => self.leaf = Some((leaf, 0)),
                    None => {
                        self.has_ended = true;
                        break;
                    }
                },
            }
        }
        Ok(self.leaves.read() - before)
    }

    /// Cuts off what lies before `lba`.
    fn advance(&mut self, lba: u64) {
        if let Some(item) = &mut self.current {
            if item.end() <= lba {
                self.current = None;
            } else if item.lba < lba {
                item.count = item.end() - lba;
                item.lba = lba;
            }
        }
    }
}

/// A merge under way.
pub(crate) struct Merge {
    /// From the newest to the oldest.
    inputs: Vec<u32>,
    cursors: Vec<Cursor>,
    writer: RunWriter,
    /// Whether nothing is older than the inputs.
    bottom: bool,
    /// The inputs belong to no layer any more.
    discards: bool,
    /// The layer whose [`needs_merge`](super::tree::Node::needs_merge) this merge meets.
    whole_of: Option<LayerNumber>,
    /// Ranges of zeroes below this sequence are dropped at the bottom.
    floor: Sequence,
    /// The last range, kept back because the next one may continue it.
    held: Option<Item>,
    superseded: BandCounts,
    /// Records are on their way from the inputs to the output: after an error some are in neither.
    is_writing: bool,
    /// The input that could not be read last.
    unread: Option<u32>,
}

/// What a finished merge leaves.
pub(crate) struct Merged {
    /// The runs that the output replaces, from the newest to the oldest.
    pub(crate) inputs: Vec<u32>,
    /// `None` when nothing was left.
    output: Option<Rc<Run>>,
    /// Entries that no longer stand in any run.
    pub(crate) superseded: BandCounts,
}

impl Merge {
    /// `runs` are adjacent, from the newest to the oldest.
    fn new(
        pages: &Rc<Pages>,
        runs: &[RunDescriptor],
        writer: RunWriter,
        bottom: bool,
        floor: Sequence,
    ) -> Self {
        Self {
            inputs: runs.iter().map(|run| run.number).collect(),
            cursors: runs
                .iter()
                .map(|run| Cursor::new(Rc::clone(pages), *run))
                .collect(),
            writer,
            bottom,
            discards: false,
            whole_of: None,
            floor,
            held: None,
            superseded: BandCounts::default(),
            is_writing: false,
            unread: None,
        }
    }

    /// Whether `run` is an input.
    pub(crate) fn reads(&self, run: u32) -> bool {
        self.inputs.contains(&run)
    }

    pub(crate) fn output_number(&self) -> u32 {
        self.writer.number()
    }

    /// Reads about `blocks` blocks and writes what they give. `true` when the inputs are used up.
    pub(crate) async fn step(&mut self, blocks: usize) -> Result<bool, MapError> {
        let mut read = 0;
        loop {
            for (cursor, run) in self.cursors.iter_mut().zip(&self.inputs) {
                if cursor.current.is_none() && !cursor.has_ended {
                    self.unread = Some(*run);
                    read += cursor.fill().await?;
                }
            }
            self.is_writing = true;
            if !self.sweep()? {
                return Ok(true);
            }
            if self.writer.is_full() {
                self.writer.flush().await?;
            }
            self.is_writing = false;
            if read >= blocks {
                return Ok(false);
            }
        }
    }

    /// Completes the output after the last step.
    pub(crate) async fn finish(mut self) -> Result<Merged, MapError> {
        if let Some(held) = self.held.take() {
            self.writer.push(&held)?;
        }
        Ok(Merged {
            inputs: self.inputs,
            output: self.writer.finish().await?,
            superseded: self.superseded,
        })
    }

    /// Decides the first LBAs on which all inputs stay the same. `false` when there are none left.
    fn sweep(&mut self) -> Result<bool, MapError> {
        let items = || self.cursors.iter().filter_map(|cursor| cursor.current);
        let Some(start) = items().map(|item| item.lba).min() else {
            return Ok(false);
        };
        let end = items()
            .map(|item| if item.lba == start { item.end() } else { item.lba })
            .min()
            .unwrap_or(start);
        let mut slot = Slot::default();
        for item in items().filter(|item| item.lba == start) {
            slot.offer(item.cell, item.settled);
        }
        let mut kept = self.discards;
        for item in items().filter(|item| item.lba == start) {
            if let Cell::Data(entry) = item.cell {
                // A replay may have entered the same copy a second time: one of them is given back.
                if kept || slot.best() != Some(item.cell) {
                    self.superseded.add_entry(&entry);
                } else {
                    kept = true;
                }
            }
        }
        for cursor in &mut self.cursors {
            cursor.advance(end);
        }
        let Some(cell) = slot.best().filter(|_| !self.discards) else {
            return Ok(true);
        };
        let is_obsolete = |sequence| sequence < self.floor && !is_lost_sequence(sequence);
        if self.bottom && matches!(cell, Cell::Zero(sequence) if is_obsolete(sequence)) {
            return Ok(true);
        }
        self.emit(Item {
            lba: start,
            count: end - start,
            cell,
            settled: self.bottom || slot.is_settled(),
        })?;
        Ok(true)
    }

    /// Joins adjoining ranges of one sequence, which superseded records had cut.
    fn emit(&mut self, item: Item) -> Result<(), MapError> {
        if let Some(held) = &mut self.held {
            if held.end() == item.lba
                && held.settled == item.settled
                && held.cell == item.cell
                && matches!(item.cell, Cell::Zero(_))
            {
                held.count += item.count;
                return Ok(());
            }
            let held = *held;
            self.held = None;
            self.writer.push(&held)?;
        }
        match item.cell {
            Cell::Zero(_) => self.held = Some(item),
            Cell::Data(_) => self.writer.push(&item)?,
        }
        Ok(())
    }
}

impl PageMap {
    /// Does about `blocks` blocks' worth of merging, if any is due, and otherwise of rewriting the index of moved
    /// blocks, if there are too many. Waits while another call is at it.
    ///
    /// `floor`: a range of zeroes below this sequence was visible before any stripe was formed that a replay from a
    /// later root could apply, and no such stripe has an older version of a block in it. Such ranges are dropped where
    /// no older run is left. A copy may be looked up before and written after a range becomes visible: ranges that were
    /// pending then are not below the floor. `Sequence { epoch: 0, counter: 0 }` keeps all.
    pub async fn merge_step(&self, blocks: usize, floor: Sequence) -> Result<MergeProgress, MapError> {
        let mut waiting = self.merges.lock().await;
        let top = Rc::clone(&self.layers.borrow().chain[0]);
        let records = unmerged_records(&top, &waiting);
        let merge = match choose(&records, self.settings.merge_fan_in, self.settings.runs_max) {
            Some(count) => Some(self.begin_merge(&top, count, floor)?),
            None if waiting.is_empty() => self.begin_layer_merge(floor)?,
            None => waiting.pop(),
        };
        match merge {
            Some(merge) => self.continue_merge(&mut waiting, merge, blocks).await,
            None if self.fold_moved(blocks, self.settings.moved_max).await? > 0 => Ok(MergeProgress::Working),
            None if self.build_filter(blocks).await => Ok(MergeProgress::Working),
            None => Ok(MergeProgress::Idle),
        }
    }

    /// Begins the next merge that snapshots have made due, while no other is under way.
    fn begin_layer_merge(&self, floor: Sequence) -> Result<Option<Merge>, MapError> {
        let all: Vec<Rc<Layer>> = self.layers.borrow().all.values().cloned().collect();
        let top = self.layers.borrow().tree.top().1;
        for layer in all {
            let records = unmerged_records(&layer, &[]);
            let node = self.layers.borrow().tree.nodes().get(&layer.number).copied();
            let due = match node {
                None => Some(records.len().min(self.settings.runs_max)).filter(|count| *count > 0),
                // What is frozen may supersede the most.
                Some(node) if node.needs_merge && layer.frozen.borrow().is_none() => {
                    if records.len() > 1 {
                        let merge = self.begin_merge(&layer, records.len(), floor)?;
                        let whole_of = Some(layer.number);
                        return Ok(Some(Merge { whole_of, ..merge }));
                    }
                    let tree = &mut self.layers.borrow_mut().tree;
                    tree.update(layer.number, |node| node.needs_merge = false);
                    None
                }
                Some(_) if layer.number == top => None,
                Some(_) => choose(&records, LOWER_FAN_IN, LOWER_RUNS_MAX),
            };
            if let Some(count) = due {
                return self.begin_merge(&layer, count, floor).map(Some);
            }
        }
        Ok(None)
    }

    /// Begins to merge the runs of each layer into one, which further steps go on with: then band counts are exact as of the last
    /// checkpoint. That reads and rewrites the whole map. `false` while another merge has taken some of them.
    pub async fn begin_whole_merge(&self, floor: Sequence) -> Result<bool, MapError> {
        let mut waiting = self.merges.lock().await;
        if !waiting.is_empty() {
            return Ok(false);
        }
        let top = Rc::clone(&self.layers.borrow().chain[0]);
        {
            let tree = &mut self.layers.borrow_mut().tree;
            let lower: Vec<LayerNumber> = tree
                .nodes()
                .range(..top.number)
                .map(|(layer, _)| *layer)
                .collect();
            for layer in lower {
                tree.update(layer, |node| node.needs_merge = true);
            }
        }
        let count = unmerged_records(&top, &waiting).len();
        // One by itself has ranges of zeroes to give up, if nothing is older.
        if count > 1 || count == 1 && self.reaches_bottom(&top, count) {
            let merge = self.begin_merge(&top, count, floor)?;
            Unfinished::new(self, merge.output_number()).keep();
            waiting.push(merge);
        }
        Ok(true)
    }

    /// Whether a run is being written, or a merge waits for its next step: their blocks cannot be moved.
    #[must_use]
    pub fn has_unfinished_runs(&self) -> bool {
        !self.unfinished.borrow().is_empty()
    }

    /// Merges the newest runs among themselves while there are so many that lookups suffer. Those that a merge under
    /// way has taken do not count: its end may be far.
    pub async fn merge_newest(&self, floor: Sequence) -> Result<(), MapError> {
        let runs_max = 2 * self.settings.runs_max;
        // Without a look at what merges are at, which may take them long to show.
        let crowded: Vec<Rc<Layer>> = {
            let layers = self.layers.borrow();
            let in_tree = layers.all.range(DISCARDED + 1..).map(|(_, layer)| layer);
            in_tree
                .filter(|layer| layer.runs.borrow().len() > runs_max)
                .cloned()
                .collect()
        };
        for layer in crowded {
            let mut waiting = self.merges.lock().await;
            while let records = unmerged_records(&layer, &waiting)
                && records.len() > runs_max
            {
                let merge = self.begin_merge(&layer, cheapest(&records), floor)?;
                self.continue_merge(&mut waiting, merge, usize::MAX).await?;
            }
        }
        Ok(())
    }

    /// Whether nothing is older than the newest `count` runs of `layer`.
    pub(super) fn reaches_bottom(&self, layer: &Layer, count: usize) -> bool {
        let layers = self.layers.borrow();
        count >= layer.runs.borrow().len()
            && layers
                .chain
                .last()
                .is_some_and(|bottom| bottom.number == layer.number)
    }

    fn begin_merge(&self, layer: &Layer, count: usize, floor: Sequence) -> Result<Merge, MapError> {
        let inputs: Vec<RunDescriptor> = layer
            .runs()
            .iter()
            .take(count)
            .map(|run| run.descriptor)
            .collect();
        let bottom = self.reaches_bottom(layer, count);
        let discards = layer.number == DISCARDED;
        let records = inputs.iter().map(|run| run.records).sum();
        let filter = if discards {
            None
        } else {
            self.new_filter(records, bottom)
        };
        let pending = Rc::clone(&self.pending_counts);
        let writer = RunWriter::new(Rc::clone(&self.pages), self.next_run()?, pending, filter);
        Ok(Merge {
            discards,
            ..Merge::new(&self.pages, &inputs, writer, bottom, floor)
        })
    }

    /// Puts it with those that are `waiting` when there is more to do.
    async fn continue_merge(
        &self,
        waiting: &mut Vec<Merge>,
        mut merge: Merge,
        blocks: usize,
    ) -> Result<MergeProgress, MapError> {
        // Lives until the merge waits again or is done, so that a dropped future leaves nothing behind.
        let unfinished = Unfinished::new(self, merge.output_number());
        match merge.step(blocks).await {
            Ok(true) => {}
            // What could not be read may be there later. Until then newer runs are merged among themselves, and nothing
            // twice.
            Err(error) if merge.is_writing => return Err(error),
            Err(error) if !error.waits_for_drives() => {
                if let Some(run) = merge.unread.and_then(|number| self.run(number)) {
                    run.lost.set(true);
                }
                return Err(error);
            }
            stopped => {
                unfinished.keep();
                waiting.push(merge);
                return stopped.map(|_| MergeProgress::Working);
            }
        }
        let (reached_oldest, whole_of) = (merge.bottom, merge.whole_of);
        let merged = merge.finish().await?;
        // The inputs may have been joined to another layer meanwhile, where they are still adjacent.
        let newest = self.run(merged.inputs[0]).expect("only its merge removes a run");
        let layer = Rc::clone(&self.layers.borrow().all[&newest.layer.get()]);
        let at = layer.runs().iter().position(|run| Rc::ptr_eq(run, &newest));
        let at = at.expect("a run is in its layer");
        let inputs = at..at + merged.inputs.len();
        let is_rejoined = layer
            .runs()
            .get(inputs.end)
            .is_some_and(|older| !older.lost.get());
        self.replace_runs(&layer, inputs, merged.output);
        self.share_memory();
        if whole_of == Some(layer.number) && !is_rejoined {
            let tree = &mut self.layers.borrow_mut().tree;
            tree.update(layer.number, |node| node.needs_merge = false);
        }
        self.record_counts.borrow_mut().subtract_all(&merged.superseded);
        if self.is_merged() {
            self.garbage.borrow_mut().clear();
        } else {
            let mut garbage = self.garbage.borrow_mut();
            garbage.subtract_all(&merged.superseded);
            if reached_oldest {
                // What was dead in other bands than it was entered for has been found.
                garbage.cap(|band| self.record_references(band));
            }
        }
        Ok(MergeProgress::Done)
    }
}

/// Records of the runs of `layer` that are newer than what `waiting` merges read and what is lost, from the newest to the
/// oldest.
fn unmerged_records(layer: &Layer, waiting: &[Merge]) -> Vec<u64> {
    let is_taken = |run: &Run| waiting.iter().any(|merge| merge.reads(run.descriptor.number));
    let runs = layer.runs();
    let unmerged = runs.iter().take_while(|run| !run.lost.get() && !is_taken(run));
    unmerged.map(|run| run.descriptor.records).collect()
}

/// Which runs to merge next, as a range of `records` from the newest to the oldest.
///
/// Tiers: the newest runs are merged with the next older one as long as that is not larger than they
/// are together, so a record is rewritten once per tier. Fewer than `fan_in` runs are left alone until there are more
/// than `runs_max`; then the cheapest prefix that helps is merged.
pub(crate) fn choose(records: &[u64], fan_in: usize, runs_max: usize) -> Option<usize> {
    let mut total = 0;
    let mut tier = 0;
    for (index, count) in records.iter().enumerate() {
        if index > 0 && *count > total {
            break;
        }
        total += count;
        tier = index + 1;
    }
    if tier >= fan_in {
        return Some(tier);
    }
    (records.len() > runs_max).then(|| cheapest(records))
}

/// How many of the newest runs to merge so that each run that is spared costs least: a small one is not merged with a
/// large one again and again.
fn cheapest(records: &[u64]) -> usize {
    let mut total = records.first().copied().unwrap_or(0);
    let mut best = (f64::INFINITY, 2);
    for (spared, count) in records.iter().enumerate().skip(1) {
        total += count;
        let cost = total as f64 / spared as f64;
        if cost < best.0 {
            best = (cost, spared + 1);
        }
    }
    best.1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_of_a_tier_wait_until_there_are_enough() {
        assert_eq!(choose(&[], 4, 8), None);
        assert_eq!(choose(&[10, 10, 10], 4, 8), None);
        assert_eq!(choose(&[10, 10, 10, 10], 4, 8), Some(4));
        assert_eq!(choose(&[10, 10, 10, 10, 1000], 4, 8), Some(4));
        assert_eq!(choose(&[10, 10, 10, 10, 40, 1000], 4, 8), Some(5));
        assert_eq!(choose(&[10, 10, 10, 10, 41, 1000], 4, 8), Some(4));
    }

    #[test]
    fn too_many_runs_are_merged_whatever_their_sizes() {
        assert_eq!(choose(&[1, 10, 100, 1000], 4, 4), None);
        assert_eq!(choose(&[1, 10, 100, 1000, 10000], 4, 4), Some(2));
    }

    /// As it is when merges have lagged behind: the newest run is small, and the next one large.
    #[test]
    fn too_many_runs_with_a_large_one_among_the_newest_cost_no_more_each_time() {
        let mut runs: Vec<u64> = [300].into_iter().chain([4, 3].repeat(16)).collect();
        let mut rewritten = 0;
        for _ in 0..100 {
            runs.insert(0, 1);
            while runs.len() > 32 {
                let count = choose(&runs, 4, 16).unwrap();
                let merged = runs.drain(..count).sum();
                rewritten += merged;
                runs.insert(0, merged);
            }
        }
        assert!(rewritten < 1000, "rewrote {rewritten} records for 100 new ones");
    }

    #[test]
    fn steady_checkpoints_keep_the_number_of_runs_bounded_and_the_work_logarithmic() {
        let mut runs: Vec<u64> = Vec::new();
        let mut rewritten = 0;
        for _ in 0..2000 {
            runs.insert(0, 100);
            while let Some(count) = choose(&runs, 4, 16) {
                let merged = runs.drain(..count).sum();
                rewritten += merged;
                runs.insert(0, merged);
            }
            assert!(runs.len() <= 16);
        }
        assert!(rewritten < 2000 * 100 * 12, "rewrote {rewritten} records");
    }
}
