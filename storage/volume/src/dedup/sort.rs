//! An external merge sort of rows of numbers. It runs on a data thread, so it sorts only a few rows without a pause.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

use super::list::{READER_BYTES, Reader};
use super::workspace::Workspace;
use crate::error::VolumeError;

/// Rows that are sorted at once, in some tens of microseconds.
const CHUNK_ROWS: usize = 1024;

/// Rows that are merged between two offers to yield.
const ROWS_PER_ITERATION: usize = 64;

/// The sorts of a pass that hold memory at the same time, each a part of the limit.
const SORTS_MAX: usize = 4;

/// Collects rows, and writes them to the store as sorted runs when they exceed its memory.
pub(super) struct Sorter<'a, const N: usize> {
    workspace: &'a Workspace<'a>,
    unsorted: Vec<[u64; N]>,
    chunks: Vec<Vec<[u64; N]>>,
    runs: Vec<Range<u64>>,
}

impl<'a, const N: usize> Sorter<'a, N> {
    pub(super) fn new(workspace: &'a Workspace<'a>) -> Self {
        Self {
            workspace,
            unsorted: Vec::new(),
            chunks: Vec::new(),
            runs: Vec::new(),
        }
    }

    fn memory_bytes(&self) -> usize {
        self.workspace.duty.memory_bytes / SORTS_MAX
    }

    pub(super) async fn push(&mut self, row: [u64; N]) -> Result<(), VolumeError> {
        self.unsorted.push(row);
        if self.unsorted.len() == CHUNK_ROWS {
            self.sort_chunk();
            self.workspace.env().give_way().await;
            if (self.chunks.len() + 1) * CHUNK_ROWS * size_of_val(&row) > self.memory_bytes() {
                self.spill().await?;
            }
        }
        Ok(())
    }

    /// Returns all rows in ascending order.
    pub(super) async fn finish(mut self) -> Result<Merge<'a, N>, VolumeError> {
        self.sort_chunk();
        if self.runs.is_empty() {
            return self.merge_chunks().await;
        }
        self.spill().await?;
        let fan_in = (self.memory_bytes() / READER_BYTES).max(2);
        while self.runs.len() > fan_in {
            let count = fan_in.min(self.runs.len() - fan_in + 1);
            let oldest = Vec::from_iter(self.runs.drain(..count));
            self.write_run(self.merge_runs(&oldest).await?).await?;
            self.workspace.trim(&oldest).await?;
        }
        self.merge_runs(&self.runs).await
    }

    fn sort_chunk(&mut self) {
        self.unsorted.sort_unstable();
        self.chunks.push(std::mem::take(&mut self.unsorted));
    }

    async fn spill(&mut self) -> Result<(), VolumeError> {
        let rows = self.merge_chunks().await?;
        self.write_run(rows).await
    }

    async fn write_run(&mut self, mut rows: Merge<'a, N>) -> Result<(), VolumeError> {
        let mut run = self.workspace.begin_run();
        while let Some(row) = rows.next().await? {
            run.push(row).await?;
        }
        self.runs.push(self.workspace.end_run(run).await?);
        Ok(())
    }

    async fn merge_chunks(&mut self) -> Result<Merge<'a, N>, VolumeError> {
        let chunks = self
            .chunks
            .drain(..)
            .map(|chunk| Input::Memory(chunk.into_iter()));
        Merge::new(self.workspace, chunks.collect()).await
    }

    async fn merge_runs(&self, runs: &[Range<u64>]) -> Result<Merge<'a, N>, VolumeError> {
        let runs = runs
            .iter()
            .map(|run| Input::Run(self.workspace.reader(run.start)));
        Merge::new(self.workspace, runs.collect()).await
    }
}

enum Input<const N: usize> {
    Memory(std::vec::IntoIter<[u64; N]>),
    Run(Reader<N>),
}

/// The rows of several sorted inputs, in ascending order.
pub(super) struct Merge<'a, const N: usize> {
    workspace: &'a Workspace<'a>,
    inputs: Vec<Input<N>>,
    /// The next row of each input that has one.
    heads: BinaryHeap<Reverse<([u64; N], usize)>>,
    taken: usize,
}

impl<'a, const N: usize> Merge<'a, N> {
    async fn new(workspace: &'a Workspace<'a>, inputs: Vec<Input<N>>) -> Result<Self, VolumeError> {
        let mut merge = Self {
            workspace,
            inputs,
            heads: BinaryHeap::new(),
            taken: 0,
        };
        for index in 0..merge.inputs.len() {
            merge.advance(index).await?;
        }
        Ok(merge)
    }

    pub(super) async fn next(&mut self) -> Result<Option<[u64; N]>, VolumeError> {
        let Some(Reverse((row, index))) = self.heads.pop() else {
            return Ok(None);
        };
        self.advance(index).await?;
        self.taken += 1;
        if self.taken.is_multiple_of(ROWS_PER_ITERATION) {
            self.workspace.env().give_way().await;
        }
        Ok(Some(row))
    }

    async fn advance(&mut self, index: usize) -> Result<(), VolumeError> {
        let row = match &mut self.inputs[index] {
            Input::Memory(rows) => rows.next(),
            Input::Run(reader) => reader.next().await?,
        };
        self.heads.extend(row.map(|row| Reverse((row, index))));
        Ok(())
    }
}
