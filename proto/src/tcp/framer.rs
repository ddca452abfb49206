//! Splits the bytes received on an NVMe/TCP connection into PDUs.
//!
//! The caller reads from a socket into [`Framer::buffer`], and takes PDUs until [`Framer::next_pdu`] returns `None`. A PDU's
//! data is a slice of the receive buffer, not a copy. A PDU is validated as early as its bytes allow: the common header
//! before its length is trusted, and the whole header (with its digest) before the framer waits for the data.
//!
//! A slice of data keeps its buffer alive. The framer continues in the rest of that buffer, and then takes another buffer
//! from a pool that the thread's connections share. A buffer is reused once all its slices have been dropped. So a busy
//! connection allocates nothing, and an idle connection ([`Framer::rest`]) holds no memory.
//!
//! While long PDUs arrive, [`Framer::socket_buffer`] gives each PDU a buffer of its own, so that no PDU has to be moved.
//!
//! A wrong data digest does not end a connection. The PDU is returned with an error in place of its data, so that the
//! command can fail with Transient Transport Error.
//!
//! NVMe/TCP Transport Specification, "PDU Common Header" and "Digests".

mod buffers;
mod long;

use std::marker::PhantomData;
use std::mem::size_of;
use std::ops::Deref;

use weft_buffer::{BUFFER_ALIGN, Bytes, BytesMut};
use zerocopy::{FromBytes, Immutable, KnownLayout, Unaligned};

use super::header::{
    COMMON_HEADER_BYTES, CommonHeader, DataPduHeader, IcReq, IcResp, PduFlags, PduType, R2T,
    TERM_REQ_DATA_MAX, TermReqHeader,
};
use super::{DIGEST_BYTES, Digests, PduError, TermReason, crc32c};

/// Limits on what a peer may send. The defaults allow no data at all, and apply until the connection is initialised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FramerLimits {
    /// The negotiated digests. Both are off until ICReq and ICResp have been exchanged.
    pub digests: Digests,
    /// Most data in a command capsule, in bytes. A host's framer does not use this limit.
    pub capsule_bytes_max: u32,
    /// Most data in one H2CData (MAXH2CDATA) or C2HData (the largest read that can be in flight), in bytes.
    pub data_bytes_max: u32,
    /// The data alignment that this side has announced (HPDA or CPDA), in zero-based dwords.
    pub pda_z: u8,
}

/// The data of a PDU, or an error if the data digest shows that it was damaged.
pub type PduData = Result<Bytes, DataDigestMismatch>;

/// The data of a PDU arrived damaged. The command fails with Transient Transport Error, and the connection stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("data digest mismatch: received {received:#010x}, computed {computed:#010x}")]
pub struct DataDigestMismatch {
    /// The digest that the peer sent.
    pub received: u32,
    /// The digest of the bytes that were received.
    pub computed: u32,
}

/// A header, or a queue entry from a header, aligned to 8 bytes. A PDU is moved a few times during its processing, and moves
/// of unaligned bytes stall the processor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(align(8))]
pub struct Aligned<T>(pub T);

impl<T> Deref for Aligned<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// A command capsule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapsuleCmd {
    /// Submission queue entry.
    pub sqe: Aligned<[u8; 64]>,
    /// In-capsule data, empty if there is none.
    pub data: PduData,
}

/// An H2CData PDU: data from the host to the controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct H2CData {
    /// Identifies the command, the R2T and the range of bytes.
    pub header: Aligned<DataPduHeader>,
    /// LAST_PDU: this is the last PDU for its R2T.
    pub last: bool,
    /// The data, of DATAL bytes.
    pub data: PduData,
}

/// A C2HData PDU: data from the controller to the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct C2HData {
    /// Identifies the command and the range of bytes.
    pub header: Aligned<DataPduHeader>,
    /// LAST_PDU: this is the last data PDU of its command.
    pub last: bool,
    /// SUCCESS: the command is complete, and no response capsule follows. Only meaningful with `last`.
    pub success: bool,
    /// The data, of DATAL bytes.
    pub data: PduData,
}

/// A Terminate Connection Request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TermReq {
    /// Why the peer ends the connection.
    pub reason: TermReason,
    /// The part of the offending PDU that the peer has sent back.
    pub offending: Bytes,
}

