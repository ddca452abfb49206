//! All metrics of an agent: the tables of the crates in one list, and the endpoint that serves them.

mod access;
mod health;

use std::net::TcpListener;
use std::sync::{Arc, OnceLock};

use anyhow::Context as _;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use weft_common::config::Config;
use weft_common::listener::{BoundedListener, Limits, http};
use weft_common::metrics::{Recorder, describe};
use weft_common::supervisor;
use weft_proto::metric::Metric;
use weft_security::Identity;

pub(crate) use health::Snapshot;

weft_proto::metrics! {
    BUILD_INFO = "weft_agent_build_info", Gauge, "", ["version"],
        "Always 1. The label is the agent's version and commit.";
    pub(crate) CLUSTER_LEVEL = "weft_agent_cluster_level", Gauge, "", [],
        "Cluster level, which decides the features and formats in use. `weft upgrade finish` raises it.";
    MAX_LEVEL = "weft_agent_max_level", Gauge, "", [],
        "Highest cluster level that this agent's release supports.";
    pub(crate) HOST_ERRORS = "weft_agent_host_errors_total", Counter, "commands", [],
        "Host commands to volumes that failed with an error that a retry on another path cannot avoid. \
         Reservation conflicts are not counted.";
    pub(crate) OPENING_VOLUMES = "weft_agent_opening_volumes", Gauge, "", [],
        "Volumes that this agent owns but does not serve yet, because it is fencing the previous owner, \
         recovering, or waiting for drives.";
    pub(crate) LEASE_LOST_VOLUMES = "weft_agent_silenced_volumes", Gauge, "", [],
        "Volumes owned by this agent that have lost their lease because too few of their drives respond. \
         Their hosts are redirected to other paths.";
    pub(crate) SURRENDERS = "weft_agent_surrenders_total", Counter, "epochs", [],
        "Times that this agent stopped a volume without a final checkpoint, so that the next owner replayed the log. \
         The agent and its other volumes were not interrupted.";
    pub(crate) STALLS = "weft_agent_stalls_total", Counter, "stalls", [],
        "Times that a thread of this agent ran late by at least half the node timeout, for lack of CPU or memory.";
    pub(crate) LONGEST_DELAY = "weft_agent_longest_delay_seconds", Gauge, "seconds", [],
        "Longest time in the last minute for which a thread of this agent was due and did not run. Its volumes fail over \
         at the stall timeout.";
    pub(crate) PENDING_SYNC = "weft_agent_pending_sync_seconds", Gauge, "seconds", [],
        "Age of the write to the Raft log that this agent waits for. A voter does not count as working from one second on.";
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

/// Every metric that an agent can export.
#[must_use]
pub fn list() -> Vec<Metric> {
    let tables = [
        weft_api::METRICS,
        weft_block::metrics::METRICS,
        weft_incarnation::base_cache::METRICS,
        weft_incarnation::deallocation::METRICS,
        weft_initiator::METRICS,
        weft_rdma::METRICS,
        weft_metadata::metrics::METRICS,
        weft_security::denials::METRICS,
        weft_target::metrics::METRICS,
        weft_volume::metrics::METRICS,
        crate::data::network::METRICS,
        weft_common::metrics::METRICS,
        crate::drives::daily_writes::METRICS,
        crate::drives::upkeep::METRICS,
        crate::drives::smart::METRICS,
        health::METRICS,
        METRICS,
    ];
    tables.concat()
}

/// Serves `/metrics`, with a description of every metric.
pub(crate) fn serve(config: &Config, identity: &Identity) -> anyhow::Result<()> {
    let listen = config.metrics_listen;
    let listener = TcpListener::bind(listen)
        .and_then(|listener| {
            listener.set_nonblocking(true)?;
            tokio::net::TcpListener::from_std(listener)
        })
        .with_context(|| format!("metrics_listen = \"{listen}\": cannot listen"))?;
    let recorder = Recorder::install();
    list().iter().for_each(describe);
    weft_security::denials::register();
    metrics::gauge!(BUILD_INFO, "version" => weft_common::version()).set(1);
    metrics::gauge!(MAX_LEVEL).set(weft_state::Level::MAX.0);
    let scrape = move || async move {
        // Not on the thread that serves Raft's heartbeats.
        let text = tokio::task::spawn_blocking(|| render(recorder)).await;
        text.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
    };
    let client = weft_client::Client::new([config.control_address()])?;
    let port = access::Port {
        security: config.metrics_security,
        identity: identity.clone(),
        tokens: Arc::new(weft_api::Authenticator::new(identity.clone(), client)),
    };
    let routes = port
        .guard(Router::new().fallback(scrape))
        .route("/health", get("OK"));
    let listener = BoundedListener::new(vec![listener], Limits::METRICS);
    supervisor::spawn("metrics-listener", http::serve(listener, port, routes));
    Ok(())
}
