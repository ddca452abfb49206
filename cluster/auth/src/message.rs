//! The messages of DH-HMAC-CHAP. Bytes after the end of a message are padding, and are ignored.

use std::fmt;

use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// AUTH_TYPE and AUTH_ID of each message.
const NEGOTIATE: [u8; 2] = [0x00, 0x00];
const FAILURE2: [u8; 2] = [0x00, 0xf0];
const FAILURE1: [u8; 2] = [0x00, 0xf1];
const CHALLENGE: [u8; 2] = [0x01, 0x01];
const REPLY: [u8; 2] = [0x01, 0x02];
const SUCCESS1: [u8; 2] = [0x01, 0x03];
const SUCCESS2: [u8; 2] = [0x01, 0x04];

/// AuthID of DH-HMAC-CHAP.
const AUTH_ID: u8 = 0x01;
/// The only Reason Code: authentication failure.
const RCODE: u8 = 0x01;
/// Most identifiers in each list of a descriptor.
const IDS_MAX: usize = 30;

/// The start of every message.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Header {
    kind: [u8; 2],
    rsvd2: [u8; 2],
    /// Transaction Identifier.
    t_id: U16,
    /// SC_C of a Negotiate, the Reason Code of a failure, and otherwise the Hash Length (HL).
    byte6: u8,
    /// The number of descriptors of a Negotiate (NAPD), or the Reason Code Explanation of a failure.
    byte7: u8,
}

/// Follows the header in the messages of AUTH_TYPE 1.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Fields {
    /// HashID of a Challenge, CVALID of a Reply, RVALID of a Success1.
    byte8: u8,
    /// The group of a Challenge.
    dhgid: u8,
    /// DH Value Length.
    dhvlen: U16,
    /// Sequence Number.
    seqnum: U32,
}

/// Authentication Protocol Descriptor.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Descriptor {
    authid: u8,
    rsvd1: u8,
    halen: u8,
    dhlen: u8,
    hashes: [u8; IDS_MAX],
    groups: [u8; IDS_MAX],
}

const _: () = assert!(size_of::<Header>() == 8 && size_of::<Fields>() == 8 && size_of::<Descriptor>() == 64);

/// Why an exchange has failed: a Reason Code Explanation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure(pub u8);

impl Failure {
    /// A response is wrong.
    pub const FAILED: Self = Self(0x01);
    /// DH-HMAC-CHAP was not offered.
    pub const PROTOCOL_UNUSABLE: Self = Self(0x02);
    /// Secure channel concatenation was asked for.
    pub const CONCATENATION_MISMATCH: Self = Self(0x03);
    /// There is no common hash function.
    pub const HASH_UNUSABLE: Self = Self(0x04);
    /// There is no common group.
    pub const GROUP_UNUSABLE: Self = Self(0x05);
    /// A message is malformed.
    pub const INCORRECT_PAYLOAD: Self = Self(0x06);
    /// A message is unknown or out of sequence.
    pub const INCORRECT_MESSAGE: Self = Self(0x07);
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match *self {
            Self::FAILED => "the secrets do not match",
            Self::PROTOCOL_UNUSABLE => "DH-HMAC-CHAP is not offered",
            Self::CONCATENATION_MISMATCH => "secure channel concatenation is not supported",
            Self::HASH_UNUSABLE => "no acceptable hash function",
            Self::GROUP_UNUSABLE => "no acceptable DH group",
            Self::INCORRECT_PAYLOAD => "malformed message",
            Self::INCORRECT_MESSAGE => "unexpected message",
            Self(code) => return write!(f, "reason {code:#04x}"),
        })
    }
}

impl std::error::Error for Failure {}

/// What a host offers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Negotiate {
    /// Secure Channel Concatenation; 0 for none.
    pub sc_c: u8,
    /// HashIDs, at most 30.
    pub hashes: Vec<u8>,
    /// DHgIDs, at most 30.
    pub groups: Vec<u8>,
}

/// The controller's choice and its challenge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Challenge {
    /// The hash function.
    pub hashid: u8,
    /// The group.
    pub dhgid: u8,
    /// S1.
    pub seqnum: u32,
    /// C1.
    pub challenge: Vec<u8>,
    /// The controller's public value; empty for the null group.
    pub dh_value: Vec<u8>,
}

