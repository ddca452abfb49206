//! A reliable queue pair with its protection domain, completion queue and memory.

use std::ffi::{CStr, c_int, c_void};
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::{io, ptr};

use super::abi::{self, CompChannel, ConnParam, DeviceAttr, QpInitAttr, RecvWr, SendWr, Sge, Wc};
use super::abi::{check_code, check_created, check_errno, event};
use super::connection::{ConnectionId, Descriptor};
use super::invalidation;
use super::memory::Memory;
use crate::endpoint::{Access, Completion, Endpoint, Operation, Region, Span, Work};

/// Retransmissions before the connection fails. This is the highest value of the field.
const RETRIES: u8 = 7;

/// Retries while the peer has no receive posted. 7 would mean no limit.
const RNR_RETRIES: u8 = 6;

/// Messages up to this length are written into the work request, if the card allows it: a command without data.
const INLINE_BYTES: u32 = 64;

const COMPLETIONS_PER_CALL: usize = 64;

/// Identifiers of work requests. Queues complete in order, so a completion needs to name only its queue.
const SEND_ID: u64 = 0;
const RECEIVE_ID: u64 = 1;

pub(super) struct VerbsEndpoint {
    id: ConnectionId,
    /// The RDMA Reads that the peer serves at once.
    peer_reads_max: u8,
    /// For a connection request without a reply: the private data that rejects the request at the drop.
    rejection: Option<Vec<u8>>,
    attributes: DeviceAttr,
    /// These three are null until `open` has created them.
    domain: *mut c_void,
    channel: *mut CompChannel,
    completion_queue: *mut c_void,
    notifications: Option<Descriptor>,
    regions: Vec<Memory>,
    inline_bytes: u32,
    is_armed: bool,
    is_disconnected: bool,
    /// Scratch space for posting.
    elements: Vec<Sge>,
    sends: Vec<SendWr>,
    receives: Vec<RecvWr>,
}

// SAFETY: rdma-core's objects are not tied to a thread, and these have one owner.
unsafe impl Send for VerbsEndpoint {}

impl VerbsEndpoint {
    /// Takes an identifier that has a device.
    pub(super) fn new(id: ConnectionId, peer_reads_max: u8, rejection: Option<Vec<u8>>) -> Self {
        Self {
            id,
            peer_reads_max,
            rejection,
            attributes: DeviceAttr::default(),
            domain: ptr::null_mut(),
            channel: ptr::null_mut(),
            completion_queue: ptr::null_mut(),
            notifications: None,
            regions: Vec::new(),
            inline_bytes: 0,
            is_armed: false,
            is_disconnected: false,
            elements: Vec::new(),
            sends: Vec::new(),
            receives: Vec::new(),
        }
    }

    /// Returns the queue pair. If there is one, so are the domain, the channel and the completion queue.
    fn queue_pair(&self) -> io::Result<*mut c_void> {
        // SAFETY: the identifier is valid.
        let queue_pair = unsafe { (*self.id.id).qp };
        if queue_pair.is_null() {
            return Err(io::ErrorKind::NotConnected.into());
        }
        Ok(queue_pair)
    }

    fn create_queue_pair(&mut self, sends: u32, receives: u32, inline_bytes: u32) -> io::Result<()> {
        let mut attributes = QpInitAttr {
            qp_context: ptr::null_mut(),
            send_cq: self.completion_queue,
            recv_cq: self.completion_queue,
            srq: ptr::null_mut(),
            max_send_wr: sends,
            max_recv_wr: receives,
            max_send_sge: 1,
            max_recv_sge: 1,
            max_inline_data: inline_bytes,
            qp_type: abi::QPT_RC,
            sq_sig_all: 0,
        };
        // SAFETY: `open` has created the domain and the completion queue.
        check_errno(unsafe {
            (self.id.library.rdma_create_qp)(self.id.id, self.domain, &raw mut attributes)
        })?;
        self.inline_bytes = attributes.max_inline_data;
        Ok(())
    }

