//! A multipath host that follows the cluster's nodes, as one with a persistent discovery connection does.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;

use anyhow::Context as _;
use weft_initiator::{Multipath, MultipathOptions};

use super::{RETRY_TIMEOUT, Volume, Watch, connect_options};

/// One host's connections to one volume.
pub(super) struct Host {
    options: RefCell<MultipathOptions>,
    device: RefCell<Multipath>,
    /// Retries on the connections that have been replaced.
    earlier_retries: Cell<u64>,
}

impl Host {
    /// Connects host `number` to `volume` through each of `paths`.
    pub(super) async fn connect(number: u16, volume: &Volume, paths: &[SocketAddr]) -> anyhow::Result<Self> {
        let first = *paths.first().context("no node is up")?;
        let options = MultipathOptions {
            retry_timeout: RETRY_TIMEOUT,
            ..MultipathOptions::new(connect_options(number, first, &volume.subnqn), paths.to_vec(), 1)
        };
        let device = Multipath::connect(options.clone()).await;
        let device = device.with_context(|| format!("connect to volume {}", volume.name))?;
        Ok(Self {
            options: RefCell::new(options),
            device: RefCell::new(device),
            earlier_retries: Cell::new(0),
        })
    }

    /// Connects again if the cluster has a node to which the host has no path. Commands in flight complete on the old
    /// connections.
    pub(super) async fn follow(&self, watch: &Watch) {
        let paths = watch.paths();
        let options = {
            let mut options = self.options.borrow_mut();
            if paths.iter().all(|path| options.addresses.contains(path)) {
                return;
            }
            options.addresses = paths;
            options.clone()
        };
        // If no path connects, the next command fails and says so.
        if let Ok(device) = Multipath::connect(options).await {
            self.earlier_retries.set(self.retries());
            self.device.replace(device);
        }
    }

    pub(super) fn device(&self) -> Multipath {
        self.device.borrow().clone()
    }

    /// Counts the commands that were sent again.
    pub(super) fn retries(&self) -> u64 {
        self.earlier_retries.get() + self.device.borrow().host_retries()
    }
}
