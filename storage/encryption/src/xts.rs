//! AES-256-XTS from aws-lc, for which `aws-lc-rs` has no safe interface.

#![allow(unsafe_code, reason = "calls into aws-lc")]

use std::ptr::{NonNull, null, null_mut};

use aws_lc_sys::{
    EVP_CIPHER_CTX, EVP_CIPHER_CTX_free, EVP_CIPHER_CTX_new, EVP_Cipher, EVP_CipherInit_ex, EVP_aes_256_xts,
};

/// Whether a key encrypts or decrypts. The values are those of `EVP_CipherInit_ex`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Decrypt = 0,
    Encrypt = 1,
}

/// One key, expanded for one direction.
pub(crate) struct Xts(NonNull<EVP_CIPHER_CTX>);

// SAFETY: it alone has the context, which is bound to no thread.
unsafe impl Send for Xts {}

impl Xts {
    /// # Panics
    /// If the two halves of `key` are equal, or memory is exhausted.
    pub(crate) fn new(key: &[u8; 64], direction: Direction) -> Self {
        aws_lc_rs::init();
        // SAFETY: it takes no arguments.
        let this = Self(NonNull::new(unsafe { EVP_CIPHER_CTX_new() }).expect("memory for a cipher"));
        // SAFETY: the context is live, and the cipher reads the 64 bytes of its key.
        let done = unsafe {
            EVP_CipherInit_ex(
                this.0.as_ptr(),
                EVP_aes_256_xts(),
                null_mut(),
                key.as_ptr(),
                null(),
                direction as i32,
            )
        };
        assert_eq!(done, 1, "the halves of an XTS key differ");
        this
    }

    /// Encrypts or decrypts one data unit.
    ///
    /// # Panics
    /// If the lengths differ, or are not from 16 bytes to 16 MiB.
    pub(crate) fn apply(&mut self, tweak: &[u8; 16], input: &[u8], output: &mut [u8]) {
        assert_eq!(input.len(), output.len());
        let context = self.0.as_ptr();
        // SAFETY: the context is live and has its key, and the tweak has the cipher's 16 bytes. -1 keeps the direction.
        let is_set = unsafe { EVP_CipherInit_ex(context, null(), null_mut(), null(), tweak.as_ptr(), -1) };
        // SAFETY: both buffers have that length, and XTS writes exactly as much as it reads.
        let is_done = unsafe { EVP_Cipher(context, output.as_mut_ptr(), input.as_ptr(), input.len()) };
        assert!(is_set == 1 && is_done == 1, "a data unit has a valid length");
    }
}

impl Drop for Xts {
    fn drop(&mut self) {
        // SAFETY: nothing else has the context. aws-lc erases the key.
        unsafe { EVP_CIPHER_CTX_free(self.0.as_ptr()) }
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::test::from_hex;

    use super::*;

    /// IEEE Std 1619-2007, annex B, vector 10: the first and the last bytes of the ciphertext.
    #[test]
    fn the_published_vector_holds_in_both_directions() {
        let key = "2718281828459045235360287471352662497757247093699959574966967627\
                   3141592653589793238462643383279502884197169399375105820974944592";
        let key: [u8; 64] = from_hex(key).unwrap().try_into().unwrap();
        let (tweak, plain) = (
            0xff_u128.to_le_bytes(),
            (0..=255).cycle().take(512).collect::<Vec<u8>>(),
        );
        let (mut encrypting, mut stored, mut again) =
            (Xts::new(&key, Direction::Encrypt), [0; 512], [0; 512]);
        // The tweak of an earlier unit leaves no trace.
        encrypting.apply(&[7; 16], &plain, &mut stored);
        encrypting.apply(&tweak, &plain, &mut stored);
        assert_eq!(
            stored[..32],
            from_hex("1c3b3a102f770386e4836c99e370cf9bea00803f5e482357a4ae12d414a3e63b").unwrap()
        );
        assert_eq!(
            stored[496..],
            from_hex("c4f36ffda9fcea70b9c6e693e148c151").unwrap()
        );
        Xts::new(&key, Direction::Decrypt).apply(&tweak, &stored, &mut again);
        assert_eq!(again[..], plain);
    }
}