    fn send_request(&self, work: &Work) -> SendWr {
        let mut request = SendWr {
            wr_id: SEND_ID,
            next: ptr::null_mut(),
            sg_list: ptr::null_mut(),
            num_sge: 1,
            opcode: abi::WR_SEND,
            send_flags: if work.is_signaled { abi::SEND_SIGNALED } else { 0 },
            invalidate_rkey: 0,
            remote_addr: 0,
            rkey: 0,
            rest: [0; _],
        };
        match work.operation {
            Operation::Send { invalidate } => {
                let can_invalidate = self.attributes.device_cap_flags & abi::DEVICE_MEM_MGT_EXTENSIONS != 0;
                if let Some(key) = invalidate.filter(|_| can_invalidate) {
                    request.opcode = abi::WR_SEND_WITH_INV;
                    request.invalidate_rkey = key;
                }
                if work.local.bytes <= self.inline_bytes {
                    request.send_flags |= abi::SEND_INLINE;
                }
            }
            Operation::Read(remote) | Operation::Write(remote) => {
                let is_read = matches!(work.operation, Operation::Read(_));
                request.opcode = if is_read {
                    abi::WR_RDMA_READ
                } else {
                    abi::WR_RDMA_WRITE
                };
                request.remote_addr = remote.address;
                request.rkey = remote.key;
            }
        }
        request
    }

    /// Fills the scratch list of elements, and returns its start.
    fn set_elements(&mut self, spans: impl Iterator<Item = Span>) -> *mut Sge {
        self.elements.clear();
        self.elements
            .extend(spans.map(|span| self.regions[span.region].element(span)));
        self.elements.as_mut_ptr()
    }
}

fn parameters(private_data: &[u8], responder_resources: u8, initiator_depth: u8) -> ConnParam {
    ConnParam {
        private_data: private_data.as_ptr(),
        private_data_len: u8::try_from(private_data.len()).unwrap_or(u8::MAX),
        responder_resources,
        initiator_depth,
        flow_control: 1,
        retry_count: RETRIES,
        rnr_retry_count: RNR_RETRIES,
        srq: 0,
        qp_num: 0,
    }
}

fn saturate(limit: c_int) -> u8 {
    u8::try_from(limit).unwrap_or(u8::MAX)
}

impl Endpoint for VerbsEndpoint {
    fn open(&mut self, sends: u32, receives: u32) -> io::Result<()> {
        /// Spreads the interrupts of completion queues over the card's vectors.
        static OPENED: AtomicU32 = AtomicU32::new(0);
        assert!(self.domain.is_null(), "an endpoint is opened once");
        let library = self.id.library;
        let device = self.id.device();
        let entries = c_int::try_from(sends + receives).map_err(io::Error::other)?;
        // SAFETY: the device is valid, and each object is checked before the next uses it. `drop` removes the
        // descriptor before it destroys the channel.
        unsafe {
            check_code((library.ibv_query_device)(device, &raw mut self.attributes))?;
            self.domain = check_created((library.ibv_alloc_pd)(device))?;
            self.channel = check_created((library.ibv_create_comp_channel)(device))?;
            self.notifications = Some(Descriptor::new((*self.channel).fd)?);
            let vectors = (*device).num_comp_vectors.max(1).cast_unsigned();
            let vector = (OPENED.fetch_add(1, Ordering::Relaxed) % vectors).cast_signed();
            let created = (library.ibv_create_cq)(device, entries, ptr::null_mut(), self.channel, vector);
            self.completion_queue = check_created(created)?;
        }
        // No attribute states a card's limit for inline data.
        self.create_queue_pair(sends, receives, INLINE_BYTES)
            .or_else(|_| self.create_queue_pair(sends, receives, 0))
    }

