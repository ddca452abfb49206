//! What each side of an exchange computes and checks.
//!
//! [`Challenger::new`], [`Challenger::verify`] and [`Responder::new`] compute modular powers unless the group is null.
//! A data thread calls them through [`crate::worker`].

use aws_lc_rs::constant_time::verify_slices_are_equal;
use weft_proto::nqn::Nqn;

use crate::dh::Ephemeral;
use crate::message::{Challenge, Failure, Negotiate, Reply, Success1};
use crate::{ChapSecret, Group, Hash, random};

/// The secrets that a host and a controller share.
#[derive(Clone, Debug)]
pub struct Keys {
    /// Proves the host.
    pub host: ChapSecret,
    /// Proves the controller, for mutual authentication.
    pub controller: Option<ChapSecret>,
}

/// What identifies one exchange. Every response covers all of it.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// Chosen by the host.
    pub t_id: u16,
    /// As in the Connect.
    pub hostnqn: Nqn,
    /// As in the Connect.
    pub subnqn: Nqn,
}

#[derive(Clone, Copy)]
enum Prover {
    Host,
    Controller,
}

/// What both sides have once the public values are exchanged.
struct Session<'a> {
    transaction: &'a Transaction,
    hash: Hash,
    /// The hash of the shared secret; `None` for the null group.
    key: Option<Vec<u8>>,
}

impl<'a> Session<'a> {
    fn new(
        transaction: &'a Transaction,
        hash: Hash,
        own: Option<&Ephemeral>,
        peer: &[u8],
    ) -> Result<Self, Failure> {
        let key = match own {
            Some(own) => Some(hash.digest(&own.agree(peer).ok_or(Failure::INCORRECT_PAYLOAD)?)),
            None if peer.is_empty() => None,
            None => return Err(Failure::INCORRECT_PAYLOAD),
        };
        Ok(Self {
            transaction,
            hash,
            key,
        })
    }

    fn response(&self, prover: Prover, secret: &ChapSecret, challenge: &[u8], seqnum: u32) -> Vec<u8> {
        const SC_C: u8 = 0;
        let Transaction {
            t_id,
            hostnqn,
            subnqn,
        } = self.transaction;
        let (label, own, other) = match prover {
            Prover::Host => ("HostHost", hostnqn, subnqn),
            Prover::Controller => ("Controller", subnqn, hostnqn),
        };
        let augmented = self.key.as_ref().map(|key| self.hash.hmac(key, &[challenge]));
        let parts = [
            augmented.as_deref().unwrap_or(challenge),
            &seqnum.to_le_bytes(),
            &t_id.to_le_bytes(),
            &[SC_C],
            label.as_bytes(),
            own.as_str().as_bytes(),
            &[0],
            other.as_str().as_bytes(),
        ];
        self.hash.hmac(&secret.transformed(own), &parts)
    }
}

/// Returns a sequence number. 0 is reserved.
fn draw_seqnum() -> u32 {
    let bytes = random(4).try_into().expect("four bytes were drawn");
    u32::from_le_bytes(bytes).max(1)
}

/// The algorithms of an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The hash function.
    pub hash: Hash,
    /// The group.
    pub group: Group,
}

impl Choice {
    /// Chooses the hash function that matches `secret`, or else the strongest on offer, and the weakest group that is
    /// at least `group_min`. The offer is not authenticated, so a weaker group is never a fallback.
    pub fn new(offer: &Negotiate, secret: &ChapSecret, group_min: Group) -> Result<Self, Failure> {
        if offer.sc_c != 0 {
            return Err(Failure::CONCATENATION_MISMATCH);
        }
        let hashes = offer.hashes.iter().filter_map(|id| Hash::from_id(*id));
        let hash = hashes.max_by_key(|hash| (*hash == secret.matching_hash(), *hash));
        let groups = offer.groups.iter().filter_map(|id| Group::from_id(*id));
        let group = groups.filter(|group| *group >= group_min).min();
        Ok(Self {
            hash: hash.ok_or(Failure::HASH_UNUSABLE)?,
            group: group.ok_or(Failure::GROUP_UNUSABLE)?,
        })
    }
}

/// A controller that has sent its challenge.
pub struct Challenger {
    transaction: Transaction,
    hash: Hash,
    ephemeral: Option<Ephemeral>,
    challenge: Vec<u8>,
    seqnum: u32,
}

