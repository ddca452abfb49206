//! `weft csi`.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use weft_common::signals::Signals;
use weft_common::supervisor;
use weft_csi::Driver;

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
    /// The name that StorageClasses give as their provisioner.
    #[arg(long, value_name = "NAME", default_value = "csi.weft.io")]
    pub(crate) driver_name: String,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}

/// How long calls in progress may take after a task has failed; a guess. They may be waiting for that task.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

impl Session {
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
        weft_client::validate::name("driver name", &args.driver_name)?;
        let host = (args.services != Services::Controller)
            .then(|| args.connection.host())
            .transpose()?;
        let driver = Driver {
            name: args.driver_name,
            version: weft_common::version().to_owned(),
            controller: (args.services != Services::Node).then(|| self.client.clone()),
            node: host.map(|host| (args.node_name.unwrap_or_else(host_name), host)),
        };
        let mut signals = Signals::listen()?;
        // A panic in the blocking work on one volume fails only that call.
        supervisor::install(|thread| thread == "main");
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
