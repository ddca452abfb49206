//! The PDUs of NVMe/TCP, as inputs and outputs of [`Commands`].

use std::io;
use std::task::{Context, Poll};
use std::time::Instant;

use weft_block::stream::LendingStream;
use weft_buffer::{Bytes, BytesMut, List};
use weft_proto::fabrics::command::FabricsCommand;
use weft_proto::nvme::cqe::Cqe;
use weft_proto::nvme::sgl::SglDescriptor;
use weft_proto::nvme::sqe::Sqe;
use weft_proto::nvme::status::Status;
use weft_proto::tcp::header::{MAXH2CDATA_MIN, PDA_MAX};
use weft_proto::tcp::{
    C2HData, DataAt, Digests, Encoder, FatalErrorStatus, Framer, FramerLimits, FromController, IcReq, IcResp,
    R2T, TermReason, TransmitQueue,
};
use zerocopy::{FromBytes, IntoBytes};

use super::commands::{Commands, Wire};
use super::received::Received;
use super::{
    ADMIN_CAPSULE_BYTES, CloseReason, Completion, Payload, QueueOptions, TRANSFER_BYTES_MAX, scattered_len,
    slice_scattered,
};

/// R2T that a controller may keep outstanding per command. A guess: enough to hide a round trip per
/// MAXH2CDATA; each is served at once and its bytes are only ever asked for once, so it bounds no memory.
const R2T_MAX: u32 = 16;

/// Bytes that a read of the socket can take at least. Measured elsewhere to be where larger reads gain nothing.
const RECEIVE_BYTES: usize = 64 * 1024;

/// What a command in flight still has to move.
#[derive(Debug)]
enum Data {
    None,
    /// Sent as R2T ask for it; `requested` bytes have been.
    Out {
        data: List<Bytes>,
        bytes: u32,
        requested: u32,
    },
    In {
        bytes: u32,
        received: Received,
    },
}

#[derive(Debug)]
pub(crate) struct Transfer {
    /// Where the capsule starts in the byte stream, to know whether any of it was written.
    stream_position: u64,
    data: Data,
    /// Data arrived with a wrong digest: the command fails whatever the controller says.
    damaged: bool,
}

/// The byte stream of a queue pair, in both directions.
#[derive(Debug)]
pub(crate) struct TcpWire {
    digests: Digests,
    capsule_bytes_max: u32,
    /// Known from the ICResp. Commands wait until then.
    maxh2cdata: Option<u32>,
    framer: Framer<FromController>,
    encoder: Encoder,
    pub(super) transmit: TransmitQueue,
    /// Bytes of the stream that were handed to the socket.
    written: u64,
    /// The last write left something over: the stream may end inside a PDU.
    may_be_inside_pdu: bool,
}

impl TcpWire {
    /// Queues the ICReq of a fresh connection.
    pub(super) fn new(options: &QueueOptions) -> Self {
        let mut transmit = TransmitQueue::new();
        let encoder = Encoder::default();
        encoder.ic_req(&mut transmit, &IcReq::new(options.digests, R2T_MAX));
        Self {
            digests: options.digests,
            capsule_bytes_max: options.capsule_bytes_max,
            maxh2cdata: None,
            framer: Framer::new(),
            encoder,
            transmit,
            written: 0,
            may_be_inside_pdu: false,
        }
    }

    pub(super) fn receive_buffer(&mut self) -> &mut BytesMut {
        self.framer.buffer(RECEIVE_BYTES)
    }

    pub(super) fn socket_buffer(&mut self) -> &mut BytesMut {
        self.framer.socket_buffer(RECEIVE_BYTES)
    }

    /// Receives what has come, and returns how much: 0 at the end of the stream.
    #[inline]
    pub(crate) fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut LendingStream,
    ) -> Poll<io::Result<usize>> {
        stream.poll_receive(cx, &mut self.framer, RECEIVE_BYTES)
    }

    /// Lets `send` take bytes from the front of what is to be transmitted. They count as sent, even if it fails.
    #[inline]
    pub(crate) fn send_with<R>(&mut self, send: impl FnOnce(&mut TransmitQueue) -> R) -> R {
        let queued = self.transmit.len();
        let result = send(&mut self.transmit);
        self.note_written(queued - self.transmit.len());
        result
    }

    /// Ends an iteration of `stream`.
    #[inline]
    pub(crate) fn hand_over(&mut self, cx: &mut Context<'_>, stream: &mut LendingStream) {
        let queued = self.transmit.len();
        stream.hand_over(cx, &mut self.transmit, &mut self.framer, RECEIVE_BYTES);
        self.note_written(queued - self.transmit.len());
    }

    pub(super) fn handle_silence(&mut self) {
        self.framer.rest();
    }

    pub(super) fn handle_written(&mut self, bytes: usize) {
        self.transmit.advance(bytes);
        self.note_written(bytes);
    }

    #[inline]
    fn note_written(&mut self, bytes: usize) {
        if bytes > 0 {
            self.written += bytes as u64;
            self.may_be_inside_pdu = !self.transmit.is_empty();
        }
    }
}