/// The host's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// S2.
    pub seqnum: u32,
    /// R1.
    pub response: Vec<u8>,
    /// C2, as long as R1, if the controller is to authenticate too.
    pub challenge: Option<Vec<u8>>,
    /// The host's public value; empty for the null group.
    pub dh_value: Vec<u8>,
}

/// The controller has accepted the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Success1 {
    /// Hash Length.
    pub hl: u8,
    /// R2, if the host has sent C2.
    pub response: Option<Vec<u8>>,
}

/// A message without its transaction identifier, in the order of an exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// From the host.
    Negotiate(Negotiate),
    /// From the controller.
    Challenge(Challenge),
    /// From the host.
    Reply(Reply),
    /// From the controller.
    Success1(Success1),
    /// The host has accepted the controller.
    Success2,
    /// The controller ends the exchange.
    Failure1(Failure),
    /// The host ends the exchange.
    Failure2(Failure),
}

fn take(rest: &mut &[u8], bytes: impl Into<usize>) -> Result<Vec<u8>, Failure> {
    let taken = rest.split_off(..bytes.into());
    taken.map(<[u8]>::to_vec).ok_or(Failure::INCORRECT_PAYLOAD)
}

fn read<T: FromBytes>(rest: &mut &[u8]) -> Result<T, Failure> {
    let (value, after) = T::read_from_prefix(rest).map_err(|_| Failure::INCORRECT_PAYLOAD)?;
    *rest = after;
    Ok(value)
}

impl Message {
    /// Returns the transaction identifier of a message, also of one that is malformed after its header.
    #[must_use]
    pub fn transaction(mut bytes: &[u8]) -> u16 {
        read(&mut bytes).map_or(0, |header: Header| header.t_id.get())
    }

    /// Reads a message.
    pub fn parse(mut bytes: &[u8]) -> Result<Self, Failure> {
        let rest = &mut bytes;
        let Header {
            kind, byte6, byte7, ..
        } = read(rest)?;
        match kind {
            NEGOTIATE => return parse_negotiate(byte6, byte7, rest).map(Self::Negotiate),
            FAILURE1 => return Ok(Self::Failure1(Failure(byte7))),
            FAILURE2 => return Ok(Self::Failure2(Failure(byte7))),
            CHALLENGE | REPLY | SUCCESS1 | SUCCESS2 => {}
            _ => return Err(Failure::INCORRECT_MESSAGE),
        }
        let (hl, fields): (u8, Fields) = (byte6, read(rest)?);
        let (seqnum, dhvlen, is_valid) = (fields.seqnum.get(), fields.dhvlen.get(), fields.byte8 & 1 != 0);
        Ok(match kind {
            CHALLENGE => Self::Challenge(Challenge {
                hashid: fields.byte8,
                dhgid: fields.dhgid,
                seqnum,
                challenge: take(rest, hl)?,
                dh_value: take(rest, dhvlen)?,
            }),
            REPLY => Self::Reply(Reply {
                seqnum,
                response: take(rest, hl)?,
                // The field takes its room even if it is not valid.
                challenge: Some(take(rest, hl)?).filter(|_| is_valid),
                dh_value: take(rest, dhvlen)?,
            }),
            SUCCESS1 => Self::Success1(Success1 {
                hl,
                response: is_valid.then(|| take(rest, hl)).transpose()?,
            }),
            _ => Self::Success2,
        })
    }

