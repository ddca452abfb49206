//! How a volume compresses the blocks that hosts write.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The codec for new writes. Each stored block names its own, so the setting can change at any time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Compression {
    /// Blocks are stored as they are.
    #[default]
    Off,
    /// LZ4, which is fast.
    Lz4,
    /// Zstandard at level 1, which saves more.
    Zstd,
}

impl Compression {
    /// All values.
    pub const ALL: [Self; 3] = [Self::Off, Self::Lz4, Self::Zstd];

    /// Whether it is [`Self::Off`].
    #[must_use]
    pub fn is_off(&self) -> bool {
        *self == Self::Off
    }

    /// Returns its name in commands and in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