impl Wire for TcpWire {
    type Transfer = Transfer;

    #[inline]
    fn is_ready(&self) -> bool {
        self.maxh2cdata.is_some()
    }

    #[inline(always)]
    fn send(&mut self, mut sqe: Sqe, payload: Payload) -> Transfer {
        let stream_position = self.written + self.transmit.len() as u64;
        let capsule_bytes_max = if FabricsCommand::is_fabrics(&sqe) {
            ADMIN_CAPSULE_BYTES
        } else {
            self.capsule_bytes_max
        };
        let mut in_capsule = List::new();
        let data = match payload {
            Payload::None => {
                sqe.sgl1 = SglDescriptor::transport(0);
                Data::None
            }
            Payload::Out(data) => {
                let bytes = scattered_len(&data);
                if bytes <= capsule_bytes_max {
                    sqe.sgl1 = SglDescriptor::in_capsule(bytes);
                    in_capsule = data;
                    Data::None
                } else {
                    sqe.sgl1 = SglDescriptor::transport(bytes);
                    Data::Out {
                        data,
                        bytes,
                        requested: 0,
                    }
                }
            }
            Payload::In(bytes) | Payload::Gathered { bytes, .. } => {
                if let Payload::Gathered { list, .. } = payload {
                    in_capsule.push(list);
                }
                sqe.sgl1 = SglDescriptor::transport(bytes);
                Data::In {
                    bytes,
                    received: Received::Lent(Bytes::new()),
                }
            }
        };
        let mut entry = [0; 64];
        entry.copy_from_slice(sqe.as_bytes());
        self.encoder.capsule_cmd(&mut self.transmit, &entry, in_capsule);
        Transfer {
            stream_position,
            data,
            damaged: false,
        }
    }

    fn was_sent(&self, transfer: &Transfer) -> bool {
        transfer.stream_position < self.written
    }

    fn discard(&mut self) {
        self.transmit = TransmitQueue::new();
    }
}

impl<T> Commands<T, TcpWire> {
    /// Takes every PDU that has been received.
    pub(super) fn handle_received(&mut self, now: Instant) {
        while self.closed().is_none() {
            match self.wire.framer.next_pdu() {
                Ok(Some(pdu)) => {
                    if let Err(reason) = self.handle_pdu(pdu) {
                        self.terminate(reason, &[]);
                    }
                }
                Ok(None) => break,
                Err(error) => {
                    let offending = self.wire.framer.offending().to_vec();
                    self.terminate(error.term_reason(), &offending);
                }
            }
        }
        self.start_waiting(now);
    }

    /// Ends the connection and tells the controller why, unless it would take that for the rest of a PDU. `offending` is
    /// the header that could not be accepted.
    fn terminate(&mut self, reason: TermReason, offending: &[u8]) {
        self.handle_closed(CloseReason::Protocol(reason));
        if !self.wire.may_be_inside_pdu {
            self.wire
                .encoder
                .h2c_term_req(&mut self.wire.transmit, reason, offending);
        }
    }

    fn handle_pdu(&mut self, pdu: FromController) -> Result<(), TermReason> {
        let sequence_error = Err(TermReason::new(FatalErrorStatus::PDU_SEQUENCE_ERROR));
        match (self.wire.maxh2cdata, pdu) {
            (_, FromController::TermReq(request)) => {
                self.handle_closed(CloseReason::PeerTerminated(request.reason));
                Ok(())
            }
            (None, FromController::IcResp(response)) => self.handle_ic_resp(&response),
            (Some(_), FromController::CapsuleResp(cqe)) => self.handle_response(&cqe),
            (Some(_), FromController::C2HData(data)) => self.handle_data(data),
            (Some(maxh2cdata), FromController::R2T(r2t)) => self.handle_r2t(&r2t, maxh2cdata),
            (Some(_), FromController::IcResp(_)) => sequence_error,
            (None, _) => sequence_error,
        }
    }

