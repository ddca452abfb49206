//! `weft host secure` for this machine's own mounts and mappings.

use anyhow::anyhow;
use serde::Serialize;
use weft_client::{HostProof, HostSpec};
use weft_host::Host;
use weft_host::links::Link;
use weft_message::message;
use weft_proto::nqn::Nqn;
use weft_state::secrets::{Holder, SecretChange};
use weft_state::{ClusterMap, Feature};

use super::map::{SavedMapping, subsystems};
use super::{ConnectionArgs, connect, persistent, plain_nqn, target};
use crate::exit::Exit;
use crate::{Failure, Result, Session};

#[derive(Serialize)]
struct Secured {
    volume: String,
    host: Nqn,
    #[serde(flatten)]
    proof: HostProof,
}

impl Session {
    /// Gives each connected volume the strongest proof under I/O, and replaces a secret that a removed node has known.
    pub(crate) async fn secure_this_machine(&self, connection: &ConnectionArgs) -> Result<()> {
        let (host, _lock) = connection.locked_host()?;
        let map = self.client.map().await?;
        map.require(Feature::HostProofs)
            .map_err(weft_client::Error::from)?;
        if !map.issues_proofs() {
            return Err(weft_client::Error::refused("the cluster is open")
                .with_hint(message!("run `weft security enable`"))
                .into());
        }
        let is_here = |local: &String| subsystems(&map).any(|found| host.subnqn(local) == Some(found.subnqn));
        let locals = Vec::from_iter(host.volumes().into_iter().filter(is_here));
        if locals.is_empty() {
            let message = "this machine has no volume of this cluster mounted or mapped; name a host's NQN, or give --state-dir";
            return Err(Failure::new(Exit::NotFound, message));
        }
        let exposed = self.rotate_exposed(&map, &host, &locals).await?;
        let (mut secured, mut failures) = (Vec::new(), Vec::new());
        for local in &locals {
            match self.secure_connection(&map, &host, local).await {
                Ok(done) => secured.push(done),
                Err(failure) if let Ok((_, reason)) = failure.error() => {
                    failures.push(format!("{local}: {reason}"))
                }
                Err(verdict) => return Err(verdict),
            }
        }
        if !failures.is_empty() {
            let message = format!("these volumes connect as before: {}", failures.join("; "));
            return Err(Failure::new(Exit::Refused, message));
        }
        for name in exposed {
            self.finish_rotation(&name, &secured).await?;
        }
        self.output.rows(&["VOLUME", "HOST", "PROOF"], &secured, |done| {
            vec![done.volume.clone(), done.host.to_string(), done.proof.to_string()]
        });
        Ok(())
    }

    /// Begins a rotation for each of this machine's hosts whose secrets a removed node has known, and returns those hosts.
    async fn rotate_exposed(&self, map: &ClusterMap, host: &Host, locals: &[String]) -> Result<Vec<Nqn>> {
        let plain = plain_nqn(None)?;
        let names = locals
            .iter()
            .map(|local| host.host_nqn(local).unwrap_or_else(|| plain.clone()).public());
        let mut exposed = Vec::new();
        for name in std::collections::BTreeSet::from_iter(names) {
            let status = map.secrets.get(&Holder::Host(name.clone()));
            let Some(status) = status.filter(|status| status.exposed_at.is_some()) else {
                continue;
            };
            if status.rotating.is_empty() {
                self.client.rotate_secrets(&name).await?;
            }
            exposed.push(name);
        }
        Ok(exposed)
    }

    /// Ends the rotation of `name`, unless that would lock out one of its volumes which has not got the new secret.
    async fn finish_rotation(&self, name: &Nqn, secured: &[Secured]) -> Result<()> {
        let hosts = self.client.hosts().await?;
        let mut volumes = hosts
            .iter()
            .filter(|access| access.host == *name)
            .flat_map(|access| &access.volumes);
        if let Some(other) = volumes.find(|volume| secured.iter().all(|done| done.volume != **volume)) {
            let message = format!(
                "{other} is attached to this machine and not connected, so it keeps the former secret; mount, map or \
                 detach it, and repeat this command"
            );
            return Err(Failure::new(Exit::Refused, message));
        }
        self.client
            .change_secrets(&Holder::Host(name.clone()), SecretChange::FinishRotation)
            .await?;
        Ok(())
    }

    async fn secure_connection(&self, map: &ClusterMap, host: &Host, local: &str) -> Result<Secured> {
        let found = subsystems(map).find(|found| host.subnqn(local).as_ref() == Some(&found.subnqn));
        let found = found.ok_or_else(|| anyhow!("it has been disconnected"))?;
        let _volume_lock = weft_host::lock_subsystem(&found.subnqn)?;
        let link = Link::of_key(local);
        let mapping = link.as_ref().map(SavedMapping::load).transpose()?.flatten();
        let mount = persistent::load(local)?;
        let saved = mapping
            .as_ref()
            .map(|saved| &saved.target)
            .or(mount.as_ref().map(|saved| &saved.target));
        let plain = plain_nqn(saved)?;
        let in_use = host.host_nqn(local).unwrap_or_else(|| plain.clone()).public();
        if !found.hosts.contains(&in_use) {
            return Err(anyhow!("it has been detached from this machine; unmount or unmap it").into());
        }
        let transport = host.transport(local);
        let could_have_secret = transport.is_none_or(|transport| host.can_authenticate(transport));
        let keeps_name = map.has_secrets(&in_use) || !map.lacks_proof(&in_use) && !could_have_secret;
        if transport.is_none() && !keeps_name {
            return Err(anyhow!(
                "FUSE cannot change its host NQN; unmount or unmap it, and connect it again"
            )
            .into());
        }
        let transport = transport.unwrap_or_default();
        let spec = self
            .host_spec(host, Some(local).filter(|_| keeps_name), &plain, transport)
            .await?;
        // The machine has the volume already, perhaps beside others.
        let spec = HostSpec {
            shared: Some(true),
            ..spec
        };
        let attached = self.client.attach_host(&found.name, spec.clone()).await?;
        let done = Secured {
            volume: found.name.clone(),
            host: attached.host.clone(),
            proof: attached.proof.clone(),
        };
        let (mut target, tls_key) = target(attached, &spec.host, transport)?;
        target.io_queues = saved.map_or_else(|| host.io_queues(local), |saved| saved.io_queues);
        target.digests = saved.and_then(|saved| saved.digests);
        connect(host, local, &target, tls_key.as_deref())?;
        if let Some((link, saved)) = link.zip(mapping) {
            SavedMapping {
                target,
                tls_key,
                ..saved
            }
            .install(&link)?;
        } else if let Some(saved) = mount {
            persistent::save(
                local,
                &persistent::Saved {
                    target,
                    tls_key,
                    ..saved
                },
            )?;
        }
        self.detach_own(&found.subnqn, &plain, Some(&done.host)).await?;
        Ok(done)
    }
}
