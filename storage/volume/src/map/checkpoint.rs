//! Checkpoints: what changed becomes a run, and the root says so.
//!
//! A checkpoint takes three steps: [`PageMap::freeze`] at the moment whose state the root will have,
//! [`PageMap::write_frozen`] while new changes go on, and [`PageMap::snapshot`] for the root. An error in between costs
//! nothing: what was frozen stays in memory, serves lookups, and is written by the next try.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::address::PageId;
use super::delta::Delta;
use super::garbage::Survey;
use super::layers::Layer;
use super::run::RunDescriptor;
use super::store::MapError;
use super::writer::RunWriter;
use super::{MapRoot, PageMap, Run, RunRoot};

/// Records laid out before others may have their turn: some microseconds.
const RECORDS_PER_ITERATION: usize = 64;

impl PageMap {
    /// Sets the changes so far apart for the next run; later ones go to a new delta. `false` when the last ones set
    /// apart have not been written yet.
    ///
    /// The engine captures append rows, H and counters in the same step, without an await in between: what is
    /// not in this freeze must be found by a replay.
    pub fn freeze(&self) -> bool {
        if self.has_frozen() {
            return false;
        }
        let layers = self.current_layers();
        for layer in layers.unwritten.borrow().iter() {
            let successor = match Rc::ptr_eq(layer, &layers.chain[0]) {
                true => layer.delta.borrow().successor(),
                false => Delta::default(),
            };
            let delta = layer.delta.replace(successor);
            self.sequence_frozen
                .update(|highest| highest.max(delta.sequence_max()));
            layer.frozen.replace(Some(Rc::new(delta)));
        }
        self.generation.set(self.generation.get() + 1);
        true
    }

    /// Writes what was frozen as a run of each layer, which the map uses from then on. After an error it may be called again.
    pub async fn write_frozen(&self) -> Result<(), MapError> {
        self.write_runs(true).await
    }

    /// The same, without a look at what the new run supersedes, which may read older ones.
    pub async fn write_frozen_unsurveyed(&self) -> Result<(), MapError> {
        self.write_runs(false).await
    }

    async fn write_runs(&self, surveyed: bool) -> Result<(), MapError> {
        let _one_at_a_time = self.writing.lock().await;
        let (generation, unwritten) = (
            self.generation.get(),
            self.layers.borrow().unwritten.borrow().clone(),
        );
        for layer in unwritten {
            self.write_run(&layer, surveyed).await?;
        }
        self.current_layers().unlist_written();
        self.installed.set(generation);
        Ok(())
    }

    async fn write_run(&self, layer: &Layer, surveyed: bool) -> Result<(), MapError> {
        let Some(frozen) = layer.frozen.borrow().clone() else {
            return Ok(());
        };
        let mut written = None;
        let mut survey = surveyed.then(|| Survey::new(self.surveys_closely.get(), frozen.len()));
        if !frozen.is_empty() {
            let number = self.next_run()?;
            let _unfinished = Unfinished::new(self, number);
            let pending = Rc::clone(&self.pending_counts);
            let filter = self.new_filter(frozen.len() as u64, self.reaches_bottom(layer, 0));
            let mut writer = RunWriter::new(Rc::clone(&self.pages), number, pending, filter);
            let older = layer.runs();
            for (index, item) in frozen.items().enumerate() {
                if index % RECORDS_PER_ITERATION == 0 {
                    self.pages.store.give_way().await;
                }
                if let Some(survey) = &mut survey {
                    survey.look(&item, &older, &self.pages);
                    if survey.is_batch_full() {
                        survey.read_batch(&older, &self.pages).await;
                    }
                }
                writer.push(&item)?;
                if writer.is_full() {
                    writer.flush().await?;
                }
            }
            if let Some(survey) = &mut survey {
                survey.read_batch(&older, &self.pages).await;
            }
            written = writer.finish().await?;
        }
        self.replace_runs(layer, 0..0, written);
        self.share_memory();
        self.record_counts.borrow_mut().add_all(frozen.counts());
        if let Some(survey) = &survey {
            self.garbage.borrow_mut().add(survey);
        }
        layer.frozen.take();
        Ok(())
    }

    /// What the next root says of the map: the runs as they are now. Changes since the last freeze are not in it.
    #[must_use]
    pub fn snapshot(&self) -> MapRoot {
        let layers = self.layers.borrow();
        let runs: Vec<Rc<Run>> = layers
            .all
            .values()
            .flat_map(|layer| layer.runs().to_vec())
            .collect();
        let tops: BTreeSet<PageId> = runs.iter().map(|run| run.descriptor.top_id()).collect();
        MapRoot {
            runs: runs
                .iter()
                .map(|run| RunRoot {
                    run: RunDescriptor {
                        top: self.pages.place(run.descriptor.top_id(), run.descriptor.top),
                        ..run.descriptor
                    },
                    page_counts: run.page_counts.borrow().sorted(),
                })
                .collect(),
            moved: self
                .pages
                .moved()
                .into_iter()
                .filter(|(id, _)| !tops.contains(id))
                .map(|(id, place)| (id.lba(), place))
                .collect(),
            record_counts: self.record_counts.borrow().sorted(),
            run_next: self.run_next.get(),
        }
    }
}

/// Lists a run as unfinished while it lives.
pub(crate) struct Unfinished<'a> {
    map: &'a PageMap,
    number: u32,
    kept: bool,
}

impl<'a> Unfinished<'a> {
    pub(crate) fn new(map: &'a PageMap, number: u32) -> Self {
        let mut unfinished = map.unfinished.borrow_mut();
        if !unfinished.contains(&number) {
            unfinished.push(number);
        }
        Self {
            map,
            number,
            kept: false,
        }
    }

    /// The run stays unfinished, between two steps.
    pub(crate) fn keep(mut self) {
        self.kept = true;
    }
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if !self.kept {
            let mut unfinished = self.map.unfinished.borrow_mut();
            unfinished.retain(|number| *number != self.number);
        }
    }
}
