//! The adapter's metrics. It also exports those of its target and its initiator.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use axum::Router;
use metrics::gauge;
use weft_common::listener::{BoundedListener, Limits};
use weft_common::metrics::{Recorder, describe};

use super::Adapter;

weft_proto::metrics! {
    ATTACHMENTS = "weft_adapter_attachments", Gauge, "", [],
        "Volumes that are attached to this adapter. Only adapters export this metric.";
    GUESTS = "weft_adapter_guests", Gauge, "", [],
        "Attachments of this adapter to which a virtual machine is connected.";
    WITHOUT_PATH = "weft_adapter_guests_without_path", Gauge, "", [],
        "Attachments of this adapter that have a virtual machine and no usable path to their volume. Those guests wait.";
}

const INTERVAL: Duration = Duration::from_secs(1);

/// Call it before anything is counted.
pub(super) fn install() {
    Recorder::install();
    [
        METRICS,
        weft_common::metrics::METRICS,
        weft_block::metrics::METRICS,
        weft_initiator::METRICS,
        weft_rdma::METRICS,
        weft_target::metrics::METRICS,
    ]
    .concat()
    .iter()
    .for_each(describe);
}

/// Serves `/metrics`.
pub(super) async fn serve(address: SocketAddr, adapter: Rc<Adapter>) {
    let listener = super::listen_when_free(address, "metrics", drop).await;
    let routes = Router::new().fallback(async || Recorder::install().render());
    tokio::spawn(axum::serve(BoundedListener::new(vec![listener], Limits::METRICS), routes).into_future());
    while let Ok(status) = adapter.status().await {
        let guests = status
            .attachments
            .iter()
            .filter(|attachment| attachment.guest_connected);
        gauge!(ATTACHMENTS).set(status.attachments.len() as f64);
        gauge!(GUESTS).set(guests.count() as f64);
        gauge!(WITHOUT_PATH).set(status.guests_without_path() as f64);
        tokio::time::sleep(INTERVAL).await;
    }
}
