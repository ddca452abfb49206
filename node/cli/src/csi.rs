//! `weft csi`.

use std::path::Path;

use clap::Args;
use weft_common::signals::Signals;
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
        let stop = async {
            tracing::info!(
                by = signals.next().await,
                "shutdown requested; volumes stay mounted"
            )
        };
        Ok(driver.serve(Path::new(socket), stop).await?)
    }
}
