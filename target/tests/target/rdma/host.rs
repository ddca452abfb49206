//! Lets the hand-written host run on the model of RDMA. Its capsules become messages, and the responses become PDUs.
//!
//! A command with a transport SGL gets a keyed one, and so does a Connect. If the capsule has data, that goes to the
//! host's memory, from where the target has to read it. If a write has none, that read is delayed and stands for the R2T,
//! and the H2CData lets it go on.

#![allow(unreachable_pub, reason = "test code")]

use std::collections::HashMap;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::task::{Context, Poll, ready};

use weft_block::stream::ByteStream;
use weft_buffer::BytesMut;
use weft_rdma::model::Model;
use weft_rdma::{Access, Fabric as _, Operation, Queue, Shape, Span};

thread_local! {
    pub static MODEL: Model = Model::default();
}

pub struct RdmaStream {
    queue: Queue<()>,
    /// The memory of commands that read, by CID.
    inbound: HashMap<[u8; 2], Span>,
    /// The memory of the write that waits for its H2CData.
    outbound: Option<Span>,
    /// Its R2T, until the target has posted the read.
    r2t: Option<Vec<u8>>,
    received: Vec<u8>,
}

fn pdu(pdu_type: u8, header: &[u8], data: &[u8]) -> Vec<u8> {
    let hlen = 8 + header.len() as u8;
    let plen = u32::from(hlen) + data.len() as u32;
    let common = [pdu_type, 0, hlen, if data.is_empty() { 0 } else { hlen }];
    [&common, &plen.to_le_bytes(), header, data].concat()
}

impl RdmaStream {
    pub async fn connect(address: SocketAddr) -> Self {
        let endpoint = MODEL.with(|model| model.resolve(address)).await.unwrap();
        let shape = Shape {
            messages: 128,
            message_bytes: 16,
            ring_bytes: 1 << 20,
        };
        let mut queue = Queue::open(endpoint, shape).map_err(|(_, error)| error).unwrap();
        // The queue is not known yet, so this asks for the buffers of an I/O queue of 128 entries.
        queue.endpoint().connect(&[0, 0, 1, 0, 128, 0, 127, 0]).unwrap();
        poll_fn(|cx| queue.endpoint().poll_established(cx)).await.unwrap();
        Self {
            queue,
            inbound: HashMap::new(),
            outbound: None,
            r2t: None,
            received: Vec::new(),
        }
    }

    fn send_capsule(&mut self, capsule: &[u8]) {
        let mut message = capsule.to_vec();
        let length = u32::from_le_bytes(capsule[32..36].try_into().unwrap());
        let is_connect = capsule[0] == 0x7f && capsule[4] == 0x01;
        if length > 0 && (capsule[39] == 0x5a || is_connect) {
            let region = self.queue.endpoint().register(length, Access::Remote).unwrap();
            let data = message.split_off(64);
            self.queue.endpoint().copy_in(region.span, &data);
            if data.is_empty() && capsule[0] == 0x01 {
                MODEL.with(|model| model.delay_reads(true));
                self.outbound = Some(region.span);
                self.r2t = Some(pdu(0x09, &[0; 16], &[]));
            } else if data.is_empty() {
                self.inbound.insert([capsule[2], capsule[3]], region.span);
            }
            message[24..32].copy_from_slice(&region.remote.address.to_le_bytes());
            message[35..39].copy_from_slice(&region.remote.key.to_le_bytes());
            message[39] = 0x4f;
        }
        let span = self.queue.begin_transfer(message.len() as u32, ()).unwrap();
        self.queue.endpoint().copy_in(span, &message);
        self.queue.add_work(Operation::Send { invalidate: None }, span);
    }

    fn take_responses(&mut self) {
        while self.queue.next_completed().is_some() {}
        while let Some(span) = self.queue.next_message() {
            let cqe = self.queue.to_bytes(span);
            if let Some(memory) = self
                .inbound
                .remove(&[cqe[12], cqe[13]])
                .filter(|_| cqe[14..] == [0, 0])
            {
                let mut header = [0; 16];
                header[..2].copy_from_slice(&cqe[12..14]);
                self.received
                    .extend(pdu(0x07, &header, &self.queue.to_bytes(memory)));
            }
            self.received.extend(pdu(0x05, &cqe, &[]));
        }
        self.queue.post().unwrap();
    }
}

impl ByteStream for RdmaStream {
    fn poll_receive_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        if self.r2t.is_some() && MODEL.with(Model::delayed_reads) == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.received.extend(self.r2t.take().unwrap_or_default());
        while self.received.is_empty() {
            ready!(self.queue.poll(cx))?;
            self.take_responses();
        }
        let received = std::mem::take(&mut self.received);
        buffer.extend_from_slice(&received);
        Poll::Ready(Ok(received.len()))
    }

    fn is_drained(&mut self, _: &mut Context<'_>) -> bool {
        self.received.is_empty()
    }

    fn is_closed_by_peer(&mut self, cx: &mut Context<'_>, ask_kernel: bool) -> bool {
        self.queue.is_disconnected(cx, ask_kernel)
    }

    /// The host writes one whole PDU at a time.
    fn poll_send(&mut self, _: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let bytes = &*slices[0];
        match bytes[0] {
            0x00 => self.received.extend(pdu(0x01, &[0; 120], &[])),
            0x04 => self.send_capsule(&bytes[8..]),
            0x06 => {
                self.queue
                    .endpoint()
                    .copy_in(self.outbound.take().unwrap(), &bytes[24..]);
                MODEL.with(|model| model.delay_reads(false));
            }
            other => panic!("RDMA has nothing for a PDU of type {other}"),
        }
        self.queue.post()?;
        Poll::Ready(Ok(bytes.len()))
    }

    fn close_write(&mut self) {
        self.abort();
    }

    fn abort(&mut self) {
        self.queue.endpoint().disconnect();
    }
}
