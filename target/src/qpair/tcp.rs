//! The PDUs of NVMe/TCP, as inputs and outputs of [`Commands`].

use std::time::Instant;

use weft_proto::nvme::cqe::Cqe;
use weft_proto::nvme::sgl::DataPointer;
use weft_proto::nvme::sqe::Sqe;
use weft_proto::nvme::status::Status;
use weft_proto::tcp::header::PDA_MAX;
use weft_proto::tcp::{
    DataAt, Digests, Encoder, FatalErrorStatus, FramerLimits, FromHost, H2CData, IcReq, IcResp, PduError,
    R2T, TermReason, TransmitQueue,
};
use zerocopy::transmute_ref;

use super::commands::{Capsule, Commands, State, Wire};
use super::{ADMIN_CAPSULE_BYTES_MAX, CAPSULE_BYTES_MAX, H2C_DATA_BYTES_MAX};
use crate::request::{Pieces, Request, TRANSFER_BYTES_MAX};
use crate::same_kernel;

/// What a connection has negotiated, and the PDUs that it has to write.
#[derive(Debug)]
pub(crate) struct TcpWire {
    /// Whether the ICResp has been sent.
    is_initialized: bool,
    /// Whether the host is told to send one page in each PDU ([`same_kernel`]).
    wants_single_pages: bool,
    encoder: Encoder,
    pub(crate) limits: FramerLimits,
    pub(crate) transmits: TransmitQueue,
}

impl TcpWire {
    pub(crate) fn new(shares_faulty_kernel: bool) -> Self {
        Self {
            wants_single_pages: shares_faulty_kernel,
            is_initialized: false,
            encoder: Encoder::default(),
            limits: FramerLimits::default(),
            transmits: TransmitQueue::new(),
        }
    }
}

impl Wire for TcpWire {
    #[inline]
    fn data_pointer(sqe: &Sqe) -> Result<DataPointer, Status> {
        sqe.data_pointer()
    }

    /// The command's identifier is its transfer tag too.
    fn request_data(&mut self, cid: u16, length: u32) {
        let r2t = R2T {
            cccid: cid.into(),
            ttag: cid.into(),
            r2to: 0.into(),
            r2tl: length.into(),
            rsvd20: [0; 4],
        };
        self.encoder.r2t(&mut self.transmits, &r2t);
    }

    #[inline(always)]
    fn respond(&mut self, response: &Cqe, data: Pieces, is_optional: bool) {
        let transmits = &mut self.transmits;
        if !data.is_empty() {
            let at = DataAt {
                cccid: response.cid.get(),
                datao: 0,
            };
            // One piece is what nearly all have, and is handed on without a loop around it.
            match data.into_inner() {
                Ok(one) => self.encoder.c2h_data(transmits, at, true, is_optional, one),
                Err(pieces) => self.encoder.c2h_data(transmits, at, true, is_optional, pieces),
            }
            if is_optional {
                return;
            }
        }
        self.encoder.capsule_resp(transmits, transmute_ref!(response));
    }

    fn start_io(&mut self) {
        self.limits.capsule_bytes_max = CAPSULE_BYTES_MAX;
    }

    fn capsule_bytes_preferred(&self) -> Option<u32> {
        self.wants_single_pages.then_some(same_kernel::PDU_DATA_BYTES)
    }

    fn terminate(&mut self, reason: TermReason, offending: &[u8]) {
        self.encoder.c2h_term_req(&mut self.transmits, reason, offending);
    }

    #[inline]
    fn queued_bytes(&self) -> usize {
        self.transmits.len()
    }
}

impl<T> Commands<T, TcpWire> {
    /// Takes a PDU, and returns the request that it completes.
    #[inline]
    pub(crate) fn handle_pdu(
        &mut self,
        pdu: FromHost,
        now: Instant,
        admit: impl FnOnce(&Sqe) -> T,
    ) -> Option<Request<T>> {
        match (&self.state, pdu) {
            (_, FromHost::CapsuleCmd(pdu)) if self.wire.is_initialized => {
                let capsule = Capsule {
                    sqe: transmute_ref!(&pdu.sqe.0),
                    data: pdu.data.ok(),
                };
                return self.handle_capsule(capsule, now, admit);
            }
            (State::Ready | State::Connecting | State::Authenticating, FromHost::H2CData(data)) => {
                return self.handle_h2c_data(data, now);
            }
            (State::Closing, _) => {}
            (_, FromHost::TermReq(term)) => {
                tracing::debug!(reason = %term.reason, "the host ended the connection");
                self.handle_close();
            }
            (_, FromHost::IcReq(request)) if !self.wire.is_initialized => self.initialize(&request),
            // A well-formed PDU in the wrong state is as fatal as a malformed one.
            (_, FromHost::IcReq(_) | FromHost::CapsuleCmd(_) | FromHost::H2CData(_)) => {
                self.out_of_sequence("a PDU that the queue's state does not allow");
            }
        }
        None
    }

    /// Takes the framer's verdict on bytes that no state could accept.
    pub(crate) fn handle_pdu_error(&mut self, error: PduError, offending: &[u8]) {
        if !self.is_closing() {
            tracing::warn!(%error, "malformed PDU");
            self.terminate(error.term_reason(), offending);
        }
    }

    fn initialize(&mut self, request: &IcReq) {
        if request.pfv.get() != 0 {
            let reason = TermReason {
                fes: FatalErrorStatus::UNSUPPORTED_PARAMETER,
                fei: 8,
            };
            return self.terminate(reason, &[]);
        }
        if request.hpda > PDA_MAX {
            return self.terminate(TermReason::invalid_field(10), &[]);
        }
        let digests: Digests = request.dgst.digests();
        // Linux takes one R2T for a command. Weft's own initiator takes more, and its sockets copy the data.
        self.wire.wants_single_pages &= request.maxr2t_z.get() == 0;
        let data_bytes = self.wire.capsule_bytes_preferred().unwrap_or(H2C_DATA_BYTES_MAX);
        // The response itself carries no digest.
        self.wire
            .encoder
            .ic_resp(&mut self.wire.transmits, &IcResp::new(digests, data_bytes));
        self.wire.encoder = Encoder {
            digests,
            pda_z: request.hpda,
        };
        self.wire.limits = FramerLimits {
            digests,
            capsule_bytes_max: ADMIN_CAPSULE_BYTES_MAX,
            data_bytes_max: TRANSFER_BYTES_MAX,
            pda_z: 0,
        };
        self.wire.is_initialized = true;
    }

    fn handle_h2c_data(&mut self, pdu: H2CData, now: Instant) -> Option<Request<T>> {
        let cid = pdu.header.cccid.get();
        let Some(awaited) = self.awaited(cid) else {
            return self.refuse_data(TermReason::invalid_field(8));
        };
        if pdu.header.ttag.get() != cid {
            return self.refuse_data(TermReason::invalid_field(10));
        }
        let length = pdu.header.datal.get();
        let missing = awaited.end - awaited.start;
        if pdu.header.datao.get() != awaited.start || length > missing {
            return self.refuse_data(TermReason::new(FatalErrorStatus::DATA_TRANSFER_OUT_OF_RANGE));
        }
        if pdu.last && length < missing {
            self.out_of_sequence("the end of an R2T's data before all of it");
            return None;
        }
        self.handle_data(cid, length, pdu.data.ok(), Some(now))
    }

    /// Ends the connection for data that nobody asked for.
    fn refuse_data(&mut self, reason: TermReason) -> Option<Request<T>> {
        self.terminate(reason, &[]);
        None
    }
}
