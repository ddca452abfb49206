//! The process's metrics recorder.

mod latency;
mod recorder;
mod sum;

use weft_proto::metric::{Kind, Metric};

pub use recorder::{Recorder, enter_data_thread};

weft_proto::metrics! {
    pub(crate) TASK_FAILURES = "weft_task_failures", Gauge, "", [],
        "Failures of vital tasks in a row in this agent or adapter, each of which restarts it. It returns to 0 \
         after an hour of uptime.";
    pub(crate) CONNECTIONS_CLOSED = "weft_agent_connections_closed_total", Counter, "connections",
        ["listener", "reason"],
        "Connections to the control, metrics or management (api) port that this agent closed, by reason: idle (no request for too \
         long), evicted (to make room for a new one), refused (at the limit, with all others in use).";
}

/// Gives a metric its description. Counters begin at 0 and not with their first event, which an alert on an increase would
/// miss otherwise; those with labels do as soon as the labels' values are known.
pub fn describe(metric: &Metric) {
    match metric.kind {
        Kind::Counter => {
            metrics::describe_counter!(metric.name, metric.help);
            if metric.labels.is_empty() {
                metrics::counter!(metric.name).increment(0);
            }
        }
        Kind::Gauge => metrics::describe_gauge!(metric.name, metric.help),
        Kind::Histogram => metrics::describe_histogram!(metric.name, metric.help),
    }
}
