//! What NVMe over RDMA adds to capsules: the private data of a connection, and keyed SGLs.
//!
//! NVMe RDMA Transport Specification 1.0, "Setup and Initialization" and "Data Transfers".

use zerocopy::little_endian::U16;
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::nvme::sgl::SglDescriptor;

/// Keyed SGL Data Block descriptor, sub type Address.
const KEYED: u8 = 0x40;
/// The same with sub type Invalidate Key.
const KEYED_INVALIDATE: u8 = 0x4f;

/// The private data of a connection request.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct ConnectRequest {
    /// Record Format, 0.
    pub recfmt: U16,
    /// Queue ID.
    pub qid: U16,
    /// The size of the host's receive queue.
    pub hrqsize: U16,
    /// The size of the host's send queue, zero-based.
    pub hsqsize_z: U16,
    /// The controller of an I/O queue.
    pub cntlid: U16,
    /// Reserved.
    pub rsvd10: [u8; 22],
}

const _: () = assert!(size_of::<ConnectRequest>() == 32);

impl ConnectRequest {
    /// Returns the request for a queue of `sqsize_z + 1` entries.
    #[must_use]
    pub fn new(qid: u16, sqsize_z: u16, cntlid: u16) -> Self {
        Self {
            qid: qid.into(),
            hrqsize: sqsize_z.saturating_add(1).into(),
            hsqsize_z: sqsize_z.into(),
            cntlid: cntlid.into(),
            ..Self::new_zeroed()
        }
    }

    /// Reads private data, which may be padded, for a target whose queues have at most `entries_max` entries.
    pub fn parse(private_data: &[u8], entries_max: u16) -> Result<Self, Rejection> {
        let (request, _) = Self::read_from_prefix(private_data).map_err(|_| Rejection::INVALID_LENGTH)?;
        if request.recfmt.get() != 0 {
            Err(Rejection::INVALID_RECFMT)
        } else if request.hrqsize.get() == 0 {
            Err(Rejection::INVALID_HRQSIZE)
        } else if !(1..entries_max).contains(&request.hsqsize_z.get()) {
            Err(Rejection::INVALID_HSQSIZE)
        } else {
            Ok(request)
        }
    }
}

/// Returns the private data that accepts a request, for a receive queue of `crqsize` entries.
#[must_use]
pub fn acceptance(crqsize: u16) -> [u8; 32] {
    let mut private_data = [0; 32];
    private_data[2..4].copy_from_slice(&crqsize.to_le_bytes());
    private_data
}

/// Weft's own addition to the private data of a request and of its acceptance, by which agents authenticate each other.
/// It follows the 32 bytes of the specification. Zero stands for none.
pub type Token = [u8; 16];

/// Returns the token in the private data of a request or an acceptance.
#[must_use]
pub fn token_in(private_data: &[u8]) -> Option<Token> {
    let token = private_data.get(size_of::<ConnectRequest>()..)?.first_chunk()?;
    Some(*token).filter(|token| *token != Token::default())
}

/// Returns private data with a token, if there is one.
#[must_use]
pub fn with_token(private_data: &[u8], token: Option<Token>) -> Vec<u8> {
    private_data
        .iter()
        .copied()
        .chain(token.into_iter().flatten())
        .collect()
}

/// What a host and a target have agreed on for one connection, over a channel that is secure.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Ticket {
    /// What the host presents.
    pub request: Token,
    /// The reply of the target.
    pub proof: Token,
}

/// The status with which a target rejects a connection request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection(pub u16);

impl Rejection {
    /// The private data is too short.
    pub const INVALID_LENGTH: Self = Self(1);
    /// The record format is unknown.
    pub const INVALID_RECFMT: Self = Self(2);
    /// The host's send queue is too small or too large.
    pub const INVALID_HSQSIZE: Self = Self(4);
    /// The host's receive queue is too small or too large.
    pub const INVALID_HRQSIZE: Self = Self(5);
    /// The target cannot make another queue.
    pub const NO_RESOURCES: Self = Self(6);

    /// Returns the private data of the rejection.
    #[must_use]
    pub fn to_private_data(self) -> [u8; 4] {
        let [low, high] = self.0.to_le_bytes();
        [0, 0, low, high]
    }