/// A PDU that a controller can receive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromHost {
    /// Initialize Connection Request.
    IcReq(IcReq),
    /// H2CTermReq.
    TermReq(TermReq),
    /// Command capsule.
    CapsuleCmd(CapsuleCmd),
    /// Data that an R2T asked for.
    H2CData(H2CData),
}

/// A PDU that a host can receive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromController {
    /// Initialize Connection Response.
    IcResp(IcResp),
    /// C2HTermReq.
    TermReq(TermReq),
    /// Response capsule: a completion queue entry.
    CapsuleResp(Aligned<[u8; 16]>),
    /// Data of a command.
    C2HData(C2HData),
    /// A request for data of a command.
    R2T(R2T),
}

/// A complete PDU whose header has been validated. [`Direction::pdu`] converts it to a typed PDU.
#[derive(Debug)]
pub struct Received<'a> {
    common: CommonHeader,
    /// The PDU-specific header, which follows the common header.
    specific: &'a [u8],
    data: PduData,
}

impl Received<'_> {
    #[inline]
    fn layout<T: FromBytes + KnownLayout + Immutable + Unaligned>(&self) -> Result<&T, PduError> {
        // HLEN has been checked against the type, so this can only fail if the table of HLENs is wrong.
        T::ref_from_bytes(self.specific).map_err(|_| PduError::Hlen {
            hlen: self.common.hlen,
            expected: u8::try_from(size_of::<T>() + COMMON_HEADER_BYTES).unwrap_or(u8::MAX),
        })
    }

    fn term_req(self) -> Result<TermReq, PduError> {
        let header = *self.layout::<TermReqHeader>()?;
        Ok(TermReq {
            reason: TermReason {
                fes: header.fes,
                fei: header.fei.get(),
            },
            offending: self.data.unwrap_or_default(),
        })
    }
}

mod sealed {
    pub trait Sealed {}
    impl Sealed for super::FromHost {}
    impl Sealed for super::FromController {}
}

/// One direction of a connection, which determines the PDU types that are allowed.
pub trait Direction: Sized + sealed::Sealed {
    /// Whether this direction carries `pdu_type`.
    fn accepts(pdu_type: PduType) -> bool;

    /// Converts `received` to the typed PDU.
    fn pdu(received: Received<'_>) -> Result<Self, PduError>;
}

impl Direction for FromHost {
    fn accepts(pdu_type: PduType) -> bool {
        matches!(
            pdu_type,
            PduType::IC_REQ | PduType::H2C_TERM_REQ | PduType::CAPSULE_CMD | PduType::H2C_DATA
        )
    }

    #[inline]
    fn pdu(received: Received<'_>) -> Result<Self, PduError> {
        let flags = received.common.flags;
        Ok(match received.common.pdu_type {
            PduType::IC_REQ => Self::IcReq(*received.layout()?),
            PduType::H2C_TERM_REQ => Self::TermReq(received.term_req()?),
            PduType::CAPSULE_CMD => Self::CapsuleCmd(CapsuleCmd {
                sqe: Aligned(*received.layout()?),
                data: received.data,
            }),
            PduType::H2C_DATA => Self::H2CData(H2CData {
                header: Aligned(*received.layout()?),
                last: flags.contains(PduFlags::LAST),
                data: received.data,
            }),
            pdu_type => return Err(PduError::Type { pdu_type }),
        })
    }
}

impl Direction for FromController {
    fn accepts(pdu_type: PduType) -> bool {
        matches!(
            pdu_type,
            PduType::IC_RESP
                | PduType::C2H_TERM_REQ
                | PduType::CAPSULE_RESP
                | PduType::C2H_DATA
                | PduType::R2T
        )
    }

