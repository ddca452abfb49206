//! Keeps the write mark of a server's drive. A counterpart of `node/agent/src/drives/upkeep.rs`.

use std::rc::Rc;

use weft_incarnation::write_marks::{self, WriteMarks};
use weft_proto::units::BLOCK_BYTES;

use super::agent::Agent;
use super::client::Service;
use super::drive::LocalDrive;

impl Agent {
    /// Checks the drive's mark, which has to precede its service, and goes on to advance it after writes.
    pub(super) async fn keep_write_mark(self: &Rc<Self>, local: &LocalDrive) {
        let service = Rc::new(Service(Rc::clone(&self.client)));
        let mut marks = WriteMarks::new(local.id, self.process.env(), service);
        let (this, medium) = (Rc::clone(self), Rc::clone(&local.medium));
        let device = medium.handle(self.process.id);
        let unix_now = |agent: &Self| agent.process.now().0 / 1_000_000_000;
        let advanced = marks.advance(&device, unix_now(self)).await;
        let mut marked_at = advanced.ok().map(|()| medium.bytes_written());
        self.process.spawn(async move {
            loop {
                let interval = write_marks::interval(&this.map.borrow());
                this.process.sleep(interval).await;
                let written = medium.bytes_written();
                if marked_at != Some(written) {
                    let advanced = marks.advance(&device, unix_now(&this)).await;
                    marked_at = advanced.ok().map(|()| written + BLOCK_BYTES as u64);
                }
            }
        });
    }
}
