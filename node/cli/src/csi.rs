//! `weft csi`.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use clap::Args;
use futures_util::FutureExt as _;
use weft_common::listener::{BoundedListener, Limits};
use weft_common::metrics::{Recorder, describe};
use weft_common::signals::Signals;
use weft_common::supervisor;
use weft_csi::Driver;
use weft_proto::tcp::Digests;

use super::mount::{ConnectionArgs, host_name};
use super::values::one_of;
use super::{Result, Session};

/// The services of `weft csi`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Services {
    All,
    Controller,
    Node,
}

/// `weft csi`
#[derive(Debug, Args)]
pub(crate) struct CsiArgs {
    /// The socket to serve, as a path or as unix://PATH.
    #[arg(long, value_name = "SOCKET", env = "CSI_ENDPOINT")]
    pub(crate) endpoint: String,
    /// The services to run. The controller needs --cluster and a credential. The node service needs root.
    #[arg(long, default_value = "all")]
    #[arg(value_parser = one_of([("all", Services::All), ("controller", Services::Controller), ("node", Services::Node)]))]
    pub(crate) services: Services,
    /// This node's name in Kubernetes, which becomes part of its host NQN. Default: the host name.
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// For a node whose kernel has no NVMe authentication: the addresses or networks from which the agents see it connect, separated
    /// by commas. Default: the addresses of this machine.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub(crate) from: Vec<weft_state::hosts::Network>,
    /// For the node: the IPv4 address from which it mounts ReadWriteMany file systems. Without one it mounts none.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) node_address: Option<std::net::IpAddr>,
    /// The name that StorageClasses give as their provisioner.
    #[arg(long, value_name = "NAME", default_value = "csi.weft.io")]
    pub(crate) driver_name: String,
    /// For the controller: the transport over which nodes connect the volumes that the controller publishes from now on.
    #[arg(long, default_value = "tcp", value_parser = one_of(super::values::TRANSPORTS))]
    pub(crate) transport: weft_proto::fabrics::TransportType,
    /// For the node: the checksums on the NVMe/TCP connections of volumes that are staged from now on. Default: all, but
    /// header for a raw block claim on the kernel's NVMe host.
    #[arg(long, value_parser = one_of(Digests::CHOICES))]
    pub(crate) digests: Option<Digests>,
    /// Serve Prometheus metrics at this address, without authentication. Default: no listener.
    #[arg(long, value_name = "IP:PORT", value_parser = listen_address)]
    pub(crate) metrics_listen: Option<SocketAddr>,
    /// Serve nothing. Ask the driver at --endpoint for its state, and exit with 0 if the driver is ready.
    #[arg(long, conflicts_with = "metrics_listen")]
    pub(crate) check: bool,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}

/// How long calls in progress may take after a task has failed; a guess. They may be waiting for that task.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Also takes an IPv4 address in brackets, because the chart cannot know the family of a pod's address.
fn listen_address(text: &str) -> Result<SocketAddr, String> {
    let parsed = text
        .parse()
        .or_else(|_| text.replacen('[', "", 1).replacen("]:", ":", 1).parse());
    parsed.map_err(|_| "use an IP address and a port, such as 10.0.0.1:9421 or [::1]:9421".to_owned())
}

async fn serve_metrics(address: SocketAddr) -> anyhow::Result<()> {
    let listener = tokio::net::TcpListener::bind(address).await;
    let listener = listener
        .with_context(|| format!("cannot listen at --metrics-listen {address}; choose another address"))?;
    tracing::info!(address = %listener.local_addr()?, "serving metrics");
    let recorder = Recorder::install();
    weft_csi::METRICS.iter().for_each(describe);
    let routes = Router::new().fallback(move || async move { recorder.render() });
    supervisor::spawn(
        "metrics",
        axum::serve(BoundedListener::new(vec![listener], Limits::METRICS), routes).into_future(),
    );
    Ok(())
}

impl Session {
    async fn check_driver(&self, socket: &str) -> Result<()> {
        if !weft_csi::is_ready(Path::new(socket)).await? {
            return Err(anyhow::anyhow!("the driver at {socket} is not ready; its log says why").into());
        }
        self.output.one(&serde_json::json!({ "ready": true }), |_| {
            "the driver is ready\n".to_owned()
        });
        Ok(())
    }

    pub(super) async fn csi(&self, args: CsiArgs) -> Result<()> {
        let socket = args
            .endpoint
            .strip_prefix("unix://")
            .or(args.endpoint.strip_prefix("unix:"))
            .unwrap_or(&args.endpoint);
        if socket.contains("://") {
            let endpoint = &args.endpoint;
            return Err(
                anyhow::anyhow!("--endpoint {endpoint} is not a Unix socket; use unix:///PATH").into(),
            );
        }
        if args.check {
            return self.check_driver(socket).await;
        }
        weft_client::validate::name("driver name", &args.driver_name)?;
        let host = (args.services != Services::Controller)
            .then(|| args.connection.host())
            .transpose()?;
        let driver = Driver {
            name: args.driver_name,
            transport: args.transport,
            digests: args.digests,
            node_addresses: args.from,
            // The chart cannot know the family of a node's address.
            share_address: args.node_address.and_then(|address| match address {
                std::net::IpAddr::V4(address) => Some(address),
                std::net::IpAddr::V6(_) => None,
            }),
            version: weft_common::version().to_owned(),
            controller: (args.services != Services::Node).then(|| self.client.clone()),
            node: host.map(|host| (args.node_name.unwrap_or_else(host_name), host)),
        };
        let mut signals = Signals::listen()?;
        // A panic in the blocking work on one volume fails only that call.
        supervisor::install(|thread| thread == "main");
        if let Some(address) = args.metrics_listen {
            serve_metrics(address).await?;
        }
        if let Some(file) = self.credential_file.clone() {
            supervisor::spawn(
                "credential",
                super::kubernetes::follow_credential(file, self.client.identity().clone()),
            );
        }
        let signal = supervisor::spawn_local("signal-handler", async move { signals.next().await });
        let failed = supervisor::restart_due().shared();
        let stop = async {
            tokio::select! {
                Ok(by) = signal => tracing::info!(by, "shutdown requested; volumes stay mounted"),
                _ = failed.clone() => {}
            }
        };
        tokio::select! {
            served = driver.serve(Path::new(socket), stop) => served?,
            () = failed.clone().then(|_| tokio::time::sleep(DRAIN_TIMEOUT)) => {}
        }
        match supervisor::failure() {
            Some(failure) => {
                Err(anyhow::anyhow!("a vital task has failed ({failure}); start the driver again").into())
            }
            None => Ok(()),
        }
    }
}