    #[inline]
    fn pdu(received: Received<'_>) -> Result<Self, PduError> {
        let flags = received.common.flags;
        Ok(match received.common.pdu_type {
            PduType::IC_RESP => Self::IcResp(*received.layout()?),
            PduType::C2H_TERM_REQ => Self::TermReq(received.term_req()?),
            PduType::CAPSULE_RESP => Self::CapsuleResp(Aligned(*received.layout()?)),
            PduType::C2H_DATA => Self::C2HData(C2HData {
                header: Aligned(*received.layout()?),
                last: flags.contains(PduFlags::LAST),
                success: flags.contains(PduFlags::SUCCESS),
                data: received.data,
            }),
            PduType::R2T => Self::R2T(*received.layout()?),
            pdu_type => return Err(PduError::Type { pdu_type }),
        })
    }
}

/// Splits a byte stream into the PDUs of one direction. The task that reads the socket owns the framer.
#[derive(Debug)]
pub struct Framer<D> {
    received: BytesMut,
    /// Whether `received` was allocated for a single PDU. Such a buffer is not returned to the shared pool.
    is_private: bool,
    /// The number of short PDUs since the last long PDU.
    short_pdus: u8,
    limits: FramerLimits,
    direction: PhantomData<D>,
}

/// The buffer of a [`Framer`], taken out so that a receive elsewhere, such as on another thread, can append to it.
#[derive(Debug)]
pub struct TakenBuffer {
    /// The beginning of a PDU, followed by spare capacity.
    pub bytes: BytesMut,
    is_private: bool,
}

impl<D: Direction> Default for Framer<D> {
    fn default() -> Self {
        Self::new()
    }
}

impl<D: Direction> Framer<D> {
    /// Returns the framer of a new connection. It accepts no data and no digests until [`Framer::set_limits`].
    #[must_use]
    pub fn new() -> Self {
        Self {
            received: BytesMut::new(),
            is_private: false,
            short_pdus: u8::MAX,
            limits: FramerLimits::default(),
            direction: PhantomData,
        }
    }

    /// Applies the negotiated limits to every PDU that has not yet been taken with [`Framer::next_pdu`].
    pub fn set_limits(&mut self, limits: FramerLimits) {
        self.limits = limits;
    }

    /// Returns the buffer to append received bytes to.
    ///
    /// The buffer has room for `bytes` more, or for at least a quarter of that if slices of earlier data still occupy the
    /// rest. The buffer also has room for the rest of a PDU whose length is known, so that a long PDU is not moved again for
    /// each read.
    pub fn buffer(&mut self, bytes: usize) -> &mut BytesMut {
        let rest = match self.peek() {
            Some(common) => self
                .plen_bounded(&common)
                .map_or(0, |plen| plen.saturating_sub(self.received.len())),
            None => 0,
        };
        let (wanted, least) = (rest.max(bytes), rest.max(bytes.div_ceil(4)));
        if !self.received.try_reclaim(wanted) && self.received.capacity() - self.received.len() < least {
            let least = self.received.len() + least;
            self.change_buffer(wanted.max(least), least);
        }
        if let Some(hlen) = PduType::CAPSULE_CMD
            .hlen()
            .filter(|_| D::accepts(PduType::CAPSULE_CMD))
        {
            // Most shards arrive alone, as in-capsule data. If that data is aligned, the drive writes it without a copy.
            let digest = if self.limits.digests.header {
                DIGEST_BYTES
            } else {
                0
            };
            self.received
                .align(usize::from(hlen) + digest, least.max(BUFFER_ALIGN));
        }
        &mut self.received
    }

    /// Takes the [`Self::socket_buffer`] out of the framer. Nothing else may be received until [`Self::restore_buffer`].
    pub fn take_socket_buffer(&mut self, bytes: usize) -> TakenBuffer {
        TakenBuffer {
            bytes: std::mem::take(self.socket_buffer(bytes)),
            is_private: self.is_private,
        }
    }

    /// Puts back the buffer that `take_socket_buffer` returned.
    ///
    /// # Panics
    /// If the framer has received other bytes meanwhile.
    pub fn restore_buffer(&mut self, taken: TakenBuffer) {
        assert!(self.received.is_empty(), "bytes would be out of order");
        self.move_to(taken.bytes, taken.is_private);
    }

    /// Returns the last `bytes` that were received. None of them may have been taken as part of a PDU.
    #[must_use]
    pub fn last_received(&self, bytes: usize) -> &[u8] {
        &self.received[self.received.len() - bytes..]
    }

