//! DH-HMAC-CHAP at the target. The commands are written by hand; `weft-auth` tests the messages' bytes itself.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;

use weft_auth::exchange::{Responder, Transaction};
use weft_auth::message::{Failure, Message};
use weft_auth::{ChapSecret, Group, Hash, Keys};
use weft_proto::nqn::Nqn;
use weft_target::authenticate::{Authenticator, Denied, Requirement};

use super::*;

const ATR: u64 = 1 << 17;
const AUTHENTICATION_REQUIRED: u16 = 0x191;
const T_ID: u16 = 7;

struct Secrets {
    requirement: RefCell<Requirement>,
    denials: RefCell<Vec<Denied>>,
}

impl Authenticator for Secrets {
    fn requirement(&self, _: &Nqn, _: &Nqn) -> Requirement {
        self.requirement.borrow().clone()
    }

    fn denied(&self, _: &Nqn, _: &Nqn, _: SocketAddr, reason: Denied) {
        self.denials.borrow_mut().push(reason);
    }
}

fn new_keys() -> Keys {
    Keys {
        host: ChapSecret::generate(Hash::Sha256),
        controller: Some(ChapSecret::generate(Hash::Sha256)),
    }
}

fn protect(target: &Target) -> (Rc<Secrets>, Keys) {
    let keys = new_keys();
    let secrets = Rc::new(Secrets {
        requirement: RefCell::new(Requirement::Chap {
            keys: vec![keys.clone()],
            group_min: Group::Ffdhe2048,
        }),
        denials: RefCell::default(),
    });
    target.registry.set_authenticator(secrets.clone());
    (secrets, keys)
}

fn auth(fctype: u8, bytes: u32) -> [u8; 64] {
    fabrics(fctype, 9, &[[0, 1, 1, 0xe9], bytes.to_le_bytes()].concat())
}

async fn send(queue: &mut Raw, message: Message) -> Completed {
    let bytes = message.encode(T_ID);
    let len = bytes.len() as u32;
    queue.execute(inline(auth(0x05, len), len), &bytes).await
}

async fn receive(queue: &mut Raw) -> Message {
    let completion = queue.execute(transport(auth(0x06, 4096), 4096), &[]).await.ok();
    assert_eq!(completion.data.len(), 4096);
    Message::parse(&completion.data).unwrap()
}

/// Runs an exchange up to the controller's verdict.
async fn respond(queue: &mut Raw, keys: &Keys) -> Result<(), Failure> {
    send(queue, Message::Negotiate(Responder::offer())).await.ok();
    let Message::Challenge(challenge) = receive(queue).await else {
        panic!("no challenge");
    };
    let transaction = Transaction {
        t_id: T_ID,
        hostnqn: nqn(HOSTNQN),
        subnqn: nqn(SUBNQN),
    };
    let (responder, reply) = Responder::new(&transaction, &challenge, keys).unwrap();
    send(queue, Message::Reply(reply)).await.ok();
    match receive(queue).await {
        Message::Success1(success) => responder.verify(&success),
        Message::Failure1(failure) => Err(failure),
        other => panic!("{other:?}"),
    }
}

/// Returns a queue whose Connect has demanded authentication, and its controller ID.
async fn challenged(target: &Target, qid: u16, cntlid: u16) -> (Raw, u16) {
    let (queue, completion) = Identity::default().queue(target.address, qid, cntlid).await;
    let result = completion.ok().result;
    assert_eq!(result & !0xffff, ATR);
    (queue, result as u16)
}

async fn authenticate(queue: &mut Raw, keys: &Keys) {
    respond(queue, keys).await.unwrap();
    send(queue, Message::Success2).await.ok();
}

async fn admin(target: &Target, keys: &Keys) -> (Raw, u16) {
    let (mut admin, cntlid) = challenged(target, 0, 0xffff).await;
    authenticate(&mut admin, keys).await;
    admin.execute(property_set_cc(1, 0x0046_0001), &[]).await.ok();
    (admin, cntlid)
}

#[test]
fn nothing_executes_on_a_queue_before_its_exchange_is_complete() {
    run(async {
        let (target, _) = memory_target().await;
        let (secrets, keys) = protect(&target);
        let (mut admin, cntlid) = challenged(&target, 0, 0xffff).await;
        let enable = property_set_cc(1, 0x0046_0001);
        assert_eq!(admin.execute(enable, &[]).await.code(), AUTHENTICATION_REQUIRED);
        respond(&mut admin, &keys).await.unwrap();
        assert_eq!(admin.execute(enable, &[]).await.code(), AUTHENTICATION_REQUIRED);
        assert_eq!(target.registry.associations(), []);
        send(&mut admin, Message::Success2).await.ok();
        admin.execute(enable, &[]).await.ok();

        let (mut io, _) = challenged(&target, 1, cntlid).await;
        let write = inline(write_sqe(1, 0, 1, false), 4096);
        // The second would get an R2T.
        for (entry, data) in [
            (write, &[7; 4096][..]),
            (transport(write_sqe(1, 0, 256, false), 1 << 20), &[]),
        ] {
            assert_eq!(io.execute(entry, data).await.code(), AUTHENTICATION_REQUIRED);
        }
        assert_eq!(
            io.execute(transport(auth(0x05, 1 << 20), 1 << 20), &[])
                .await
                .code(),
            0x002
        );
        authenticate(&mut io, &keys).await;
        assert_eq!(io.execute(read_sqe(2, 0, 1), &[]).await.ok().data, [0; 4096]);
        assert_eq!(secrets.denials.take(), []);
    });
}

