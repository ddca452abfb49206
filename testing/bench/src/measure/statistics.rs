//! The median of samples, with a distribution-free confidence interval.

/// A median and its confidence interval: at least 95 %, if there are enough samples.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
pub(crate) struct Estimate {
    /// Middle value.
    pub(crate) median: f64,
    /// Lower end of the interval.
    pub(crate) low: f64,
    /// Upper end of the interval.
    pub(crate) high: f64,
}

/// Estimates the median of the distribution that `values` were drawn from. The interval ends at the innermost pair of
/// values that gives 95 % confidence (the 2nd and 8th of nine), or at the extremes if no pair does.
pub(crate) fn estimate(values: &[f64]) -> Estimate {
    assert!(!values.is_empty(), "a median needs at least one value");
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let count = sorted.len();
    let inside = values_outside(count);
    Estimate {
        median: (sorted[(count - 1) / 2] + sorted[count / 2]) / 2.0,
        low: sorted[inside],
        high: sorted[count - 1 - inside],
    }
}

/// Returns how many values at each end lie outside the interval. The true median is below the r-th smallest value with
/// the probability of fewer than r heads in `count` coin tosses.
fn values_outside(count: usize) -> usize {
    let mut probability = 0.5f64.powi(i32::try_from(count).unwrap_or(i32::MAX));
    let mut tail = 0.0;
    for heads in 0..count / 2 {
        tail += probability;
        if 2.0 * tail > 0.05 {
            return heads.saturating_sub(1);
        }
        probability *= (count - heads) as f64 / (heads + 1) as f64;
    }
    (count / 2).saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nine_repeats_give_the_second_and_the_eighth() {
        let values: Vec<f64> = [5, 1, 9, 2, 8, 3, 7, 4, 6].map(f64::from).to_vec();
        let estimate = estimate(&values);
        assert_eq!((estimate.low, estimate.median, estimate.high), (2.0, 5.0, 8.0));
    }

    #[test]
    fn few_repeats_give_their_whole_range_and_many_a_narrow_one() {
        assert_eq!(
            estimate(&[3.0]),
            Estimate {
                median: 3.0,
                low: 3.0,
                high: 3.0
            }
        );
        let three = estimate(&[1.0, 3.0, 2.0]);
        assert_eq!((three.low, three.median, three.high), (1.0, 2.0, 3.0));
        // The sign test gives ranks 8 and 18 for 25 samples.
        let many: Vec<f64> = (1..=25).map(f64::from).collect();
        let many = estimate(&many);
        assert_eq!((many.low, many.median, many.high), (8.0, 13.0, 18.0));
    }
}