    fn handle_ic_resp(&mut self, response: &IcResp) -> Result<(), TermReason> {
        const PFV_OFFSET: u32 = 8;
        const CPDA_OFFSET: u32 = 10;
        const DGST_OFFSET: u32 = 11;
        const MAXH2CDATA_OFFSET: u32 = 12;
        let asked = self.wire.digests;
        let agreed = response.dgst.digests();
        if response.pfv.get() != 0 {
            return Err(TermReason {
                fes: FatalErrorStatus::UNSUPPORTED_PARAMETER,
                fei: PFV_OFFSET,
            });
        }
        if response.cpda > PDA_MAX {
            return Err(TermReason::invalid_field(CPDA_OFFSET));
        }
        if (agreed.header && !asked.header) || (agreed.data && !asked.data) {
            return Err(TermReason::invalid_field(DGST_OFFSET));
        }
        if agreed != asked {
            // Only an external drive declines, and the checksums of its blocks cover the network too.
            tracing::debug!(?asked, ?agreed, "the controller has declined a digest");
        }
        // Data PDUs carry whole dwords. The least value bounds how many of them one R2T makes us build while everything
        // else on this thread waits.
        let maxh2cdata = response.maxh2cdata.get() & !3;
        if maxh2cdata < MAXH2CDATA_MIN {
            return Err(TermReason::invalid_field(MAXH2CDATA_OFFSET));
        }
        self.wire.encoder = Encoder {
            digests: agreed,
            pda_z: response.cpda,
        };
        self.wire.framer.set_limits(FramerLimits {
            digests: agreed,
            capsule_bytes_max: 0,
            data_bytes_max: TRANSFER_BYTES_MAX,
            pda_z: 0,
        });
        self.wire.maxh2cdata = Some(maxh2cdata);
        Ok(())
    }

    /// The command that `cid` names. An unknown one breaks the protocol: its data could be anybody's.
    fn in_flight(&mut self, cid: u16) -> Result<&mut Transfer, TermReason> {
        const CCCID_OFFSET: u32 = 8;
        self.transfer(cid).ok_or(TermReason::invalid_field(CCCID_OFFSET))
    }

    fn handle_response(&mut self, cqe: &[u8; 16]) -> Result<(), TermReason> {
        let Ok(cqe) = Cqe::read_from_bytes(cqe) else {
            return Ok(());
        };
        let cid = cqe.cid.get();
        self.in_flight(cid)?;
        self.finish(cid, cqe.status(), cqe.result.get());
        Ok(())
    }

    fn handle_data(&mut self, pdu: C2HData) -> Result<(), TermReason> {
        let cid = pdu.header.cccid.get();
        let command = self.in_flight(cid)?;
        let Data::In { bytes, received } = &mut command.data else {
            return Err(TermReason::new(FatalErrorStatus::DATA_TRANSFER_OUT_OF_RANGE));
        };
        let datal = pdu.header.datal.get();
        // Data of a command comes in order (NVMe/TCP, "C2HData").
        let in_order = pdu.header.datao.get() as usize == received.len();
        if !in_order || u64::from(pdu.header.datao.get()) + u64::from(datal) > u64::from(*bytes) {
            return Err(TermReason::new(FatalErrorStatus::DATA_TRANSFER_OUT_OF_RANGE));
        }
        match pdu.data {
            Ok(data) => received.push(data, *bytes),
            Err(_) => {
                command.damaged = true;
                received.push(Bytes::from(vec![0; datal as usize]), *bytes);
            }
        }
        if pdu.last && pdu.success {
            self.finish(cid, Status::SUCCESS, 0);
        }
        Ok(())
    }

    fn handle_r2t(&mut self, r2t: &R2T, maxh2cdata: u32) -> Result<(), TermReason> {
        let out_of_range = TermReason::new(FatalErrorStatus::DATA_TRANSFER_OUT_OF_RANGE);
        let cid = r2t.cccid.get();
        let encoder = self.wire.encoder;
        let command = self.in_flight(cid)?;
        let Data::Out {
            data,
            bytes,
            requested,
        } = &mut command.data
        else {
            return Err(out_of_range);
        };
        let (offset, len) = (r2t.r2to.get(), r2t.r2tl.get());
        if len == 0 || u64::from(offset) + u64::from(len) > u64::from(*bytes) {
            return Err(out_of_range);
        }
        // No byte is asked for twice, so that what a controller can make us send is bounded.
        *requested = requested
            .checked_add(len)
            .filter(|requested| *requested <= *bytes)
            .ok_or(out_of_range)?;
        let mut pdus = List::new();
        let mut at = offset;
        while at < offset + len {
            let piece = maxh2cdata.min(offset + len - at);
            pdus.push((at, piece, slice_scattered(data, at as usize, piece as usize)));
            at += piece;
        }
        let end = offset + len;
        for (datao, piece, data) in pdus {
            let at = DataAt { cccid: cid, datao };
            encoder.h2c_data(
                &mut self.wire.transmit,
                at,
                r2t.ttag.get(),
                datao + piece == end,
                data,
            );
        }
        Ok(())
    }

    fn finish(&mut self, cid: u16, status: Status, result: u64) {
        self.complete(cid, |transfer| {
            let status = if transfer.damaged && status.is_success() {
                Status::TRANSIENT_TRANSPORT_ERROR
            } else {
                status
            };
            let data = match transfer.data {
                Data::In { received, .. } => received.into_bytes(),
                Data::None | Data::Out { .. } => Bytes::new(),
            };
            Completion { status, result, data }
        });
    }
}