impl Challenger {
    /// Draws a challenge.
    #[must_use]
    pub fn new(transaction: Transaction, Choice { hash, group }: Choice) -> (Self, Challenge) {
        let ephemeral = Ephemeral::new(group);
        let message = Challenge {
            hashid: hash as u8,
            dhgid: group as u8,
            seqnum: draw_seqnum(),
            challenge: random(hash.bytes()),
            dh_value: ephemeral.as_ref().map(Ephemeral::public).unwrap_or_default(),
        };
        let challenger = Self {
            transaction,
            hash,
            ephemeral,
            challenge: message.challenge.clone(),
            seqnum: message.seqnum,
        };
        (challenger, message)
    }

    /// Checks the host's response against each of `accepted`. The controller proves itself with the secret that belongs
    /// to the host secret that matched, so a host may use either set during a rotation.
    pub fn verify(self, reply: &Reply, accepted: &[Keys]) -> Result<Success1, Failure> {
        self.identify(reply, accepted).map(|(success, _)| success)
    }

    /// Like [`Self::verify`], and also returns the secret that the host has proved.
    pub fn identify(self, reply: &Reply, accepted: &[Keys]) -> Result<(Success1, ChapSecret), Failure> {
        // The specification forbids C2 = C1, against reflection.
        if reply.response.len() != self.hash.bytes() || reply.challenge.as_ref() == Some(&self.challenge) {
            return Err(Failure::INCORRECT_PAYLOAD);
        }
        let session = Session::new(
            &self.transaction,
            self.hash,
            self.ephemeral.as_ref(),
            &reply.dh_value,
        )?;
        let keys = accepted.iter().find(|keys| {
            let expected = session.response(Prover::Host, &keys.host, &self.challenge, self.seqnum);
            verify_slices_are_equal(&expected, &reply.response).is_ok()
        });
        let keys = keys.ok_or(Failure::FAILED)?;
        let response = reply.challenge.as_ref().map(|challenge| {
            let secret = keys.controller.as_ref().ok_or(Failure::FAILED)?;
            Ok(session.response(Prover::Controller, secret, challenge, reply.seqnum))
        });
        let success = Success1 {
            hl: self.hash.bytes() as u8,
            response: response.transpose()?,
        };
        Ok((success, keys.host.clone()))
    }
}

/// A host that has sent its response.
pub struct Responder {
    /// R2, for mutual authentication.
    expected: Option<Vec<u8>>,
}

impl Responder {
    /// Returns an offer of every hash function and group.
    #[must_use]
    pub fn offer() -> Negotiate {
        Negotiate {
            sc_c: 0,
            hashes: Hash::ALL.map(|hash| hash as u8).into(),
            groups: Group::ALL.map(|group| group as u8).into(),
        }
    }

    /// Responds to a challenge, and challenges the controller if `keys` has a secret for it.
    pub fn new(
        transaction: &Transaction,
        message: &Challenge,
        keys: &Keys,
    ) -> Result<(Self, Reply), Failure> {
        let hash = Hash::from_id(message.hashid).filter(|hash| hash.bytes() == message.challenge.len());
        let hash = hash.ok_or(Failure::HASH_UNUSABLE)?;
        let ephemeral = Ephemeral::new(Group::from_id(message.dhgid).ok_or(Failure::GROUP_UNUSABLE)?);
        let session = Session::new(transaction, hash, ephemeral.as_ref(), &message.dh_value)?;
        let mut reply = Reply {
            seqnum: 0,
            response: session.response(Prover::Host, &keys.host, &message.challenge, message.seqnum),
            challenge: None,
            dh_value: ephemeral.as_ref().map(Ephemeral::public).unwrap_or_default(),
        };
        let expected = keys.controller.as_ref().map(|secret| {
            reply.seqnum = draw_seqnum();
            let challenge = reply.challenge.insert(random(hash.bytes()));
            session.response(Prover::Controller, secret, challenge, reply.seqnum)
        });
        Ok((Self { expected }, reply))
    }

    /// Checks the controller's response, if one was asked for.
    pub fn verify(self, success: &Success1) -> Result<(), Failure> {
        let Some(expected) = self.expected else {
            return Ok(());
        };
        let response = success.response.as_deref().unwrap_or_default();
        verify_slices_are_equal(&expected, response).map_err(|_| Failure::FAILED)
    }
}

#[cfg(test)]
mod tests;
