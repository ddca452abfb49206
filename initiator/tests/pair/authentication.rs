//! DH-HMAC-CHAP between the host and the target.

use std::net::SocketAddr;
use std::rc::Rc;

use weft_auth::message::Failure;
use weft_auth::{ChapSecret, Group, Hash, Keys};
use weft_block::BlockDevice as _;
use weft_initiator::{ConnectError, Controller, Keyring};
use weft_proto::nqn::Nqn;
use weft_target::authenticate::{Authenticator, Denied, Requirement};

use crate::rig::{Node, memory_node, options, range, run};

struct Fixed(Requirement);

impl Authenticator for Fixed {
    fn requirement(&self, _: &Nqn, _: &Nqn) -> Requirement {
        self.0.clone()
    }

    fn denied(&self, _: &Nqn, _: &Nqn, _: SocketAddr, _: Denied) {}
}

fn require(node: &Node, keys: &Keys, group_min: Group) {
    let keys = vec![keys.clone()];
    node.registry
        .set_authenticator(Rc::new(Fixed(Requirement::Chap { keys, group_min })));
}

fn mutual(hash: Hash) -> Keys {
    Keys {
        host: ChapSecret::generate(hash),
        controller: Some(ChapSecret::generate(hash)),
    }
}

fn one_way(keys: &Keys) -> Keys {
    Keys {
        controller: None,
        ..keys.clone()
    }
}

async fn read_with(node: &Node, keyring: Keyring) -> Result<(), ConnectError> {
    let mut options = options(node.address);
    options.keyring = Some(keyring);
    let namespace = Controller::connect(options).await?.namespace(1).await.unwrap();
    namespace.read(range(0, 1)).await.unwrap();
    Ok(())
}

#[test]
fn every_group_and_hash_connects_one_way_and_mutually() {
    run(async {
        let node = memory_node().await;
        for (group, hash) in Group::ALL.into_iter().zip(Hash::ALL.into_iter().cycle()) {
            let keys = mutual(hash);
            require(&node, &keys, group);
            for keys in [one_way(&keys), keys] {
                assert_eq!(
                    read_with(&node, Keyring::fixed(vec![keys])).await,
                    Ok(()),
                    "{group}"
                );
            }
        }
    });
}

#[test]
fn each_wrong_secret_has_its_error_and_a_former_one_is_tried_next() {
    run(async {
        let node = memory_node().await;
        let read = async |sets: &[&Keys]| {
            read_with(&node, Keyring::fixed(sets.iter().copied().cloned().collect())).await
        };
        let (right, wrong) = (mutual(Hash::Sha256), mutual(Hash::Sha256));
        assert_eq!(read(&[&one_way(&right)]).await, Ok(()));
        assert_eq!(read(&[&right]).await, Err(ConnectError::NotMutual));
        require(&node, &right, Group::Null);
        let mixed = Keys {
            host: right.host.clone(),
            ..wrong.clone()
        };
        assert_eq!(read(&[]).await, Err(ConnectError::AuthenticationRequired));
        assert_eq!(
            read(&[&wrong]).await,
            Err(ConnectError::HostRejected(Failure::FAILED))
        );
        assert_eq!(
            read(&[&mixed]).await,
            Err(ConnectError::ControllerRejected(Failure::FAILED))
        );
        assert_eq!(read(&[&wrong, &right]).await, Ok(()));
        assert_eq!(
            read_with(&node, Keyring::new(|| None)).await,
            Err(ConnectError::SecretsUnavailable)
        );
    });
}
