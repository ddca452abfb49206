//! What the front end's messages do.

use std::os::fd::OwnedFd;

use rustix::io::Errno;

use super::{Backend, Queue, State};
use crate::guest::eventfd::{Signal, Wakeup};
use crate::guest::replies::Replies;
use crate::vhost_user::inflight::{self, Inflight};
use crate::vhost_user::memory::{SLOTS_MAX, SharedFile};
use crate::vhost_user::message::{self, Header, Request};
use crate::vhost_user::request;
use crate::vhost_user::ring::SIZE_MAX;

const LOG_ALL: u64 = 1 << 26;
const EVENT_INDEX: u64 = 1 << 29;

/// With indirect descriptors, protocol features, and VERSION_1.
const FEATURES: u64 = request::FEATURES | LOG_ALL | EVENT_INDEX | 1 << 28 | 1 << 30 | 1 << 32;

/// MQ, LOG_SHMFD, REPLY_ACK, BACKEND_REQ, CONFIG, INFLIGHT_SHMFD and CONFIGURE_MEM_SLOTS.
const PROTOCOL_FEATURES: u64 = 1 | 1 << 1 | 1 << 3 | 1 << 5 | 1 << 9 | 1 << 12 | 1 << 15;

impl Backend {
    /// Does what a message asks for, and adds its reply. `body` is what `request` was read from.
    pub(in crate::vhost_user) fn handle(
        &mut self,
        header: &Header,
        request: Request,
        body: &[u8],
        mut files: Vec<OwnedFd>,
        replies: &mut Replies,
    ) -> Result<(), Errno> {
        let number = |value: u64| Some(value.to_le_bytes().to_vec());
        let mut sent_file = None;
        let reply = match request {
            Request::GetFeatures => number(FEATURES),
            Request::GetProtocolFeatures => number(PROTOCOL_FEATURES),
            Request::GetQueueCount => number(request::QUEUES_MAX.into()),
            Request::GetMemorySlots => number(SLOTS_MAX as u64),
            Request::SetLog { bytes, offset } => {
                let log = files
                    .pop()
                    .filter(|_| bytes > 0)
                    .map(|file| SharedFile::new(file, offset, bytes));
                self.disk.memory.borrow_mut().log = log.transpose()?;
                number(0)
            }
            Request::GetConfig { offset, bytes } => {
                let info = self.disk.device.borrow().as_ref().ok_or(Errno::NODEV)?.info();
                self.told_blocks = Some(info.blocks);
                let config = request::config(&info)
                    .into_iter()
                    .skip(offset as usize)
                    .chain(std::iter::repeat(0));
                Some(
                    body[..12]
                        .iter()
                        .copied()
                        .chain(config.take(bytes as usize))
                        .collect(),
                )
            }
            Request::GetInflight { queues } => {
                let (file, bytes) = inflight::create(queues)?;
                sent_file = Some(file);
                Some([&bytes.to_le_bytes()[..], &[0; 8], &body[16..]].concat())
            }
            Request::Stop { queue } => {
                // Replied to when its requests have ended.
                self.queue(queue).state = State::Stopping;
                return Ok(());
            }
            request => {
                self.set(request, files)?;
                number(0).filter(|_| header.needs_reply)
            }
        };
        if let Some(reply) = reply {
            replies.push(&message::reply(header.request, &reply), sent_file);
        }
        Ok(())
    }

    /// Does what a message without a reply asks for.
    fn set(&mut self, request: Request, mut files: Vec<OwnedFd>) -> Result<(), Errno> {
        match request {
            Request::SetFeatures(features) => {
                self.features = features;
                self.disk.memory.borrow_mut().is_logging = features & LOG_ALL != 0;
            }
            Request::SetMemory(regions) => self.disk.memory.borrow_mut().set_regions(regions, files)?,
            Request::AddRegion(region) => {
                let file = files.pop().ok_or(Errno::INVAL)?;
                self.disk.memory.borrow_mut().add_region(region, file)?;
            }
            Request::RemoveRegion(region) => self.disk.memory.borrow_mut().remove_region(region)?,
            Request::SetSize { queue, size } => {
                let size = u16::try_from(size)
                    .ok()
                    .filter(|size| size.is_power_of_two() && *size <= SIZE_MAX);
                self.stopped_queue(queue)?.ring.size = size.ok_or(Errno::INVAL)?;
            }
            Request::SetAddresses {
                queue,
                descriptors,
                used,
                available,
                log,
            } => {
                let [descriptors, used, available] = [descriptors, used, available]
                    .map(|address| self.disk.memory.borrow().guest_address(address));
                let ring = &mut self.queue(queue).ring;
                (ring.descriptors, ring.used, ring.available, ring.log) =
                    (descriptors?, used?, available?, log);
            }
            Request::SetBase { queue, base } => self.stopped_queue(queue)?.ring.next_available = base,
            Request::SetKick { queue } => {
                self.queue(queue).kick = Some(Wakeup::new(files.pop().ok_or(Errno::INVAL)?)?);
                self.start(queue);
            }
            Request::SetCall { queue } => {
                let queue = self.queue(queue);
                queue.call = files.pop().map(Signal::new).transpose()?;
                // An interrupt may have gone to the former one.
                queue
                    .call
                    .iter()
                    .filter(|_| queue.state == State::Started)
                    .for_each(Signal::raise);
            }
            Request::SetEnabled { queue, is_enabled } => self.queue(queue).is_disabled = !is_enabled,
            Request::SetChannel => self.channel = files.pop(),
            Request::SetInflight { bytes, offset } => {
                self.inflight = Some(SharedFile::new(files.pop().ok_or(Errno::INVAL)?, offset, bytes)?);
            }
            _ => {}
        }
        Ok(())
    }

    fn queue(&mut self, index: usize) -> &mut Queue {
        self.queues
            .resize_with(self.queues.len().max(index + 1), Queue::default);
        &mut self.queues[index]
    }

    fn stopped_queue(&mut self, index: usize) -> Result<&mut Queue, Errno> {
        Some(self.queue(index))
            .filter(|queue| queue.state == State::Stopped)
            .ok_or(Errno::BUSY)
    }

    fn start(&mut self, index: usize) {
        let (queue, inflight) = (
            &mut self.queues[index],
            Inflight::of(self.inflight.as_ref(), index),
        );
        queue.is_empty = false;
        if queue.state == State::Stopped {
            queue.state = State::Started;
            if let Err(reason) = queue.ring.start(
                &self.disk.memory.borrow(),
                inflight,
                self.features & EVENT_INDEX != 0,
            ) {
                queue.fail(index, reason);
            }
        }
    }
}
