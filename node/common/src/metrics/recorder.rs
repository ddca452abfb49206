//! Where the metrics of a process are kept. The Prometheus exporter is told of counters and gauges when they are scraped.
//!
//! By itself it takes two locked instructions for each addition, and keeps every sample of a histogram until it is
//! scraped or tidied up (`docs/design/data-thread.md`).

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use metrics_exporter_prometheus::formatting::{sanitize_label_value, write_help_line, write_type_line};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};

use super::latency::Latency;
use super::sum::{Amount, Count};

/// See the module.
pub struct Recorder {
    exporter: PrometheusRecorder,
    /// Locked to look a series up, not to record in it.
    series: Mutex<Series>,
}

#[derive(Clone, Default)]
struct Series {
    /// Each with its counterpart in the exporter.
    counters: HashMap<Key, (ByThread<Count>, Counter)>,
    /// The same.
    gauges: HashMap<Key, (ByThread<Amount>, Gauge)>,
    /// By name.
    histograms: BTreeMap<String, Family>,
}

thread_local!(static DATA_THREAD: Cell<usize> = const { Cell::new(0) });

/// The parts of one series, by data thread, so that those write to no cache line in common. A scrape adds them up. All other
/// threads use that of the first.
pub(super) type ByThread<T> = BTreeMap<usize, Arc<T>>;

fn own_part<T: Default>(parts: &mut ByThread<T>) -> Arc<T> {
    Arc::clone(parts.entry(DATA_THREAD.get()).or_default())
}

/// Has the calling thread record in the parts of the data thread `index`, through the handles that it looks up from now on.
pub fn enter_data_thread(index: usize) {
    DATA_THREAD.set(index);
}

/// The histograms of one name.
#[derive(Clone, Default)]
struct Family {
    help: String,
    /// By their labels, as these are printed.
    series: BTreeMap<Vec<String>, ByThread<Latency>>,
}

impl Recorder {
    fn new() -> Self {
        Self {
            exporter: PrometheusBuilder::new().build_recorder(),
            series: Mutex::default(),
        }
    }

    /// The one of this process. Handles that were looked up before the first call record nothing.
    pub fn install() -> &'static Self {
        static RECORDER: LazyLock<Recorder> = LazyLock::new(Recorder::new);
        // An error says that it is installed already.
        let _ = metrics::set_global_recorder(&*RECORDER);
        &RECORDER
    }

    /// Everything, in Prometheus' text format.
    pub fn render(&self) -> String {
        // A copy, so that the data thread never waits for the text.
        let Series {
            counters,
            gauges,
            histograms,
        } = self.series().clone();
        for (count, exported) in counters.values() {
            exported.absolute(count.values().map(|part| part.get()).fold(0, u64::wrapping_add));
        }
        for (amount, exported) in gauges.values() {
            exported.set(
                amount
                    .values()
                    .map(|part| part.get())
                    .fold(0.0, |sum, part| sum + part),
            );
        }
        let mut text = self.exporter.handle().render();
        for (name, family) in histograms.iter().filter(|(_, family)| !family.series.is_empty()) {
            write_help_line(&mut text, name, None, None, &family.help);
            write_type_line(&mut text, name, None, None, "histogram");
            for (labels, latency) in &family.series {
                Latency::render(latency, &mut text, name, labels);
            }
            text.push('\n');
        }
        text
    }

    fn series(&self) -> MutexGuard<'_, Series> {
        // Nobody panics with it.
        self.series.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl metrics::Recorder for Recorder {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_counter(name, unit, help);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_gauge(name, unit, help);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, help: SharedString) {
        self.series()
            .histograms
            .entry(name.as_str().to_owned())
            .or_default()
            .help = help.into_owned();
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        let new = || (ByThread::new(), self.exporter.register_counter(key, metadata));
        let mut series = self.series();
        let (count, _) = series.counters.entry(key.clone()).or_insert_with(new);
        Counter::from_arc(own_part(count))
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        let new = || (ByThread::new(), self.exporter.register_gauge(key, metadata));
        let mut series = self.series();
        let (amount, _) = series.gauges.entry(key.clone()).or_insert_with(new);
        Gauge::from_arc(own_part(amount))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        let labels = key
            .labels()
            .map(|label| format!("{}=\"{}\"", label.key(), sanitize_label_value(label.value())))
            .collect();
        let mut series = self.series();
        let family = series.histograms.entry(key.name().to_owned()).or_default();
        Histogram::from_arc(own_part(family.series.entry(labels).or_default()))
    }
}

#[cfg(test)]
mod tests {
    use metrics::{counter, describe_histogram, gauge, histogram, with_local_recorder};

    use super::*;
    use crate::metrics::latency::BOUNDS;

    #[test]
    fn a_scrape_adds_up_the_data_threads() {
        let recorder = Recorder::new();
        std::thread::scope(|scope| {
            for index in 0..3 {
                let recorder = &recorder;
                scope.spawn(move || {
                    enter_data_thread(index);
                    with_local_recorder(recorder, || {
                        counter!("a_total").increment(2);
                        gauge!("b").set(index as f64);
                        histogram!("c_seconds").record(0.5);
                    });
                });
            }
        });
        let text = recorder.render();
        for line in [
            "a_total 6\n",
            "b 3\n",
            "c_seconds_count 3\n",
            "c_seconds_sum 1.5\n",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
    }

    #[test]
    fn a_scrape_has_the_lines_that_the_exporter_alone_would_write() {
        let record = || {
            describe_histogram!("a_seconds", "With\nlabels.");
            describe_histogram!("b_seconds", "Without.");
            describe_histogram!("c_seconds", "Never used.");
            counter!("d_total").increment(7);
            counter!("d_total").increment(2);
            let _ = counter!("e_total", "op" => "idle");
            gauge!("f").set(0.1);
            gauge!("g", "op" => "read").increment(3);
            gauge!("g", "op" => "read").decrement(4);
            // Below all bounds, on two of them, between, above all; powers of two, so that sums are exact.
            for seconds in [0.0, 0.5, 2.0, 1.0 / 1024.0, 16.0] {
                histogram!("a_seconds", "drive" => "a \"b\"", "op" => "read").record(seconds);
                histogram!("b_seconds").record_many(seconds, 3);
            }
            let _ = histogram!("a_seconds", "drive" => "idle", "op" => "read");
        };
        let ours = Recorder::new();
        let exporter = PrometheusBuilder::new()
            .set_buckets(&BOUNDS)
            .unwrap()
            .build_recorder();
        with_local_recorder(&ours, record);
        with_local_recorder(&exporter, record);
        let lines = |text: String| {
            let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
            lines.sort();
            lines
        };
        assert!(ours.render().contains("b_seconds_bucket{le=\"0.5\"} 9\n"));
        assert_eq!(lines(ours.render()), lines(exporter.handle().render()));
    }
}
