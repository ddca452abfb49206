//! Reconstruction: any shards of a stripe from any w of the others.
//!
//! What each source is multiplied with follows from which shards there are, without a system of equations. Everything
//! has a fixed size; nothing is allocated.

use crate::SHARDS_MAX;
use crate::coefficients::{DATA_SHARDS_MAX, PARITY_SHARDS_MAX, Row};
use crate::field::Quotient;
use crate::kernel::Kernel;

/// Why shards cannot be reconstructed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReconstructError {
    /// The stripe's w is not 1 … 16.
    #[error("a stripe of {w} data shards, supported are 1 to {DATA_SHARDS_MAX}")]
    UnsupportedWidth {
        /// As given.
        w: u8,
    },
    /// A shard number is past the stripe's last one.
    #[error("shard {shard} of a stripe of {shards}")]
    NoSuchShard {
        /// As given.
        shard: u8,
        /// w + m.
        shards: u8,
    },
    /// More than m shards are missing.
    #[error("{present} shards present, {needed} needed")]
    TooFewShards {
        /// Different ones among those given.
        present: u8,
        /// w.
        needed: u8,
    },
}

/// How to compute some shards from others, for any number of blocks. Made by
/// [`Codec::reconstruction`](crate::Codec::reconstruction).
#[derive(Clone, Debug)]
pub struct Reconstruction {
    kernel: Kernel,
    /// Shard numbers to read, the first `w` of them, ascending.
    sources: [u8; DATA_SHARDS_MAX],
    w: usize,
    /// By wanted shard, then by source: the first `wanted` of them.
    rows: [Row; SHARDS_MAX],
    wanted: usize,
}

impl Reconstruction {
    /// Of a stripe of `w` data and `m` parity shards, computed with `kernel`.
    pub(crate) fn new(
        kernel: Kernel,
        m: u8,
        w: u8,
        present: impl Iterator<Item = u8> + Clone,
        want: &[u8],
    ) -> Result<Self, ReconstructError> {
        if !(1..=DATA_SHARDS_MAX).contains(&usize::from(w)) {
            return Err(ReconstructError::UnsupportedWidth { w });
        }
        let shards = w + m;
        let mut named = present.clone().chain(want.iter().copied());
        if let Some(shard) = named.find(|&shard| shard >= shards) {
            return Err(ReconstructError::NoSuchShard { shard, shards });
        }
        let present = present.fold(0u32, |set, shard| set | 1 << shard);
        let count = present.count_ones() as u8;
        if count < w {
            return Err(ReconstructError::TooFewShards {
                present: count,
                needed: w,
            });
        }

        // Ascending, so that data comes first: what is at hand already costs no arithmetic, and parity 0
        // before the others is a plain exclusive or.
        let w = usize::from(w);
        let mut sources = [0; DATA_SHARDS_MAX];
        let numbers = (0..shards).filter(|&shard| present >> shard & 1 == 1);
        for (source, number) in sources[..w].iter_mut().zip(numbers) {
            *source = number;
        }

        let interpolation = Interpolation::new(w, &sources[..w]);
        let mut rows = [[0; DATA_SHARDS_MAX]; SHARDS_MAX];
        assert!(want.len() <= SHARDS_MAX, "a shard is wanted more than once");
        for (row, &shard) in rows.iter_mut().zip(want) {
            *row = interpolation.row(shard);
        }
        Ok(Self {
            kernel,
            sources,
            w,
            rows,
            wanted: want.len(),
        })
    }

    /// The w shards to read, ascending.
    #[must_use]
    pub fn sources(&self) -> &[u8] {
        &self.sources[..self.w]
    }

    /// By wanted shard, what each source is multiplied with.
    pub(crate) fn rows(&self) -> &[Row] {
        &self.rows[..self.wanted]
    }

    /// Computes the wanted shards, in the order they were asked for, from the bytes of [`Self::sources`], in
    /// their order. Like encoding, block by block or at once.
    ///
    /// # Panics
    /// Unless there is one slice per source and one per wanted shard, all of the same length.
    pub fn run(&self, sources: &[&[u8]], outputs: &mut [&mut [u8]]) {
        assert_eq!(sources.len(), self.w, "one slice per source");
        self.kernel.combine(self.rows(), sources, outputs);
    }
}

/// What the sources of a stripe are multiplied with to give its other shards.
///
/// Each shard stands at a point: a parity at its x, a data shard at its y, as in [`crate::coefficients`]. Apart from a
/// factor of each shard's own, the parities are the values that F(z) = Σ data / (z + y) has at their points. Any w
/// shards determine F, as any w values do a polynomial, and so the others, each by one formula
/// (`docs/design/erasure-coefficients.md`, "Reconstruction").
struct Interpolation {
    w: usize,
    /// Of the sources, in their order: the first w.
    points: [u8; DATA_SHARDS_MAX],
    weights: [Quotient; DATA_SHARDS_MAX],
    /// Points of the data shards that are no sources: the first e.
    missing: [u8; PARITY_SHARDS_MAX],
    e: usize,
}

impl Interpolation {
    /// From w `sources`, ascending.
    fn new(w: usize, sources: &[u8]) -> Self {
        let mut interpolation = Self {
            w,
            points: [0; DATA_SHARDS_MAX],
            weights: [Quotient::ONE; DATA_SHARDS_MAX],
            missing: [0; PARITY_SHARDS_MAX],
            e: 0,
        };
        for (point, &shard) in interpolation.points.iter_mut().zip(sources) {
            *point = point_of(w, shard);
        }
        for shard in 0..w as u8 {
            // As many of the data shards before this one are sources as are not missing.
            let e = interpolation.e;
            if sources[usize::from(shard) - e] != shard {
                interpolation.missing[e] = point_of(w, shard);
                interpolation.e += 1;
            }
        }
        let e = interpolation.e;
        let (missing, parities) = (&interpolation.missing[..e], &interpolation.points[w - e..w]);
        for (weight, &point) in interpolation.weights.iter_mut().zip(&interpolation.points[..w]) {
            *weight = own_factor(point)
                .times_distances(point, missing)
                .over_distances(point, parities);
        }
        interpolation
    }

    /// What each source is multiplied with to give `shard`.
    fn row(&self, shard: u8) -> Row {
        let mut row = [0; DATA_SHARDS_MAX];
        let point = point_of(self.w, shard);
        if let Some(source) = self.points[..self.w].iter().position(|&source| source == point) {
            row[source] = 1;
            return row;
        }
        // As many parities stand in for missing data, after the data at hand.
        let parities = &self.points[self.w - self.e..self.w];
        let factor = Quotient::ONE
            .over(own_factor(point))
            .times_distances(point, parities)
            .over_distances(point, &self.missing[..self.e]);
        let sources = self.points[..self.w].iter().zip(&self.weights);
        for (value, (&source, &weight)) in row.iter_mut().zip(sources) {
            *value = factor.times(weight).over_distances(point, &[source]).value();
        }
        row
    }
}

/// Where a shard stands, of a stripe of `w` data shards.
fn point_of(w: usize, shard: u8) -> u8 {
    if usize::from(shard) < w {
        PARITY_SHARDS_MAX as u8 + shard
    } else {
        shard - w as u8
    }
}

/// What a shard is scaled with beside the others, so that the first row and the first column of coefficients are ones.
fn own_factor(point: u8) -> Quotient {
    const FIRST: u8 = PARITY_SHARDS_MAX as u8;
    match point {
        ..FIRST => Quotient::of(FIRST).over(Quotient::of(point ^ FIRST)),
        FIRST.. => Quotient::of(point),
    }
}
