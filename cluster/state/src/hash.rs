//! Hashes whose results are stored or compared between releases, and so never change.

/// Returns a well mixed number: the finaliser of splitmix64. `apply` uses it, so it must never change.
#[must_use]
pub fn mix(seed: u64, key: u64) -> u64 {
    let mut value =
        seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ key.wrapping_add(1).wrapping_mul(0xd6e8_feb8_6659_fd93);
    value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}

/// FNV-1a with 64 bits. The hashes are stored, so the function must never change.
pub(crate) fn fnv1a(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
}
