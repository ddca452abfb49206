//! `weft csi`.

use std::path::Path;

use weft_common::signals::Signals;
use weft_csi::Driver;

use super::mount::host_name;
use super::{Result, Session};
use crate::args::host::{CsiArgs, Services};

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
