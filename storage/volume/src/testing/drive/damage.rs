//! Damage to the contents of a simulated drive.

use std::time::Duration;

use super::{Image, SimDrive};

impl SimDrive {
    /// Flips one bit of `block` on the medium.
    pub fn flip_bit(&self, block: u64, bit: usize) {
        self.state.borrow_mut().medium.flip_bit(block, bit);
    }

    /// Loses `count` blocks: they read as zeroes, as after a misplaced deallocate.
    pub fn lose(&self, start: u64, count: u64) {
        self.state.borrow_mut().medium.lose(start, count);
    }

    /// Takes an image of the drive's contents, including its cache.
    #[must_use]
    pub fn image(&self) -> Image {
        let mut medium = self.state.borrow().medium.clone();
        medium.flush_before(u64::MAX);
        Image(medium)
    }

    /// Resets the drive's contents to `image`.
    pub fn restore(&self, image: &Image) {
        self.state.borrow_mut().medium = image.0.clone();
    }

    /// Makes reads of `block` fail until the block is written.
    pub fn set_read_error(&self, block: u64) {
        self.state.borrow_mut().medium.read_errors.insert(block);
    }

    /// Makes a read take `latency` longer if it ends in a medium error, as the retries of a drive do.
    pub fn set_error_latency(&self, latency: Duration) {
        self.state.borrow_mut().error_latency = latency;
    }
}
