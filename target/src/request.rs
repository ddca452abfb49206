//! Requests and completions: the types that every transport exchanges with the controller model.
//!
//! The transport fetches a command's data (from capsules, by R2T, or from a guest's memory) before it passes the [`Request`]
//! on for execution.

use std::time::Instant;

use smallvec::SmallVec;
use weft_buffer::Bytes;
use weft_proto::fabrics::command::FabricsCommand;
use weft_proto::nvme::gather;
use weft_proto::nvme::opcode::NvmOpcode;
use weft_proto::nvme::sqe::Sqe;
use weft_proto::nvme::status::Status;

/// The most data in one command (MDTS). This is the largest transfer that a Linux host requests, and enough for a shard.
pub const TRANSFER_BYTES_MAX: u32 = 1 << 20;

/// The data of a command, as a scatter list. The usual case of one buffer needs no allocation.
pub type Pieces = SmallVec<[Bytes; 1]>;

/// A command with all its data, to be executed.
#[derive(Debug)]
pub struct Request<T> {
    /// The submission queue entry.
    pub sqe: Sqe,
    /// The data that the host sent with the command.
    pub data: Pieces,
    /// The most bytes that the host accepts as the command's returned data.
    pub reply_bytes_max: u32,
    /// What the caller attached when the command arrived.
    pub admitted: T,
    /// When the last part of the command or its data arrived.
    pub arrived: Instant,
    /// If this is the second command of a fused pair, the first command.
    pub fused_first: Option<Box<Request<T>>>,
}

impl<T> Request<T> {
    /// Creates a request that is not part of a fused pair.
    ///
    /// Inlining is forced because moving a struct right after its fields were stored stalls the processor.
    #[inline(always)]
    pub(crate) fn new(sqe: &Sqe, data: Pieces, reply_bytes_max: u32, admitted: T, arrived: Instant) -> Self {
        Self {
            sqe: *sqe,
            data,
            reply_bytes_max,
            admitted,
            arrived,
            fused_first: None,
        }
    }

    /// Returns the number of bytes that the command transfers, in either direction.
    pub(crate) fn bytes(&self) -> usize {
        self.data.iter().map(Bytes::len).sum::<usize>() + self.reply_bytes_max as usize
    }

    /// Command Identifier.
    #[must_use]
    pub fn cid(&self) -> u16 {
        self.sqe.cid.get()
    }

    /// Whether the command only reads, so that the target can drop the command once its host has gone.
    pub(crate) fn changes_nothing(&self) -> bool {
        const READING: [NvmOpcode; 4] = [
            NvmOpcode::READ,
            gather::OPCODE,
            NvmOpcode::COMPARE,
            NvmOpcode::VERIFY,
        ];
        self.fused_first.is_none() && READING.contains(&NvmOpcode(self.sqe.opcode))
    }

    /// Returns a completion of this command with `status`.
    #[must_use]
    pub fn complete(&self, status: Status) -> Completion {
        Completion::new(self.cid(), status)
    }
}

/// The outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// Command Identifier.
    pub cid: u16,
    /// Status.
    pub status: Status,
    /// Dwords 0 and 1.
    pub result: u64,
    /// Data for the host. Sent only if the status is success.
    pub data: Pieces,
}

impl Completion {
    /// Creates a completion of the command `cid`, without a result or data.
    #[must_use]
    pub fn new(cid: u16, status: Status) -> Self {
        Self {
            cid,
            status,
            result: 0,
            data: Pieces::new(),
        }
    }

    /// Sets the result (dwords 0 and 1).
    #[must_use]
    pub fn with_result(mut self, result: u64) -> Self {
        self.result = result;
        self
    }

    /// Sets the data for the host.
    #[must_use]
    #[inline]
    pub fn with_data(mut self, data: impl Into<Pieces>) -> Self {
        self.data = data.into();
        self
    }
}

/// Which way a command moves data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transfer {
    None,
    FromHost,
    ToHost,
}

/// Returns the direction from the two low bits of the opcode, or of FCTYPE for fabrics commands ("Opcodes", data transfer).
pub(crate) fn direction(sqe: &Sqe) -> Transfer {
    let code = if FabricsCommand::is_fabrics(sqe) {
        sqe.nsid.get() as u8
    } else {
        sqe.opcode
    };
    match code & 0b11 {
        0b01 => Transfer::FromHost,
        0b10 => Transfer::ToHost,
        _ => Transfer::None,
    }
}
