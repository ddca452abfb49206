//! The files of the web console, which are part of the binary.

use axum::Router;
use axum::http::header;
use axum::routing::get;

/// The page may load and call nothing but this agent, and can make no markup of text.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! files {
    ($($kind:literal: $($name:literal)*;)*) => {
        [$($((concat!("/console/", $name), $kind, include_str!(concat!("../../console/", $name))),)*)*]
    };
}

pub(crate) fn routes() -> Router {
    let page = (
        "/",
        "text/html; charset=utf-8",
        include_str!("../../console/index.html"),
    );
    let files = files! {
        "text/css": "console.css";
        "image/svg+xml": "icon.svg";
        "text/javascript": "address.js" "advice.js" "api.js" "backup-schedules.js" "backups.js" "chart.js" "cluster.js"
            "contact.js" "credentials.js" "dialogs.js" "dom.js" "hosts.js" "placement.js" "servers.js"
            "events.js" "fields.js" "format.js" "hardware.js" "health.js" "history.js" "labels.js" "links.js"
            "listing.js" "main.js" "notifications.js" "overview.js" "pools.js" "replications.js" "roles.js" "shares.js" "snapshot-schedules.js"
            "snapshots.js" "tasks.js" "trash.js" "volume.js" "volumes.js";
    };
    files
        .into_iter()
        .chain([page])
        .fold(Router::new(), |routes, (path, kind, text)| {
            let headers = [
                (header::CONTENT_TYPE, kind),
                (header::CONTENT_SECURITY_POLICY, POLICY),
                (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
                (header::CACHE_CONTROL, "no-cache"),
            ];
            routes.route(path, get(async move || (headers, text)))
        })
}
