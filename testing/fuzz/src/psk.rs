//! What a host sends before it has proved a key: a TLS ClientHello, and the PSK identities in it.

use weft_auth::TlsPsk;
use weft_auth::psk::{ClientHello, Derivation, HELLO_BYTES_MAX, HelloError, PskIdentity};

/// No seed is made with this key.
const KEY: &str = "NVMeTLSkey-1:01:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:";

/// Gives the bytes to both parsers. An identity must have one spelling, and no hello may prove an unknown key.
pub fn run(data: &[u8]) {
    let key: TlsPsk = KEY.parse().expect("a valid key");
    if let Ok(identity) = PskIdentity::parse(data) {
        assert_eq!(identity.to_text().as_bytes(), data);
        for derivation in [Derivation::Standard, Derivation::Legacy] {
            let psk = identity.tls_psk(&key, derivation);
            assert!(psk.is_none_or(|psk| psk.len() == identity.hash.bytes()));
        }
    }
    match ClientHello::parse(data) {
        Ok(hello) => {
            for offer in &hello.offers {
                assert!(hello.tls_psk(offer, &key).is_none());
            }
        }
        Err(HelloError::Incomplete) => assert!(data.len() < HELLO_BYTES_MAX),
        Err(HelloError::Malformed) => {}
    }
}

/// A ClientHello from OpenSSL, and an identity of each version.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    vec![
        include_bytes!("../../../cluster/auth/src/psk/openssl-client-hello.bin").to_vec(),
        b"NVMe0R01 nqn.host nqn.subsystem".to_vec(),
        b"NVMe1R02 nqn.host nqn.subsystem iSbjiStwJ/1TrTvDlt2fjFmzvsytOJelidNnA+X5lEU=".to_vec(),
    ]
}
