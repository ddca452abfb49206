//! Applies a volume's filters in order, and keeps zeroes as zeroes.
//!
//! Unwritten blocks read as zeroes, so the stored form of zeroes, and of nothing else, must be zeroes. Any permutation
//! gets that property by cycle walking: zeroes are left alone, and the one block that would become zeroes is encoded
//! a second time.

use crate::{Access, BLOCK_BYTES, Block, Filter, Verdict};

/// The filters of one volume, from the host's side down.
#[derive(Default)]
pub struct Stack {
    filters: Vec<Box<dyn Filter>>,
    /// The indices of those that transform.
    transforming: Vec<usize>,
}

impl Stack {
    /// Stacks the filters.
    #[must_use]
    pub fn new(filters: Vec<Box<dyn Filter>>) -> Self {
        let transforming = (0..filters.len())
            .filter(|index| filters[*index].transforms())
            .collect();
        Self {
            filters,
            transforming,
        }
    }

    /// Returns the filters.
    #[must_use]
    pub fn filters(&self) -> &[Box<dyn Filter>] {
        &self.filters
    }

    /// Asks the filters in order, until one refuses.
    #[must_use]
    pub fn admits(&self, access: &Access) -> bool {
        access.blocks == 0
            || self
                .filters
                .iter()
                .all(|filter| filter.admit(access) == Verdict::Allow)
    }

    /// Whether any filter transforms blocks.
    #[must_use]
    pub fn transforms(&self) -> bool {
        !self.transforming.is_empty()
    }

    /// Turns whole blocks, from `first_block` on, into their stored form.
    pub fn encode(&self, first_block: u64, data: &mut [u8]) {
        for (number, block) in (first_block..).zip(blocks(data)) {
            for index in &self.transforming {
                walk(block, |block| self.filters[*index].encode(number, block));
            }
        }
    }

    /// Undoes [`Self::encode`].
    pub fn decode(&self, first_block: u64, data: &mut [u8]) {
        for (number, block) in (first_block..).zip(blocks(data)) {
            for index in self.transforming.iter().rev() {
                walk(block, |block| self.filters[*index].decode(number, block));
            }
        }
    }
}

fn blocks(data: &mut [u8]) -> &mut [Block] {
    let (blocks, rest) = data.as_chunks_mut();
    assert!(rest.is_empty(), "filters take whole blocks");
    blocks
}

fn walk(block: &mut Block, step: impl Fn(&mut Block)) {
    const ZEROES: Block = [0; BLOCK_BYTES];
    if *block != ZEROES {
        step(block);
        if *block == ZEROES {
            step(block);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds its number and that of the block to each byte.
    struct Add(u8);

    impl Filter for Add {
        fn transforms(&self) -> bool {
            true
        }

        fn encode(&self, number: u64, block: &mut Block) {
            block
                .iter_mut()
                .for_each(|byte| *byte = byte.wrapping_add(self.0).wrapping_add(number as u8));
        }

        fn decode(&self, number: u64, block: &mut Block) {
            block
                .iter_mut()
                .for_each(|byte| *byte = byte.wrapping_sub(self.0).wrapping_sub(number as u8));
        }
    }

    #[test]
    fn zeroes_and_nothing_else_are_stored_as_zeroes() {
        let stack = Stack::new(vec![Box::new(Add(3)), Box::new(Add(200))]);
        for byte in 0..=255 {
            let mut data = vec![byte; 2 * BLOCK_BYTES];
            stack.encode(7, &mut data);
            for block in data.chunks(BLOCK_BYTES) {
                assert_eq!(block[0] == 0, byte == 0, "{byte}");
            }
            stack.decode(7, &mut data);
            assert!(data.iter().all(|found| *found == byte), "{byte}");
        }
    }
}
