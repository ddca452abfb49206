//! A checksum of a disk's data, which takes no time for zeroes (`docs/operating/images.md`).

use weft_proto::contents::data_runs;
use weft_proto::units::BLOCK_BYTES;

/// Hashes the blocks that are not zero, and their offsets. The result does not depend on how the disk is split into parts.
#[derive(Default)]
pub(crate) struct DataChecksum {
    /// Two streams, because BLAKE3 is fastest on long aligned input.
    blocks: blake3::Hasher,
    offsets: blake3::Hasher,
}

impl DataChecksum {
    /// Adds `parts` of whole blocks, each with its offset. They must lie behind all earlier parts.
    pub(crate) fn update(&mut self, parts: &[(u64, Vec<u8>)]) {
        for (offset, data) in parts {
            for run in data_runs(data, 0) {
                for start in run.clone().step_by(BLOCK_BYTES) {
                    self.offsets.update(&(offset + start as u64).to_le_bytes());
                }
                self.blocks.update(&data[run]);
            }
        }
    }

    pub(crate) fn finish(&self) -> String {
        let digests = [&self.blocks, &self.offsets].map(|hasher| *hasher.finalize().as_bytes());
        blake3::hash(digests.as_flattened()).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each part has an offset in blocks, and the byte that fills each of its blocks.
    fn checksum(parts: &[(u64, &[u8])]) -> String {
        let mut checksum = DataChecksum::default();
        for (block, fillings) in parts {
            let data = fillings.iter().flat_map(|byte| [*byte; BLOCK_BYTES]);
            checksum.update(&[(block * BLOCK_BYTES as u64, data.collect())]);
        }
        checksum.finish()
    }

    #[test]
    fn only_the_data_and_its_place_count() {
        let whole = checksum(&[(0, &[0, 1, 2, 0, 3, 0])]);
        // From Python's package blake3, by the description in the manual.
        assert_eq!(
            whole,
            "0b9565d0ff52821c221380e779a7cf6e287d45b561e5374afd3705007af6ea1d"
        );
        assert_eq!(whole, checksum(&[(1, &[1]), (2, &[2]), (4, &[3]), (99, &[0])]));
        assert_ne!(whole, checksum(&[(0, &[0, 1, 2, 0, 4, 0])]));
        assert_ne!(whole, checksum(&[(0, &[0, 1, 2, 0, 0, 3])]));
    }
}
