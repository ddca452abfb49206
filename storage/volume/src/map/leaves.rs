//! The leaves of a run from the first to the last, for whoever needs all of them.

use std::rc::Rc;

use super::address::PageId;
use super::leaf::Leaf;
use super::page::Page;
use super::pages::Pages;
use super::run::{RunDescriptor, child};
use super::store::MapError;

/// Reads each block of a run once. The cache is asked, and neither filled nor told.
pub(crate) struct Leaves {
    pages: Rc<Pages>,
    /// Index blocks from the top down; with each the child that is next.
    path: Vec<(PageId, Page, usize)>,
    top: Option<RunDescriptor>,
    /// Blocks so far.
    read: usize,
}

impl Leaves {
    pub(crate) fn new(pages: Rc<Pages>, run: RunDescriptor) -> Self {
        Self {
            pages,
            path: Vec::new(),
            top: Some(run),
            read: 0,
        }
    }

    /// Blocks read so far.
    pub(crate) fn read(&self) -> usize {
        self.read
    }

    /// `None` behind the last one. After an error it goes on with the block that could not be read.
    pub(crate) async fn next(&mut self) -> Result<Option<Leaf>, MapError> {
        // Whoever asks computes with each leaf, and waits for none that is in the cache.
        self.pages.store.give_way().await;
        loop {
            let (id, place) = if let Some(run) = self.top {
                (run.top_id(), run.top)
            } else {
                let Some((id, page, slot)) = self.path.last() else {
                    return Ok(None);
                };
                if *slot == page.children().len() {
                    self.path.pop();
                    continue;
                }
                child(*id, *slot, page)?
            };
            let page = match self.pages.peek(id) {
                Some(page) => page,
                None => self.pages.read(id, place).await?,
            };
            self.read += 1;
            if self.top.take().is_none()
                && let Some((_, _, slot)) = self.path.last_mut()
            {
                *slot += 1;
            }
            match page {
                Page::Leaf(leaf) => return Ok(Some(leaf)),
                Page::Index(_) => self.path.push((id, page, 0)),
            }
        }
    }
}
