//! How a new writer takes a volume over from one that has gone.
//!
//! The state machine refuses a second writer ([`ClusterMap::check_writer`]). Only the agents know whether the first is still
//! there, so that question is asked here.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_message::message;
use weft_proto::nqn::Nqn;
use weft_state::hosts::{HostKind, MOUNT_PREFIX};
use weft_state::map::Volume;
use weft_state::{ClusterMap, Feature, Scope};

use crate::owners::{Connections, Owners};
use crate::volume::volume_named;
use crate::{Client, ConnectedHost, Error, Result, format_names, poll_interval};

/// The connections of a machine that has died end within its keep-alive timeout of 5 s.
const DISCONNECT_WAIT: Duration = Duration::from_secs(8);

impl Client {
    /// Below level 9, checks that no other writer has come at the same time as `host`, and otherwise revokes `host`. Of two
    /// attaches at least one sees the other.
    pub(crate) async fn confirm_writer(
        &self,
        map: &ClusterMap,
        volume: &Volume,
        host: &Nqn,
        shared: Option<bool>,
    ) -> Result<()> {
        if map.supports(Feature::OneWriter) || shared == Some(true) {
            return Ok(());
        }
        let after = self.map_of(&Scope::named(&volume.name).and_host(host)).await?;
        let mut others = volume_named(&after, &volume.name)?.clone();
        others.allowed_hosts.remove(host);
        if let Err(refusal) = after.check_writer(&others, host, shared) {
            self.disallow_host(volume, host).await?;
            return Err(refusal.into());
        }
        Ok(())
    }

    /// Revokes the other guests and adapters of `volume` for the guest `host`, provided that all of them have gone. Returns the
    /// adapters.
    ///
    /// # Errors
    /// `Refused` if one is still there, or if a host on the network has the volume.
    pub(crate) async fn make_way_for_guest(
        &self,
        map: &ClusterMap,
        volume: &Volume,
        host: &Nqn,
    ) -> Result<Vec<Nqn>> {
        let of_kind = |kind| {
            volume
                .other_writers(host)
                .filter(move |other| map.host_kind(other) == kind)
        };
        if let Some(other) = of_kind(HostKind::Network).next() {
            return Err(map.second_writer(volume, other).into());
        }
        self.check_guests_are_gone(map, volume, host).await?;
        let adapters = self.revoke_idle_adapters(map, volume).await?;
        for guest in of_kind(HostKind::Guest) {
            self.disallow_host(volume, guest).await?;
        }
        Ok(adapters)
    }

    /// Waits until no host that `is_meant` selects is connected to `volume`, or for as long as a dead machine may seem to be.
    /// Returns the connections of those hosts.
    async fn wait_for_disconnects(
        &self,
        map: &ClusterMap,
        volume: &Volume,
        is_meant: impl Fn(&Nqn) -> bool,
    ) -> Connections {
        let started = Instant::now();
        loop {
            let mut connections = Owners::query_all(self, map).await.connections(map, volume);
            connections.hosts.retain(|connected| is_meant(&connected.host));
            if connections.hosts.is_empty() || started.elapsed() > DISCONNECT_WAIT {
                return connections;
            }
            sleep(poll_interval(started.elapsed())).await;
        }
    }

    /// Checks that no machine is connected to a subsystem under one of the names of `plain`. Call it on the machine of that
    /// name, while that machine has no connection to the subsystem.
    ///
    /// # Errors
    /// `Refused` if this machine is a clone of one that uses the volume.
    pub async fn check_no_namesake(&self, map: &ClusterMap, subnqn: &Nqn, plain: &Nqn) -> Result<()> {
        let is_own = |host: &Nqn| host.plain() == *plain;
        let mut volumes = map.existing_volumes();
        let Some(volume) =
            volumes.find(|volume| volume.subnqn == *subnqn && volume.allowed_hosts.iter().any(is_own))
        else {
            return Ok(());
        };
        let connections = self.wait_for_disconnects(map, volume, is_own).await;
        connections.hosts.first().map_or(Ok(()), |ConnectedHost { host, .. }| {
            Err(Error::refused(format!(
                "volume {} is in use by another machine with this machine's name, {host}, and stays attached there",
                volume.name
            ))
            .with_hint("if this machine is a clone, give it its own host name and /etc/machine-id"))
        })
    }

    /// Detaches the machines other than `plain` that have mounted or mapped a volume, and are not connected to it. Returns
    /// their names.
    ///
    /// # Errors
    /// `Refused` if one is connected or may be, or if the volume has a writer of another kind. Nothing has changed then.
    pub async fn take_over(&self, name: &str, plain: &Nqn) -> Result<Vec<Nqn>> {
        let map = self.map_with(name).await?;
        let volume = volume_named(&map, name)?;
        let others = Vec::from_iter(volume.other_writers(plain).cloned());
        if others.is_empty() {
            return Ok(others);
        }
        if let Some(other) = others
            .iter()
            .find(|other| !other.as_str().starts_with(MOUNT_PREFIX))
        {
            return Err(map.second_writer(volume, other).into());
        }
        let connections = self
            .wait_for_disconnects(&map, volume, |host| others.contains(host))
            .await;
        if let Some(ConnectedHost { host, .. }) = connections.hosts.first() {
            return Err(
                Error::refused(format!("volume {name} is in use by {host}, which is connected"))
                    .with_hint("unmap or unmount it on that machine"),
            );
        }
        if !connections.unknown.is_empty() {
            let message = format!(
                "volume {name} may be in use by {}, because {} did not report its connections",
                others[0],
                format_names(&connections.unknown)
            );
            return Err(Error::refused(message)
                .with_hint(message!("if that machine is off, run `weft volume detach`")));
        }
        for other in &others {
            self.disallow_host(volume, other).await?;
        }
        Ok(others)
    }
}
