//! The queues of an idle engine, for another process.

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::{Engine, Shadow};
use crate::guest::files::Files;
use crate::vfio_user::doorbell_page::DoorbellPage;
use crate::vfio_user::queue::{self, CompletionQueue, SubmissionQueue};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::vfio_user) struct EngineImage {
    submission: Vec<(u16, SubmissionImage)>,
    completion: Vec<(u16, CompletionQueue)>,
    shadow: Option<Shadow>,
    mapped: Option<(usize, Vec<u32>)>,
    stopped: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct SubmissionImage {
    address: u64,
    entries: u32,
    cqid: u16,
    head: u32,
    tail: u32,
    event: u32,
    shadow: queue::Shadow,
}

impl Engine {
    pub(in crate::vfio_user) fn image(&self, files: &mut Files) -> Result<EngineImage, Errno> {
        let submission = |queue: &SubmissionQueue| {
            let &SubmissionQueue {
                address,
                entries,
                cqid,
                head,
                tail,
                event,
                shadow,
                ..
            } = queue;
            // The first half of a fused pair was the last entry to be taken. The successor takes it again.
            let head = if queue.fused.is_some() {
                queue.before_head()
            } else {
                head
            };
            SubmissionImage {
                address,
                entries,
                cqid,
                head,
                tail,
                event,
                shadow,
            }
        };
        Ok(EngineImage {
            submission: (0..)
                .zip(&self.submission)
                .filter_map(|(qid, queue)| Some((qid, submission(queue.as_ref()?))))
                .collect(),
            completion: (0..)
                .zip(&self.completion)
                .filter_map(|(qid, queue)| Some((qid, queue.clone()?)))
                .collect(),
            shadow: self.shadow,
            mapped: self.mapped.as_ref().map(|page| page.image(files)).transpose()?,
            stopped: self.stopped,
        })
    }

    /// Gives a new engine the queues of `image`.
    pub(in crate::vfio_user) fn restore(&mut self, image: &EngineImage, files: &Files) -> Result<(), Errno> {
        let qids = image
            .submission
            .iter()
            .map(|(qid, _)| *qid)
            .chain(image.completion.iter().map(|(qid, _)| *qid));
        let highest = Some(qids.max().unwrap_or(0)).filter(|highest| *highest <= self.io_queues);
        self.reach(highest.ok_or(Errno::INVAL)?.into());
        for (qid, queue) in &image.completion {
            // An admin queue of one entry has made the controller fail, and only a reset follows.
            self.completion[usize::from(*qid)] = queue.idle();
        }
        for (qid, queue) in &image.submission {
            let &SubmissionImage {
                address,
                entries,
                cqid,
                head,
                tail,
                event,
                shadow,
            } = queue;
            if head >= entries || tail >= entries || entries > 4096 {
                return Err(Errno::INVAL);
            }
            if let Some(Some(target)) = self.completion.get_mut(usize::from(cqid)) {
                target.submission_queues += 1;
                self.submission[usize::from(*qid)] = Some(SubmissionQueue {
                    head,
                    tail,
                    event,
                    shadow,
                    ..SubmissionQueue::new(address, entries, cqid)
                });
            }
        }
        self.shadow = image
            .shadow
            .filter(|shadow| shadow.doorbells.max(shadow.events) < u64::MAX - 4096);
        self.mapped = image
            .mapped
            .as_ref()
            .map(|page| DoorbellPage::restore(page, files))
            .transpose()?;
        self.stopped = image.stopped;
        Ok(())
    }
}
