//! Encrypts a secret for one recipient, so that the secret can pass through places that others read.
//!
//! X25519, HKDF-SHA-256 and AES-256-GCM. A sealed secret is the sender's one-time public key and the ciphertext, in base64.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::certificate::sha256;

const KEY_BYTES: usize = 32;

/// The key with which a recipient opens secrets.
pub struct SealingKey(PrivateKey);

impl SealingKey {
    /// Derives a key from `seed`, which must be secret and random.
    #[must_use]
    pub fn derive(seed: &[u8]) -> Self {
        let private = sha256(&[b"weft sealing key", seed].concat());
        Self(PrivateKey::from_private_key(&X25519, &private).expect("any 32 bytes are an X25519 key"))
    }

    fn public_bytes(&self) -> Vec<u8> {
        self.0
            .compute_public_key()
            .expect("a valid key")
            .as_ref()
            .to_vec()
    }

    /// Returns the text that [`seal`] takes as the recipient.
    #[must_use]
    pub fn public(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.public_bytes())
    }

    /// Returns the cipher that this key shares with `other`. `context` has the public keys of sender and recipient.
    fn cipher(&self, other: &[u8], context: &[&[u8]]) -> Option<LessSafeKey> {
        let derive = |shared: &[u8]| {
            let extracted = Salt::new(HKDF_SHA256, b"weft sealed secret").extract(shared);
            Ok(UnboundKey::from(
                extracted.expand(context, &AES_256_GCM).map_err(drop)?,
            ))
        };
        agree(&self.0, UnparsedPublicKey::new(&X25519, other), (), derive)
            .ok()
            .map(LessSafeKey::new)
    }

    /// Returns the secret, or `None` if `sealed` is damaged or for another key.
    #[must_use]
    pub fn open(&self, sealed: &str) -> Option<String> {
        let mut bytes = URL_SAFE_NO_PAD.decode(sealed).ok()?;
        let (sender, ciphertext) = bytes.split_at_mut_checked(KEY_BYTES)?;
        let cipher = self.cipher(sender, &[sender, &self.public_bytes()])?;
        let opened = cipher.open_in_place(nonce(), Aad::empty(), ciphertext).ok()?;
        String::from_utf8(opened.to_vec()).ok()
    }
}

/// Each cipher is used for one secret.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// Encrypts `secret`, which must be random, for the holder of the key `recipient`. Equal arguments give equal results.
/// Returns `None` if `recipient` is no key.
#[must_use]
pub fn seal(secret: &str, recipient: &str) -> Option<String> {
    let recipient = URL_SAFE_NO_PAD.decode(recipient).ok()?;
    let sender = SealingKey::derive(&[&recipient, secret.as_bytes()].concat());
    let cipher = sender.cipher(&recipient, &[&sender.public_bytes(), &recipient])?;
    let mut ciphertext = secret.as_bytes().to_vec();
    cipher
        .seal_in_place_append_tag(nonce(), Aad::empty(), &mut ciphertext)
        .ok()?;
    Some(URL_SAFE_NO_PAD.encode([sender.public_bytes(), ciphertext].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_recipient_opens_a_secret_and_only_an_unchanged_one() {
        let (key, secret) = (SealingKey::derive(b"node 1"), "DHHC-1:00:random:");
        let sealed = seal(secret, &key.public()).unwrap();
        assert_eq!(key.open(&sealed).as_deref(), Some(secret));
        assert_eq!(seal(secret, &key.public()), Some(sealed.clone()));
        assert_eq!(SealingKey::derive(b"node 2").open(&sealed), None);
        let bytes = URL_SAFE_NO_PAD.decode(&sealed).unwrap();
        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert_eq!(key.open(&URL_SAFE_NO_PAD.encode(changed)), None);
            assert_eq!(key.open(&URL_SAFE_NO_PAD.encode(&bytes[..index])), None);
        }
        // All zeroes would make the shared secret known to everybody.
        for recipient in ["", "!", &"A".repeat(43)] {
            assert_eq!(seal(secret, recipient), None);
        }
    }
}