    /// Continues in another buffer, which has room for `bytes`, or at least for `least`.
    fn change_buffer(&mut self, bytes: usize, least: usize) {
        self.move_to(buffers::take(bytes, least), false);
    }

    fn move_to(&mut self, mut next: BytesMut, is_private: bool) {
        if !self.received.is_empty() {
            next.extend_from_slice(&self.received);
        }
        let former = std::mem::replace(&mut self.received, next);
        if !std::mem::replace(&mut self.is_private, is_private) {
            buffers::give(former);
        }
    }

    /// Whether all received bytes have been taken.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.received.is_empty()
    }

    /// Returns an empty buffer to the shared pool. Call this when the socket has nothing to receive.
    pub fn rest(&mut self) {
        if self.received.is_empty() {
            self.move_to(BytesMut::new(), false);
        }
    }

    /// Returns the number of bytes that were received and not yet taken.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.received.len()
    }

    /// Returns the header of the PDU that [`Framer::next_pdu`] refused, as far as it was received, for a TermReq.
    #[must_use]
    pub fn offending(&self) -> &[u8] {
        let hlen = self.peek().map_or(0, |common| usize::from(common.hlen));
        let len = hlen.clamp(COMMON_HEADER_BYTES, TERM_REQ_DATA_MAX as usize);
        &self.received[..self.received.len().min(len)]
    }

    /// Returns the next PDU, or `None` until more bytes have arrived.
    ///
    /// # Errors
    /// A [`PduError`] ends the connection. The bytes stay in the buffer, and every further call returns the same error.
    pub fn next_pdu(&mut self) -> Result<Option<D>, PduError> {
        let Some(common) = self.peek() else {
            return Ok(None);
        };
        let frame = self.check_common(&common)?;
        if self.received.len() < frame.head_len {
            return Ok(None);
        }
        self.check_head(&common, &frame)?;
        if self.received.len() < frame.plen {
            return Ok(None);
        }
        self.count_pdu(&frame);
        let hlen = usize::from(common.hlen);
        // Only a PDU with data needs a copy of its header, because `take` removes the whole PDU from the buffer.
        let mut header = [0; PduType::HLEN_MAX];
        let data = (frame.data_len > 0).then(|| {
            header[..hlen].copy_from_slice(&self.received[..hlen]);
            self.take(&frame)
        });
        let whole = if data.is_some() {
            &header[..hlen]
        } else {
            &self.received[..hlen]
        };
        let pdu = D::pdu(Received {
            common,
            specific: &whole[COMMON_HEADER_BYTES..],
            data: data.unwrap_or(Ok(Bytes::new())),
        })?;
        if frame.data_len == 0 {
            self.received.advance(frame.plen);
        }
        Ok(Some(pdu))
    }

    fn peek(&self) -> Option<CommonHeader> {
        CommonHeader::read_from_prefix(&self.received)
            .ok()
            .map(|(common, _)| common)
    }

    /// Returns PLEN of the PDU being received, if its common header is valid.
    fn plen_bounded(&self, common: &CommonHeader) -> Option<usize> {
        self.check_common(common).ok().map(|frame| frame.plen)
    }

    /// Validates the common header (the first 8 bytes), and returns the layout of the PDU.
    fn check_common(&self, common: &CommonHeader) -> Result<Frame, PduError> {
        let pdu_type = common.pdu_type;
        let Some(expected) = pdu_type.hlen().filter(|_| D::accepts(pdu_type)) else {
            return Err(PduError::Type { pdu_type });
        };
        if common.hlen != expected {
            return Err(PduError::Hlen {
                hlen: common.hlen,
                expected,
            });
        }
        let header_digest = self.limits.digests.header && pdu_type.takes_header_digest();
        if common.flags.contains(PduFlags::HEADER_DIGEST) != header_digest {
            return Err(PduError::Flags {
                flags: common.flags.0,
            });
        }
        let head_len = u32::from(expected) + if header_digest { DIGEST_BYTES as u32 } else { 0 };
        let plen = common.plen.get();
        let carries_data = pdu_type.takes_data() || pdu_type.is_term_req();
        if plen < head_len || (plen > head_len && !carries_data) {
            return Err(PduError::Plen {
                plen,
                expected: head_len,
            });
        }
        let mut frame = Frame {
            head_len: head_len as usize,
            header_digest,
            data_start: head_len as usize,
            data_len: 0,
            data_digest: false,
            plen: plen as usize,
        };
        if pdu_type.is_term_req() {
            // The PDU in error follows the header directly, without PDO or digest.
            let plen_max = head_len + TERM_REQ_DATA_MAX;
            if plen > plen_max {
                return Err(PduError::PlenTooLong { plen, plen_max });
            }
            frame.data_len = (plen - head_len) as usize;
            return Ok(frame);
        }
        if plen == head_len {
            return Ok(frame);
        }
        frame.data_digest = self.limits.digests.data;
        if common.flags.contains(PduFlags::DATA_DIGEST) != frame.data_digest {
            return Err(PduError::Flags {
                flags: common.flags.0,
            });
        }
        let pdo = u32::from(common.pdo);
        let alignment = (u32::from(self.limits.pda_z) + 1) * 4;
        let digest_len = if frame.data_digest { DIGEST_BYTES as u32 } else { 0 };
        // A PDU that is longer than its header must have at least one byte of data.
        if pdo < head_len || !pdo.is_multiple_of(alignment) || pdo + digest_len >= plen {
            return Err(PduError::Pdo { pdo: common.pdo });
        }
        let bytes = plen - pdo - digest_len;
        if pdu_type == PduType::CAPSULE_CMD {
            if bytes > self.limits.capsule_bytes_max {
                return Err(PduError::PlenTooLong {
                    plen,
                    plen_max: pdo + self.limits.capsule_bytes_max + digest_len,
                });
            }
        } else if bytes > self.limits.data_bytes_max {
            return Err(PduError::DataTooLong {
                bytes,
                bytes_max: self.limits.data_bytes_max,
            });
        }
        frame.data_start = pdo as usize;
        frame.data_len = bytes as usize;
        Ok(frame)
    }

    /// Validates the header digest and DATAL, before the framer waits for the data.
    fn check_head(&self, common: &CommonHeader, frame: &Frame) -> Result<(), PduError> {
        let hlen = usize::from(common.hlen);
        if frame.header_digest {
            let received = digest_at(&self.received, hlen);
            let computed = crc32c(&self.received[..hlen]);
            if received != computed {
                return Err(PduError::HeaderDigest { received, computed });
            }
        }
        if matches!(common.pdu_type, PduType::H2C_DATA | PduType::C2H_DATA)
            && let Ok(header) = DataPduHeader::read_from_bytes(&self.received[COMMON_HEADER_BYTES..hlen])
        {
            let datal = header.datal.get();
            // A data PDU without data transfers nothing, and would let a peer keep the receiver busy at no cost.
            if datal == 0 || datal as usize != frame.data_len {
                return Err(PduError::Datal {
                    datal,
                    bytes: u32::try_from(frame.data_len).unwrap_or(u32::MAX),
                });
            }
        }
        Ok(())
    }

    /// Removes a complete PDU that has data from the buffer, and returns the data.
    fn take(&mut self, frame: &Frame) -> PduData {
        let mut pdu = self.received.split_to(frame.plen);
        if frame.data_digest {
            let end = frame.data_start + frame.data_len;
            let received = digest_at(&pdu, end);
            let computed = crc32c(&pdu[frame.data_start..end]);
            if received != computed {
                return Err(DataDigestMismatch { received, computed });
            }
        }
        pdu.advance(frame.data_start);
        pdu.truncate(frame.data_len);
        Ok(pdu)
    }
}

/// The validated layout of the PDU being received, in bytes from the PDU's start. The data ends at `data_start + data_len`.
/// Any data digest follows, and the PDU ends at `plen`.
#[derive(Debug)]
struct Frame {
    /// The length of the header and the header digest.
    head_len: usize,
    header_digest: bool,
    data_start: usize,
    data_len: usize,
    data_digest: bool,
    plen: usize,
}

fn digest_at(bytes: &[u8], offset: usize) -> u32 {
    let mut digest = [0; DIGEST_BYTES];
    digest.copy_from_slice(&bytes[offset..offset + DIGEST_BYTES]);
    u32::from_le_bytes(digest)
}

#[cfg(test)]
mod tests;
