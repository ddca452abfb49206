//! A model of greedy garbage collection: the write amplification of uniform random overwrites in a log of equal bands,
//! where the band with the fewest live blocks is always compacted next.
//!
//! The model is a simulation, because the known formula assumes very many bands. For such logs the tests show that both
//! agree: if a share `u` of the log is live, a band is compacted when a share `x` of it is live, where (x − 1) ⁄ ln x =
//! u, and each block is written 1 ⁄ (1 − x) times.
//!
//! The model ignores headers, parity, the map, checkpoints and age. It knows exactly which band has the fewest live
//! blocks, which an engine can only estimate.

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

/// Returns the write amplification, including the host's own write, when `live` blocks are overwritten at random in a
/// log of `bands` bands of `blocks` blocks each. Compaction runs when only one band is free, and writes relocated
/// blocks to a band of their own.
///
/// # Panics
/// If `live` blocks leave fewer than four bands free, which is too little for compaction.
pub(crate) fn greedy(bands: usize, blocks: usize, live: usize) -> f64 {
    assert!(
        live + 4 * blocks <= bands * blocks,
        "{live} live blocks in {bands} bands of {blocks} leave no room for compaction"
    );
    let mut log = Log::new(bands, blocks, live);
    for lba in 0..live {
        log.write(lba);
    }
    let mut random = SmallRng::seed_from_u64(3);
    let all = bands * blocks;
    for _ in 0..2 * all {
        log.write(random.random_range(0..live));
    }
    log.appended = 0;
    for _ in 0..all {
        log.write(random.random_range(0..live));
    }
    log.appended as f64 / all as f64
}

/// The location of a block that was never written.
const UNWRITTEN: usize = usize::MAX;

struct Log {
    blocks: usize,
    /// Location of each block of the volume, as an offset into the whole log.
    locations: Vec<usize>,
    /// LBA stored at each location.
    contents: Vec<usize>,
    live: Vec<usize>,
    used: Vec<usize>,
    sealed: Vec<usize>,
    free: Vec<usize>,
    /// The open bands for host writes and for relocated blocks.
    open: [Option<usize>; 2],
    appended: u64,
}

impl Log {
    fn new(bands: usize, blocks: usize, volume: usize) -> Self {
        Self {
            blocks,
            locations: vec![UNWRITTEN; volume],
            contents: vec![0; bands * blocks],
            live: vec![0; bands],
            used: vec![0; bands],
            sealed: Vec::new(),
            free: (0..bands).collect(),
            open: [None; 2],
            appended: 0,
        }
    }

    fn write(&mut self, lba: usize) {
        while self.free.len() <= 1 {
            self.compact_one();
        }
        self.append(lba, 0);
    }

    fn append(&mut self, lba: usize, stream: usize) {
        let band = match self.open[stream] {
            Some(band) if self.used[band] < self.blocks => band,
            full => {
                self.sealed.extend(full);
                let band = self.free.pop().expect("a band is kept free");
                (self.used[band], self.live[band]) = (0, 0);
                self.open[stream] = Some(band);
                band
            }
        };
        let location = band * self.blocks + self.used[band];
        self.contents[location] = lba;
        if self.locations[lba] != UNWRITTEN {
            self.live[self.locations[lba] / self.blocks] -= 1;
        }
        self.locations[lba] = location;
        self.used[band] += 1;
        self.live[band] += 1;
        self.appended += 1;
    }

    fn compact_one(&mut self) {
        let victim = (0..self.sealed.len())
            .min_by_key(|index| self.live[self.sealed[*index]])
            .expect("bands that are not free are sealed");
        let band = self.sealed.swap_remove(victim);
        for location in band * self.blocks..(band + 1) * self.blocks {
            let lba = self.contents[location];
            if self.locations[lba] == location {
                self.append(lba, 1);
            }
        }
        self.free.push(band);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the write amplification of a log with infinitely many bands.
    fn fixed_point(share_live: f64) -> f64 {
        let (mut low, mut high) = (1e-9, 1.0 - 1e-9);
        for _ in 0..60 {
            let x: f64 = (low + high) / 2.0;
            if (x - 1.0) / x.ln() < share_live {
                low = x;
            } else {
                high = x;
            }
        }
        1.0 / (1.0 - low)
    }

    #[test]
    fn the_fixed_point_is_as_in_the_literature() {
        for (share, cost) in [(0.7, 1.88), (0.8, 2.69), (0.85, 3.52)] {
            assert!((fixed_point(share) - cost).abs() < 0.01, "{share}");
        }
    }

    #[test]
    fn many_bands_agree_with_the_fixed_point() {
        for share in [0.6, 0.7, 0.8] {
            let (bands, blocks) = (512, 64);
            // The two open bands and the free band add no usable space.
            let live = ((bands - 3) * blocks) as f64 * share;
            let (simulated, known) = (greedy(bands, blocks, live as usize), fixed_point(share));
            assert!(
                (simulated / known - 1.0).abs() < 0.04,
                "{share}: {simulated} simulated, {known} known"
            );
        }
    }

    #[test]
    fn few_bands_cost_more_than_many() {
        assert!(greedy(64, 64, 64 * 45) > greedy(512, 64, 512 * 45));
    }
}