    /// Returns the bytes of the message in transaction `t_id`.
    ///
    /// # Panics
    /// If a list of a Negotiate is too long.
    #[must_use]
    pub fn encode(&self, t_id: u16) -> Vec<u8> {
        let header = |kind, byte6, byte7| Header {
            kind,
            rsvd2: [0; 2],
            t_id: t_id.into(),
            byte6,
            byte7,
        };
        let chap =
            |kind, hl: usize, [byte8, dhgid]: [u8; 2], seqnum: u32, values: &[&[u8]], dh_value: &[u8]| {
                let fields = Fields {
                    byte8,
                    dhgid,
                    dhvlen: (dh_value.len() as u16).into(),
                    seqnum: seqnum.into(),
                };
                let header = header(kind, hl as u8, 0);
                [header.as_bytes(), fields.as_bytes(), &values.concat(), dh_value].concat()
            };
        match self {
            Self::Negotiate(Negotiate { sc_c, hashes, groups }) => {
                let mut descriptor = Descriptor {
                    authid: AUTH_ID,
                    halen: hashes.len() as u8,
                    dhlen: groups.len() as u8,
                    ..Descriptor::new_zeroed()
                };
                descriptor.hashes[..hashes.len()].copy_from_slice(hashes);
                descriptor.groups[..groups.len()].copy_from_slice(groups);
                [header(NEGOTIATE, *sc_c, 1).as_bytes(), descriptor.as_bytes()].concat()
            }
            Self::Challenge(message) => {
                let (ids, value) = ([message.hashid, message.dhgid], &message.challenge);
                chap(
                    CHALLENGE,
                    value.len(),
                    ids,
                    message.seqnum,
                    &[value],
                    &message.dh_value,
                )
            }
            Self::Reply(message) => {
                let (hl, cvalid) = (message.response.len(), message.challenge.is_some().into());
                let challenge = message.challenge.clone().unwrap_or_else(|| vec![0; hl]);
                let values = [&message.response[..], &challenge];
                chap(REPLY, hl, [cvalid, 0], message.seqnum, &values, &message.dh_value)
            }
            Self::Success1(Success1 { hl, response }) => {
                let (rvalid, value) = (response.is_some().into(), response.as_deref().unwrap_or_default());
                chap(SUCCESS1, usize::from(*hl), [rvalid, 0], 0, &[value], &[])
            }
            Self::Success2 => chap(SUCCESS2, 0, [0; 2], 0, &[], &[]),
            Self::Failure1(failure) => header(FAILURE1, RCODE, failure.0).as_bytes().to_vec(),
            Self::Failure2(failure) => header(FAILURE2, RCODE, failure.0).as_bytes().to_vec(),
        }
    }
}

fn parse_negotiate(sc_c: u8, napd: u8, rest: &mut &[u8]) -> Result<Negotiate, Failure> {
    for _ in 0..napd {
        let descriptor: Descriptor = read(rest)?;
        if descriptor.authid == AUTH_ID {
            return Ok(Negotiate {
                sc_c,
                hashes: take(&mut &descriptor.hashes[..], descriptor.halen)?,
                groups: take(&mut &descriptor.groups[..], descriptor.dhlen)?,
            });
        }
    }
    Err(Failure::PROTOCOL_UNUSABLE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_have_the_specified_layout_and_every_truncation_is_refused() {
        let negotiate = [
            &[0, 0, 0, 0, 7, 1, 0, 1, 1, 0, 2, 1, 1, 3][..],
            &[0; 28],
            &[5],
            &[0; 29],
        ]
        .concat();
        let cases = [
            (
                negotiate,
                Message::Negotiate(Negotiate {
                    sc_c: 0,
                    hashes: vec![1, 3],
                    groups: vec![5],
                }),
            ),
            (
                vec![1, 1, 0, 0, 7, 1, 2, 0, 3, 4, 1, 0, 9, 0, 0, 0, 0xc1, 0xc2, 0xd1],
                Message::Challenge(Challenge {
                    hashid: 3,
                    dhgid: 4,
                    seqnum: 9,
                    challenge: vec![0xc1, 0xc2],
                    dh_value: vec![0xd1],
                }),
            ),
            (
                vec![1, 2, 0, 0, 7, 1, 1, 0, 0, 0, 1, 0, 9, 0, 0, 0, 0xa1, 0, 0xd1],
                Message::Reply(Reply {
                    seqnum: 9,
                    response: vec![0xa1],
                    challenge: None,
                    dh_value: vec![0xd1],
                }),
            ),
            (
                vec![1, 3, 0, 0, 7, 1, 1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0xa2],
                Message::Success1(Success1 {
                    hl: 1,
                    response: Some(vec![0xa2]),
                }),
            ),
            ([&[1, 4, 0, 0, 7, 1][..], &[0; 10]].concat(), Message::Success2),
            (
                vec![0, 0xf1, 0, 0, 7, 1, 1, 5],
                Message::Failure1(Failure::GROUP_UNUSABLE),
            ),
            (
                vec![0, 0xf0, 0, 0, 7, 1, 1, 1],
                Message::Failure2(Failure::FAILED),
            ),
        ];
        for (bytes, message) in cases {
            assert_eq!(message.encode(0x107), bytes);
            assert_eq!(Message::transaction(&bytes), 0x107);
            assert_eq!(Message::parse(&[&bytes[..], &[0; 9]].concat()), Ok(message));
            for end in 0..bytes.len() {
                assert_eq!(Message::parse(&bytes[..end]), Err(Failure::INCORRECT_PAYLOAD));
            }
        }
    }
}
