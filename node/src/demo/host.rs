//! The demo's host: a plain NVMe/TCP host with multipath. It knows what `weft volume attach` would print, and
//! reaches data only through sockets.

use std::rc::Rc;

use anyhow::Context as _;
use weft_block::Device;
use weft_client::Client;
use weft_common::secrets::chap_keys;
use weft_initiator::{ConnectOptions, HostIdentity, Keyring, Multipath, MultipathOptions};
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_state::map::Volume;

use super::COMMAND_TIMEOUT;
use crate::local_cluster::Agents;

/// Bytes that engines sent to drives, by kind.
pub(super) const COMPACTED_BLOCKS: &str = "weft_volume_compacted_blocks_total";
pub(super) const DRIVE_BYTES: &str = "weft_volume_drive_bytes_total";
/// Bytes that hosts wrote.
pub(super) const USER_BYTES: &str = "weft_volume_user_bytes_total";
/// Stripes by width and depth.
pub(super) const STRIPES: &str = "weft_volume_stripes_total";

/// The host's name.
fn host_nqn() -> Nqn {
    "nqn.2014-08.org.nvmexpress:uuid:f1d0b5b6-5f1e-4b0a-9f0e-0000000de0a0"
        .parse()
        .expect("a well-formed name")
}

/// A connected host.
pub(super) struct Host {
    multipath: Multipath,
}

impl Host {
    /// Attaches the volume, and connects all its paths with the secret that the cluster has issued.
    pub(super) async fn connect(client: &Client, volume: &Volume, agents: &Agents) -> anyhow::Result<Self> {
        let attached = client
            .attach_host(&volume.name, &host_nqn())
            .await
            .context("attach the host")?;
        let first = agents.list.iter().find(|agent| agent.runs());
        let first = first.context("no agent runs")?;
        let host = HostIdentity {
            hostnqn: host_nqn(),
            hostid: HostId(*b"weft-demo-host-1"),
        };
        let connect = ConnectOptions {
            keyring: Some(Keyring::fixed(Vec::from_iter(chap_keys(&attached.revealed)))),
            ..ConnectOptions::new(first.config.nvme_listen, volume.subnqn.clone(), host)
        };
        let mut options = MultipathOptions::new(connect, attached.addresses, 1);
        options.retry_timeout = COMMAND_TIMEOUT;
        let multipath = Multipath::connect(options).await.context("connect the host")?;
        Ok(Self { multipath })
    }

    /// The volume as a block device.
    pub(super) fn device(&self) -> Device {
        Rc::new(self.multipath.clone())
    }

    /// Commands that were sent again on another path.
    pub(super) fn retries(&self) -> u64 {
        self.multipath.host_retries()
    }
}
