//! The messages of DH-HMAC-CHAP, what both sides do with them, and the text formats of secrets.

use weft_auth::exchange::{Challenger, Choice, Responder, Transaction};
use weft_auth::message::{Failure, Message, Success1};
use weft_auth::{ChapSecret, Group, Hash, Keys, TlsPsk};

fn keys() -> Keys {
    Keys {
        host: ChapSecret::derive(b"fuzz", "host"),
        controller: Some(ChapSecret::derive(b"fuzz", "controller")),
    }
}

fn transaction() -> Transaction {
    Transaction {
        t_id: 1,
        hostnqn: "nqn.host".parse().expect("an NQN"),
        subnqn: "nqn.subsystem".parse().expect("an NQN"),
    }
}

fn challenge(group: Group) -> (Challenger, weft_auth::message::Challenge) {
    let hash = Hash::Sha256;
    Challenger::new(transaction(), Choice { hash, group })
}

/// What is parsed must survive a round trip, and no message made without the secret may pass.
pub fn run(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    if let Ok(secret) = text.parse::<ChapSecret>() {
        assert_eq!(secret.expose(), weft_proto::nqn::trim(&text));
    }
    if let Ok(psk) = text.parse::<TlsPsk>() {
        assert_eq!(psk.expose(), weft_proto::nqn::trim(&text));
    }
    let Ok(message) = Message::parse(data) else { return };
    let t_id = Message::transaction(data);
    let encoded = message.encode(t_id);
    assert!(encoded.len() <= data.len());
    assert_eq!(
        (Message::transaction(&encoded), Message::parse(&encoded)),
        (t_id, Ok(message.clone()))
    );
    match message {
        Message::Negotiate(offer) => {
            if let Ok(Choice { hash, group }) = Choice::new(&offer, &keys().host, Group::Ffdhe2048) {
                assert!(offer.hashes.contains(&(hash as u8)) && offer.groups.contains(&(group as u8)));
                assert_ne!(group, Group::Null);
            }
        }
        // The larger groups run the same code, slowly.
        Message::Challenge(challenge) if !(2..=5).contains(&challenge.dhgid) => {
            let _ = Responder::new(&transaction(), &challenge, &keys());
        }
        Message::Reply(reply) => {
            let group = if reply.dh_value.len() == 256 {
                Group::Ffdhe2048
            } else {
                Group::Null
            };
            assert!(challenge(group).0.verify(&reply, &[keys()]).is_err());
        }
        Message::Success1(success) => {
            let responded = Responder::new(&transaction(), &challenge(Group::Null).1, &keys());
            assert!(responded.expect("a valid challenge").0.verify(&success).is_err());
        }
        _ => {}
    }
}

/// One message of each kind, and a secret of each format.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let mut messages = vec![
        Message::Negotiate(Responder::offer()),
        Message::Success1(Success1 {
            hl: 32,
            response: Some(vec![1; 32]),
        }),
        Message::Success2,
        Message::Failure1(Failure::FAILED),
        Message::Failure2(Failure::FAILED),
    ];
    for group in [Group::Null, Group::Ffdhe2048] {
        let (_, challenge) = challenge(group);
        let (_, reply) = Responder::new(&transaction(), &challenge, &keys()).expect("a valid challenge");
        messages.extend([Message::Challenge(challenge), Message::Reply(reply)]);
    }
    let secrets = [keys().host.expose(), TlsPsk::generate().expose()].map(Vec::from);
    messages
        .iter()
        .map(|message| message.encode(1))
        .chain(secrets)
        .collect()
}
