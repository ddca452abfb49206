//! What a caller without an identity, or a file, can choose: certificates, credentials, join tokens and the
//! tokens of the management API.

use std::sync::LazyLock;

use weft_proto::id::{ClusterId, NodeId};
use weft_security::testing::TestCluster;
use weft_security::{Access, Claims, Credential, Identity, JoinToken, Key};
use weft_state::security::Role;

// The API's own source file. Its crate needs the metadata service, which the fuzzer's builds leave out.
#[path = "../../../management/api/src/authorization.rs"]
mod authorization;

/// A node, and the credential of an operator of its cluster.
static CLUSTER: LazyLock<(Identity, Credential)> = LazyLock::new(|| {
    let mut cluster = TestCluster::new(ClusterId([1; 16])).rotated();
    (
        cluster.node(NodeId(1)),
        cluster.credential("a", Role::Administrator, 1 << 28),
    )
});

/// Reads the input as each of them. Only a certificate that the authority has signed may be accepted.
pub fn run(data: &[u8]) {
    let (node, operator) = &*CLUSTER;
    let mut chain = operator.chain().to_vec();
    chain[0] = data.to_vec().into();
    if let Ok(Access::Peer(peer)) = node.access(&chain) {
        let own = node.credentials().remove(0);
        assert!([operator.claims(), own.claims()].contains(&peer.claims()));
    }
    if let Some(claims) = Claims::parse(data) {
        assert!(!claims.subject.to_string().contains(char::is_control));
    }
    if let Ok(credential) = Credential::from_pem(data) {
        let again = Credential::from_pem(credential.to_pem().as_bytes());
        assert_eq!(again.expect("its own file").claims(), credential.claims());
    }
    if let Ok(token) = String::from_utf8_lossy(data).parse::<JoinToken>() {
        assert_eq!(token.reveal().parse(), Ok(token));
    }
    let presented = authorization::parse_authorization(&String::from_utf8_lossy(data));
    if let Some(key) = presented.and_then(|(_, secret)| Key::from_token(&secret).ok()) {
        assert_eq!(
            Key::from_token(&key.to_token()).map(|again| again.public()),
            Ok(key.public())
        );
    }
}

/// One valid input of each kind.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let operator = &CLUSTER.1;
    vec![
        operator.chain()[0].to_vec(),
        operator.to_pem().into(),
        format!("Bearer {}", operator.key().to_token()).into(),
        b"Basic YTpi".into(),
        JoinToken::generate(operator.authority()).reveal().into(),
    ]
}
