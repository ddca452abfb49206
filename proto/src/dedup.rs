//! The address space of a pool's store of shared blocks (`docs/design/dedup.md`).

use crate::units::BLOCK_BYTES;

/// The blocks of a store that can hold shared data. The lists of its passes lie behind them.
pub const STORE_DATA_BLOCKS: u64 = 1 << 37;

/// The size of a store. Like any volume it takes space only for what is written.
pub const STORE_BYTES: u64 = 2 * STORE_DATA_BLOCKS * BLOCK_BYTES as u64;

/// Most blocks of one request for fingerprints.
pub const FINGERPRINTS_MAX: usize = 1024;

/// Most blocks of one request for contents.
pub const CONTENTS_MAX: usize = 256;
