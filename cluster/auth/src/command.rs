//! The Authentication Send and Authentication Receive commands.

use weft_proto::fabrics::command::{FabricsCommand, fctype};
use weft_proto::nvme::opcode::AdminOpcode;
use weft_proto::nvme::sqe::Sqe;
use weft_proto::nvme::status::Status;

/// AUTHREQ in the result of a Connect: an authentication transaction is required (ATR).
pub const AUTHREQ_ATR: u64 = 1 << 17;
/// AUTHREQ: authentication and then a secure channel are required (ASCR).
pub const AUTHREQ_ASCR: u64 = 1 << 18;

/// Room for any message. The longest, a Reply with SHA-512 and ffdhe8192, has 1168 bytes.
pub const MESSAGE_BYTES_MAX: u32 = 4096;

/// Dword 10: Security Protocol E9h, with SPSP1 and SPSP0 both 01h. The low byte is reserved.
const PROTOCOL: u32 = 0xe901_0100;

/// An authentication command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthCommand {
    /// Carries a message to the controller.
    Send {
        /// Transfer Length, in bytes.
        tl: u32,
    },
    /// Fetches a message from the controller.
    Receive {
        /// Allocation Length, in bytes.
        al: u32,
    },
}

impl AuthCommand {
    /// Whether an entry is one of the two.
    #[must_use]
    #[inline]
    pub fn is_auth(sqe: &Sqe) -> bool {
        FabricsCommand::is_fabrics(sqe)
            && matches!(sqe.nsid.get() as u8, fctype::AUTH_SEND | fctype::AUTH_RECEIVE)
    }

    /// Reads an entry.
    pub fn parse(sqe: &Sqe) -> Result<Self, Status> {
        let bytes = sqe.cdw11.get();
        if !Self::is_auth(sqe) {
            return Err(Status::INVALID_OPCODE.dnr());
        }
        if sqe.cdw10.get() & !0xff != PROTOCOL || bytes == 0 {
            return Err(Status::INVALID_FIELD.dnr());
        }
        Ok(match sqe.nsid.get() as u8 {
            fctype::AUTH_SEND => Self::Send { tl: bytes },
            _ => Self::Receive { al: bytes },
        })
    }

    /// Returns the entry, without CID and data pointer.
    #[must_use]
    pub fn to_sqe(self) -> Sqe {
        let (fctype, bytes) = match self {
            Self::Send { tl } => (fctype::AUTH_SEND, tl),
            Self::Receive { al } => (fctype::AUTH_RECEIVE, al),
        };
        Sqe {
            cdw10: PROTOCOL.into(),
            cdw11: bytes.into(),
            ..Sqe::new(AdminOpcode::FABRICS.0, fctype.into())
        }
    }
}