    /// Returns `None` if the private data has no status, as when nothing listens.
    #[must_use]
    pub fn from_private_data(private_data: &[u8]) -> Option<Self> {
        let &[_, _, low, high] = private_data.first_chunk()?;
        Some(Self(u16::from_le_bytes([low, high]))).filter(|status| status.0 != 0)
    }
}

impl std::fmt::Display for Rejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match *self {
            Self::INVALID_LENGTH | Self::INVALID_RECFMT => f.write_str("invalid private data"),
            Self::INVALID_HSQSIZE | Self::INVALID_HRQSIZE => f.write_str("invalid queue size"),
            Self::NO_RESOURCES => f.write_str("no resources"),
            Self(status) => write!(f, "status {status}"),
        }
    }
}

/// A Keyed SGL Data Block descriptor: the host's memory that holds or takes a command's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyedSgl {
    /// The virtual address.
    pub address: u64,
    /// The length in bytes, below 16 MiB.
    pub length: u32,
    /// The remote key.
    pub key: u32,
    /// Whether the host asks that the response invalidate the key.
    pub invalidates: bool,
}

impl KeyedSgl {
    /// Returns `None` for a descriptor of another type.
    #[must_use]
    pub fn from_descriptor(descriptor: &SglDescriptor) -> Option<Self> {
        // The length has three bytes, and the key starts in the fourth.
        let [l0, l1, l2, k0] = descriptor.length.to_bytes();
        let [k1, k2, k3] = descriptor.rsvd12;
        matches!(descriptor.identifier, KEYED | KEYED_INVALIDATE).then(|| Self {
            address: descriptor.address.get(),
            length: u32::from_le_bytes([l0, l1, l2, 0]),
            key: u32::from_le_bytes([k0, k1, k2, k3]),
            invalidates: descriptor.identifier == KEYED_INVALIDATE,
        })
    }

    /// Returns the descriptor for a submission queue entry.
    #[must_use]
    pub fn to_descriptor(self) -> SglDescriptor {
        let [l0, l1, l2, _] = self.length.to_le_bytes();
        let [k0, k1, k2, k3] = self.key.to_le_bytes();
        SglDescriptor {
            address: self.address.into(),
            length: [l0, l1, l2, k0].into(),
            rsvd12: [k1, k2, k3],
            identifier: if self.invalidates { KEYED_INVALIDATE } else { KEYED },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyed_descriptor_has_three_bytes_of_length_and_four_of_key() {
        let bytes = [
            8, 7, 6, 5, 4, 3, 2, 1, 0x00, 0x10, 0x02, 0xdd, 0xcc, 0xbb, 0xaa, 0x4f,
        ];
        let keyed = KeyedSgl {
            address: 0x0102_0304_0506_0708,
            length: 0x02_1000,
            key: 0xaabb_ccdd,
            invalidates: true,
        };
        assert_eq!(keyed.to_descriptor().as_bytes(), bytes);
        assert_eq!(KeyedSgl::from_descriptor(&keyed.to_descriptor()), Some(keyed));
        assert_eq!(KeyedSgl::from_descriptor(&SglDescriptor::in_capsule(8)), None);
    }

    #[test]
    fn a_request_may_be_padded_and_is_rejected_with_its_fault() {
        let parse = |fields: [u8; 8], len| {
            let mut private_data = fields.to_vec();
            private_data.resize(len, 0);
            ConnectRequest::parse(&private_data, 128).map(|request| request.qid.get())
        };
        assert_eq!(parse([0, 0, 3, 0, 128, 0, 127, 0], 56), Ok(3));
        assert_eq!(
            parse([0, 0, 3, 0, 128, 0, 127, 0], 31),
            Err(Rejection::INVALID_LENGTH)
        );
        assert_eq!(
            parse([1, 0, 3, 0, 128, 0, 127, 0], 32),
            Err(Rejection::INVALID_RECFMT)
        );
        assert_eq!(
            parse([0, 0, 3, 0, 129, 0, 128, 0], 32),
            Err(Rejection::INVALID_HSQSIZE)
        );
        assert_eq!(
            parse([0, 0, 3, 0, 0, 0, 127, 0], 32),
            Err(Rejection::INVALID_HRQSIZE)
        );
    }
}
