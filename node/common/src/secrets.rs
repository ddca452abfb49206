//! Converts stored secrets into the keys that NVMe authentication takes.

use weft_auth::Keys;
use weft_state::secrets::{Kind, SecretSet};

/// Returns the DH-HMAC-CHAP secrets of `set`, unless it has no host secret or a malformed one.
pub fn chap_keys(set: &SecretSet) -> Option<Keys> {
    let parse = |kind| {
        set.get(&kind)
            .map(|secret| secret.expose().parse())
            .transpose()
            .ok()
    };
    Some(Keys {
        host: parse(Kind::Host)??,
        controller: parse(Kind::Controller)?,
    })
}