#[test]
fn a_peer_without_the_secret_ends_no_association_and_takes_no_identifier() {
    run(async {
        let (target, drive) = memory_target().await;
        drive.set_single_path();
        let (secrets, keys) = protect(&target);
        let (_admin, cntlid) = admin(&target, &keys).await;
        let (mut other_admin, _) = challenged(&target, 0, 0xffff).await;
        let _other_io = challenged(&target, 1, cntlid).await;
        assert_eq!(respond(&mut other_admin, &new_keys()).await, Err(Failure::FAILED));
        assert_eq!(other_admin.receive().await, None);
        let (mut io, _) = challenged(&target, 1, cntlid).await;
        authenticate(&mut io, &keys).await;
        io.execute(read_sqe(2, 0, 1), &[]).await.ok();
        assert_eq!(secrets.denials.take(), [Denied::Failed(Failure::FAILED)]);
        // With the secret, a Connect replaces the association as always.
        let _next = admin(&target, &keys).await;
        assert_eq!(io.receive().await, None);

        let config = RegistryConfig {
            cntlid_max: 1,
            ..RegistryConfig::default()
        };
        let target = target_of(config, &[SUBNQN]).await;
        let (_, keys) = protect(&target);
        let (mut slow, offered) = challenged(&target, 0, 0xffff).await;
        let (_fast, cntlid) = admin(&target, &keys).await;
        assert_eq!((offered, cntlid), (1, 1));
        respond(&mut slow, &keys).await.unwrap();
        assert_eq!(
            send(&mut slow, Message::Success2).await.status,
            0x181,
            "Controller Busy"
        );
        assert_eq!(slow.receive().await, None);
        assert_eq!(target.registry.associations().len(), 1);
    });
}

#[test]
fn a_connected_queue_authenticates_again_and_survives_a_failure() {
    run(async {
        let (target, _) = memory_target().await;
        let (secrets, keys) = protect(&target);
        let (mut admin, cntlid) = admin(&target, &keys).await;
        let (mut io, _) = challenged(&target, 1, cntlid).await;
        authenticate(&mut io, &keys).await;
        for queue in [&mut admin, &mut io] {
            assert_eq!(respond(queue, &new_keys()).await, Err(Failure::FAILED));
            authenticate(queue, &keys).await;
            assert_eq!(secrets.denials.take(), [Denied::Failed(Failure::FAILED)]);
        }
        respond(&mut io, &keys).await.unwrap();
        io.execute(read_sqe(2, 0, 1), &[]).await.ok();
        send(&mut io, Message::Failure2(Failure::FAILED)).await.ok();
        io.execute(read_sqe(2, 0, 1), &[]).await.ok();
        assert_eq!(secrets.denials.take(), [Denied::Rejected(Failure::FAILED)]);
    });
}

#[test]
fn an_exchange_ends_when_it_is_out_of_sequence_abandoned_or_late() {
    run(async {
        let (target, _) = memory_target().await;
        let (secrets, keys) = protect(&target);
        let (mut silent, _) = challenged(&target, 0, 0xffff).await;

        let (mut queue, _) = challenged(&target, 0, 0xffff).await;
        send(&mut queue, Message::Success2).await.ok();
        assert_eq!(
            receive(&mut queue).await,
            Message::Failure1(Failure::INCORRECT_MESSAGE)
        );
        assert_eq!(queue.receive().await, None);
        drop(challenged(&target, 0, 0xffff).await);
        assert_eq!(silent.receive().await, None);
        until(|| secrets.denials.borrow().len() == 3).await;
        let expected = [
            Denied::Failed(Failure::INCORRECT_MESSAGE),
            Denied::Abandoned,
            Denied::Abandoned,
        ];
        assert_eq!(secrets.denials.take(), expected);

        let (mut queue, _) = challenged(&target, 0, 0xffff).await;
        respond(&mut queue, &keys).await.unwrap();
        secrets.requirement.replace(Requirement::Unavailable);
        let (_, completion) = Identity::default().queue(target.address, 0, 0xffff).await;
        assert_eq!(completion.status, 0x181, "Controller Busy, which a host retries");
        target.registry.remove_subsystem(&nqn(SUBNQN)).unwrap();
        assert_ne!(send(&mut queue, Message::Success2).await.status, 0);
        assert_eq!(target.registry.associations(), []);
    });
}

#[test]
fn a_withdrawn_secret_ends_an_association_unless_all_its_queues_have_proved_the_new_secret() {
    run(async {
        let (target, _) = memory_target().await;
        let (secrets, old) = protect(&target);
        let new = new_keys();
        let accept = |keys: &[&Keys]| {
            secrets.requirement.replace(Requirement::Chap {
                keys: keys.iter().copied().cloned().collect(),
                group_min: Group::Ffdhe2048,
            })
        };
        accept(&[&new, &old]);
        let mut associations = Vec::new();
        for is_complete in [true, false] {
            let (mut admin, cntlid) = admin(&target, &old).await;
            let (mut io, _) = challenged(&target, 1, cntlid).await;
            authenticate(&mut io, &old).await;
            authenticate(&mut admin, &new).await;
            if is_complete {
                authenticate(&mut io, &new).await;
            }
            associations.push((admin, io));
        }
        let (mut late, _) = challenged(&target, 0, 0xffff).await;
        respond(&mut late, &old).await.unwrap();
        accept(&[&new]);
        target.registry.check_proofs(&nqn(HOSTNQN));
        associations[0].1.execute(read_sqe(2, 0, 1), &[]).await.ok();
        assert_eq!(associations[1].1.receive().await, None);
        send(&mut late, Message::Success2).await;
        assert_eq!(late.receive().await, None);
        assert_eq!(target.registry.associations().len(), 1);
    });
}
