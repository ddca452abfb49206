//! All metrics of an agent: the tables of the crates in one list, and the endpoint that serves them.

mod access;
mod health;
mod latency;
mod recorder;
mod sum;

use std::net::{SocketAddr, TcpListener};
use std::sync::OnceLock;

use anyhow::Context as _;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use weft_proto::metric::{Kind, Metric};
use weft_security::Identity;

use crate::config::MetricsSecurity;
use crate::listener::{BoundedListener, Limits};

pub(crate) use health::Snapshot;
pub(crate) use recorder::Recorder;
pub(crate) use recorder::enter_data_thread;

weft_proto::metrics! {
    BUILD_INFO = "weft_agent_build_info", Gauge, "", ["version"],
        "Always 1. The label is the agent's version and commit.";
    pub(crate) CLUSTER_LEVEL = "weft_agent_cluster_level", Gauge, "", [],
        "Cluster level, which decides the features and formats in use. `weft upgrade finish` raises it.";
    MAX_LEVEL = "weft_agent_max_level", Gauge, "", [],
        "Highest cluster level that this agent's release supports.";
    pub(crate) CONNECTIONS_CLOSED = "weft_agent_connections_closed_total", Counter, "connections",
        ["listener", "reason"],
        "Connections to the control, metrics or management (api) port that this agent closed, by reason: idle (no request for too \
         long), evicted (to make room for a new one), refused (at the limit, with all others in use).";
    pub(crate) HOST_ERRORS = "weft_agent_host_errors_total", Counter, "commands", [],
        "Host commands to volumes that failed with an error that a retry on another path cannot avoid. \
         Reservation conflicts are not counted.";
    pub(crate) OPENING_VOLUMES = "weft_agent_opening_volumes", Gauge, "", [],
        "Volumes that this agent owns but does not serve yet, because it is fencing the previous owner, \
         recovering, or waiting for drives.";
    pub(crate) SILENCED_VOLUMES = "weft_agent_silenced_volumes", Gauge, "", [],
        "Volumes owned by this agent that have lost their lease because too few of their drives respond. \
         Their hosts are redirected to other paths.";
}

/// Returns the inputs of the health metrics, or `None` while the agent has no map.
type SnapshotSource = Box<dyn Fn() -> Option<Snapshot> + Send + Sync>;

/// One for the process, like the recorder.
static SNAPSHOT_SOURCE: OnceLock<SnapshotSource> = OnceLock::new();

/// Makes each scrape include the health metrics of `source`. Only the first call has an effect.
pub(crate) fn set_snapshot_source(source: impl Fn() -> Option<Snapshot> + Send + Sync + 'static) {
    SNAPSHOT_SOURCE.get_or_init(|| Box::new(source));
}

fn render(recorder: &Recorder) -> String {
    let recorded = recorder.render();
    let Some(snapshot) = SNAPSHOT_SOURCE.get().and_then(|source| source()) else {
        return recorded;
    };
    let lines = recorded.split_inclusive('\n');
    lines
        .filter(|line| !snapshot.is_of_deleted_pool(line))
        .collect::<String>()
        + &snapshot.render()
}

/// Every metric that an agent or an adapter can export, by name.
#[must_use]
pub fn list() -> Vec<Metric> {
    let tables = [
        weft_api::METRICS,
        weft_block::metrics::METRICS,
        weft_initiator::METRICS,
        weft_metadata::metrics::METRICS,
        weft_security::denials::METRICS,
        weft_target::metrics::METRICS,
        weft_volume::metrics::METRICS,
        crate::agent::data::network::METRICS,
        crate::adapter::metrics::METRICS,
        crate::agent::SMART_METRICS,
        health::METRICS,
        METRICS,
    ];
    let mut metrics = tables.concat();
    metrics.sort_by_key(|metric| metric.name);
    metrics
}

/// Gives a metric its description. Counters begin at 0 and not with their first event, which an alert on an increase would
/// miss otherwise; those with labels do as soon as the labels' values are known.
pub(crate) fn describe(metric: &Metric) {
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

/// Serves `/metrics`, with a description of every metric.
///
/// # Errors
/// The address is not free.
pub(crate) fn serve(
    listen: SocketAddr,
    security: MetricsSecurity,
    identity: &Identity,
) -> anyhow::Result<()> {
    let listener = TcpListener::bind(listen)
        .and_then(|listener| {
            listener.set_nonblocking(true)?;
            tokio::net::TcpListener::from_std(listener)
        })
        .with_context(|| format!("metrics_listen = \"{listen}\": cannot listen"))?;
    let recorder = Recorder::install();
    list().iter().for_each(describe);
    weft_security::denials::register();
    metrics::gauge!(BUILD_INFO, "version" => crate::VERSION).set(1);
    metrics::gauge!(MAX_LEVEL).set(weft_state::Level::MAX.0);
    let scrape = move || async move {
        // Not on the thread that answers Raft's heartbeats.
        let text = tokio::task::spawn_blocking(|| render(recorder)).await;
        text.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
    };
    let mut routes = Router::new().fallback(scrape);
    if security == MetricsSecurity::Credential {
        routes = access::require_credential(routes, identity.clone());
    }
    let routes = routes.route("/health", get("OK"));
    let listener = BoundedListener::new(listener, Limits::METRICS);
    if security == MetricsSecurity::None {
        tokio::spawn(axum::serve(listener, routes).into_future());
    } else {
        tokio::spawn(crate::listener::http::serve(
            listener,
            access::Port(identity.clone()),
            routes,
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_has_a_name_of_its_own_for_its_kind_and_a_sentence() {
        let metrics = list();
        assert!(metrics.is_sorted_by(|one, next| one.name < next.name));
        for metric in metrics {
            assert!(metric.name.starts_with("weft_"), "{}", metric.name);
            let total = metric.name.ends_with("_total");
            assert_eq!(total, metric.kind == Kind::Counter, "{}", metric.name);
            let is_latency = metric.name.ends_with("_seconds");
            assert!(is_latency || metric.kind != Kind::Histogram, "{}", metric.name);
            assert!(metric.help.ends_with('.'), "{}", metric.name);
        }
    }
}
