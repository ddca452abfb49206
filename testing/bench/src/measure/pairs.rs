//! Measures baseline and subject interleaved, so that other load on the machine affects both alike.

use serde::Serialize;

use crate::measure::latency::Latencies;
use crate::measure::statistics::estimate;

/// Microseconds of CPU per I/O on each side.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct CpuPerIo {
    /// The load generator.
    pub(crate) host: Option<f64>,
    /// Everything except the load generator.
    pub(crate) target: Option<f64>,
}

/// The measurement of one side of a pair.
#[derive(Clone, Default)]
pub struct Window {
    /// The quantity that is compared: a rate or a latency.
    pub(crate) value: f64,
    pub(crate) latency: Latencies,
    pub(crate) cpu: CpuPerIo,
    /// The share of the time that a host spent in stalls: long gaps between two completions.
    pub(crate) stalled: f64,
}

/// The windows of all pairs. Equal indexes belong to the same pair.
pub(crate) struct Paired {
    pub(crate) baselines: Vec<Window>,
    pub(crate) subjects: Vec<Window>,
}

/// Measures `count` pairs after one warm-up pair. The order alternates, so that drift favours neither side.
pub(crate) fn measure(
    count: usize,
    mut baseline: impl FnMut() -> anyhow::Result<Window>,
    mut subject: impl FnMut() -> anyhow::Result<Window>,
) -> anyhow::Result<Paired> {
    baseline()?;
    subject()?;
    let mut paired = Paired {
        baselines: Vec::with_capacity(count),
        subjects: Vec::with_capacity(count),
    };
    for pair in 0..count {
        if pair % 2 == 0 {
            paired.baselines.push(baseline()?);
            paired.subjects.push(subject()?);
        } else {
            paired.subjects.push(subject()?);
            paired.baselines.push(baseline()?);
        }
    }
    Ok(paired)
}

/// Measures all `count` windows of the baseline and then those of the subject, each side after one window to warm up.
pub(crate) fn measure_in_turn(
    count: usize,
    baseline: impl FnMut() -> anyhow::Result<Window>,
    subject: impl FnMut() -> anyhow::Result<Window>,
) -> anyhow::Result<Paired> {
    fn turn(count: usize, mut side: impl FnMut() -> anyhow::Result<Window>) -> anyhow::Result<Vec<Window>> {
        side()?;
        (0..count).map(|_| side()).collect()
    }
    Ok(Paired {
        baselines: turn(count, baseline)?,
        subjects: turn(count, subject)?,
    })
}

impl Window {
    /// Stands in for the baseline of a row that has none.
    pub(crate) fn none() -> Self {
        Self {
            value: f64::NAN,
            ..Self::default()
        }
    }
}

impl Paired {
    pub(crate) fn subject_latency(&self) -> Latencies {
        merged(&self.subjects)
    }

    pub(crate) fn baseline_latency(&self) -> Latencies {
        merged(&self.baselines)
    }

    pub(crate) fn subject_cpu(&self) -> CpuPerIo {
        cpu(&self.subjects)
    }

    pub(crate) fn baseline_cpu(&self) -> CpuPerIo {
        cpu(&self.baselines)
    }
}

/// Returns the latencies of all `windows`.
pub(crate) fn merged(windows: &[Window]) -> Latencies {
    let mut all = Latencies::default();
    for window in windows {
        all.merge(&window.latency);
    }
    all
}

fn cpu(windows: &[Window]) -> CpuPerIo {
    let median = |side: fn(&CpuPerIo) -> Option<f64>| {
        let values: Vec<f64> = windows.iter().filter_map(|window| side(&window.cpu)).collect();
        (!values.is_empty()).then(|| estimate(&values).median)
    };
    CpuPerIo {
        host: median(|cpu| cpu.host),
        target: median(|cpu| cpu.target),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn the_order_within_pairs_alternates() {
        let order = RefCell::new(String::new());
        let side = |name| {
            order.borrow_mut().push(name);
            Ok(Window::default())
        };
        let paired = measure(3, || side('b'), || side('s')).unwrap();
        assert_eq!(*order.borrow(), "bsbssbbs");
        assert_eq!((paired.baselines.len(), paired.subjects.len()), (3, 3));

        order.borrow_mut().clear();
        let paired = measure_in_turn(2, || side('b'), || side('s')).unwrap();
        assert_eq!(*order.borrow(), "bbbsss");
        assert_eq!((paired.baselines.len(), paired.subjects.len()), (2, 2));
    }
}