    fn register(&mut self, bytes: u32, access: Access) -> io::Result<Region> {
        self.queue_pair()?;
        // SAFETY: the domain exists, and `drop` frees the regions before it.
        let memory = unsafe { Memory::register(self.id.library, self.domain, bytes, access) }?;
        let region = Region {
            span: Span {
                region: self.regions.len(),
                offset: 0,
                bytes,
            },
            remote: memory.remote(),
        };
        self.regions.push(memory);
        Ok(region)
    }

    fn connect(&mut self, private_data: &[u8]) -> io::Result<()> {
        // The active side serves RDMA Reads, and issues none.
        let mut parameters = parameters(private_data, saturate(self.attributes.max_qp_rd_atom), 0);
        // SAFETY: the identifier is valid, and the private data outlives the call.
        check_errno(unsafe { (self.id.library.rdma_connect)(self.id.id, &raw mut parameters) })
    }

    fn poll_established(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Vec<u8>>> {
        self.id.poll_expected(cx, event::ESTABLISHED)
    }

    fn accept(&mut self, private_data: &[u8]) -> io::Result<()> {
        let reads_max = self
            .peer_reads_max
            .min(saturate(self.attributes.max_qp_init_rd_atom));
        let mut parameters = parameters(private_data, 0, reads_max);
        // SAFETY: as in `connect`.
        check_errno(unsafe { (self.id.library.rdma_accept)(self.id.id, &raw mut parameters) })?;
        self.rejection = None;
        Ok(())
    }

    fn reject(&mut self, private_data: &[u8]) {
        self.rejection = None;
        self.id.reject(private_data);
    }

    fn copy_in(&mut self, to: Span, bytes: &[u8]) {
        self.regions[to.region].copy_in(to, bytes);
    }

    fn copy_out(&self, from: Span, bytes: &mut [u8]) {
        self.regions[from.region].copy_out(from, bytes);
    }

    fn post_receives(&mut self, buffers: &[Span]) -> io::Result<()> {
        let queue_pair = self.queue_pair()?;
        let elements = self.set_elements(buffers.iter().copied());
        self.receives.clear();
        self.receives.reserve(buffers.len());
        let first = self.receives.as_mut_ptr();
        self.receives.extend((0..buffers.len()).map(|index| RecvWr {
            wr_id: RECEIVE_ID,
            next: next_in(first, index, buffers.len()),
            sg_list: elements.wrapping_add(index),
            num_sge: 1,
        }));
        if buffers.is_empty() {
            return Ok(());
        }
        let mut refused = ptr::null_mut();
        // SAFETY: both lists stay in place during the call, and name registered memory that outlives the queue pair.
        check_code(unsafe { ((*self.id.device()).post_recv)(queue_pair, first, &raw mut refused) })
    }

    fn post_sends(&mut self, work: &[Work]) -> io::Result<()> {
        let queue_pair = self.queue_pair()?;
        let elements = self.set_elements(work.iter().map(|work| work.local));
        self.sends.clear();
        self.sends.reserve(work.len());
        let first = self.sends.as_mut_ptr();
        for (index, one) in work.iter().enumerate() {
            self.sends.push(SendWr {
                next: next_in(first, index, work.len()),
                sg_list: elements.wrapping_add(index),
                ..self.send_request(one)
            });
        }
        if work.is_empty() {
            return Ok(());
        }
        let device = self.id.device();
        // SAFETY: as in `post_receives`.
        let post =
            |first, refused: &mut *mut SendWr| unsafe { ((*device).post_send)(queue_pair, first, refused) };
        if !invalidation::post_or_fall_back(&mut self.sends, post)? {
            self.attributes.device_cap_flags &= !abi::DEVICE_MEM_MGT_EXTENSIONS;
        }
        Ok(())
    }

    fn take_completions(&mut self, completions: &mut Vec<Completion>) -> io::Result<()> {
        self.queue_pair()?;
        let mut taken = [Wc::default(); COMPLETIONS_PER_CALL];
        loop {
            // SAFETY: the completion queue exists, and the array has the stated length.
            let count = unsafe {
                ((*self.id.device()).poll_cq)(
                    self.completion_queue,
                    COMPLETIONS_PER_CALL as c_int,
                    taken.as_mut_ptr(),
                )
            };
            let count =
                usize::try_from(count).map_err(|_| io::Error::other("the completion queue has failed"))?;
            for completion in &taken[..count] {
                if completion.status != 0 {
                    // SAFETY: it returns a static string for any value.
                    let status =
                        unsafe { CStr::from_ptr((self.id.library.ibv_wc_status_str)(completion.status)) };
                    return Err(io::Error::new(
                        io::ErrorKind::ConnectionAborted,
                        status.to_string_lossy(),
                    ));
                }
                completions.push(match completion.wr_id {
                    RECEIVE_ID => Completion::Received(completion.byte_len),
                    _ => Completion::Sent,
                });
            }
            if count < COMPLETIONS_PER_CALL {
                return Ok(());
            }
        }
    }

    fn request_notification(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.queue_pair()?;
        let notifications = self.notifications.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        let library = self.id.library;
        let mut acknowledge = || {
            let [mut queue, mut context] = [ptr::null_mut(); 2];
            // SAFETY: the channel exists, and the event names its completion queue.
            unsafe {
                check_errno((library.ibv_get_cq_event)(
                    self.channel,
                    &raw mut queue,
                    &raw mut context,
                ))?;
                (library.ibv_ack_cq_events)(queue, 1);
            }
            Ok(())
        };
        while notifications.poll_read(cx, &mut acknowledge)?.is_ready() {
            self.is_armed = false;
        }
        if !self.is_armed {
            // SAFETY: the completion queue exists.
            check_code(unsafe { ((*self.id.device()).req_notify_cq)(self.completion_queue, 0) })?;
            self.is_armed = true;
        }
        Ok(())
    }

    fn is_disconnected(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        while !self.is_disconnected {
            let event = match self.id.poll_event(cx) {
                Poll::Ready(event) => event,
                Poll::Pending if ask_kernel => self.id.try_event(),
                Poll::Pending => break,
            };
            match event {
                Ok(event) if event.kind == event::ESTABLISHED => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // Every other event ends a connection, the removal of its device included.
                Ok(_) | Err(_) => self.disconnect(),
            }
        }
        self.is_disconnected
    }

    fn disconnect(&mut self) {
        if !std::mem::replace(&mut self.is_disconnected, true) && self.queue_pair().is_ok() {
            // SAFETY: the identifier is valid. The call first moves the queue pair to the error state, and fails after
            // that only if there is no connection to end.
            unsafe { (self.id.library.rdma_disconnect)(self.id.id) };
        }
    }

    fn leave_runtime(&mut self) {
        self.id.leave_runtime();
        if let Some(notifications) = &mut self.notifications {
            notifications.leave_runtime();
        }
    }
}

/// Returns the element after `index` in an array of `len`, or null after the last.
fn next_in<T>(first: *mut T, index: usize, len: usize) -> *mut T {
    if index + 1 < len {
        first.wrapping_add(index + 1)
    } else {
        ptr::null_mut()
    }
}

impl Drop for VerbsEndpoint {
    fn drop(&mut self) {
        if let Some(rejection) = self.rejection.take() {
            self.id.reject(&rejection);
        }
        self.disconnect();
        self.notifications = None;
        let library = self.id.library;
        // SAFETY: each object is owned here, and is destroyed after those that refer to it. Memory goes after the queue
        // pair. Every completion event has been acknowledged, so no call waits.
        unsafe {
            if self.queue_pair().is_ok() {
                (library.rdma_destroy_qp)(self.id.id);
            }
            self.regions.clear();
            if !self.completion_queue.is_null() {
                (library.ibv_destroy_cq)(self.completion_queue);
            }
            if !self.channel.is_null() {
                (library.ibv_destroy_comp_channel)(self.channel);
            }
            if !self.domain.is_null() {
                (library.ibv_dealloc_pd)(self.domain);
            }
        }
    }
}
