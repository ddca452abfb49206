//! `weft volume map` and `weft volume unmap`: a raw block device under a fixed name.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::json;
use weft_client::{ErrorKind, HostAttachment, HostSpec, Reference, poll_interval};
use weft_common::state_file;
use weft_host::links::Link;
use weft_host::{Host, Target, page_cache, users};
use weft_proto::fabrics::TransportType;
use weft_proto::nqn::Nqn;
use weft_proto::tcp::Digests;
use weft_state::ClusterMap;
use weft_state::Scope;

use super::identity::name_in_use;
use super::{
    ConnectionArgs, Unit, check_root, connect, helper, plain_nqn, resolved, target, warn_of_missing_paths,
};
use crate::values::{TRANSPORTS, one_of};
use crate::{Result, Session};

/// How long an unmap waits for a device to be closed. udev reads a device for a moment after each writer has closed the device.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Guessed.
const QUEUES_DEFAULT: u16 = 4;

/// The arguments that name a mapping.
#[derive(Debug, Args)]
pub(crate) struct MappingArgs {
    /// Volume name, or VOLUME@SNAPSHOT, which is read-only.
    name: String,
    /// The device's name in /dev/weft. Default: NAME.
    #[arg(long = "as", value_name = "DEVICE")]
    device_name: Option<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// `weft volume map`
#[derive(Debug, Args)]
pub(crate) struct MapArgs {
    #[command(flatten)]
    mapping: MappingArgs,
    /// Map the volume even if other hosts are attached, as for a live migration. Those hosts keep their access.
    #[arg(long)]
    shared: bool,
    /// First detach the other machines that have mapped or mounted the volume and are not connected, as after their failure.
    #[arg(long, conflicts_with = "shared")]
    take_over: bool,
    /// First unmap another volume that has this device name, and this volume under another name, unless their devices are open.
    #[arg(long)]
    replace: bool,
    /// Map the volume again at each boot, until `weft volume unmap`. Needs systemd and the kernel's NVMe/TCP host.
    #[arg(long)]
    persistent: bool,
    /// The most I/O queues on each path. Each queue is a connection to a node. Default: the number that the volume is
    /// already mapped with, otherwise 4.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=128))]
    queues: Option<u16>,
    /// The transport to the nodes. rdma needs the kernel's NVMe host and rdma-core. Default: the transport that the
    /// volume is already mapped with, otherwise tcp.
    #[arg(long, value_parser = one_of(TRANSPORTS))]
    transport: Option<TransportType>,
    /// The checksums on NVMe/TCP paths without TLS. With `all` and the kernel's NVMe host, a program or a guest that changes
    /// a buffer during a write gets I/O errors. Default: those that the volume is already mapped with, otherwise header, or
    /// all by FUSE.
    #[arg(long, value_parser = one_of(Digests::CHOICES))]
    digests: Option<Digests>,
}

/// `weft volume unmap`
#[derive(Debug, Args)]
pub(crate) struct UnmapArgs {
    #[command(flatten)]
    mapping: MappingArgs,
    /// Fail the device's I/O first, to free a program that waits for a volume that was deleted or cannot be reached. What was
    /// not synced is lost.
    #[arg(long)]
    force: bool,
}

/// The connection of a persistent mapping. A stored format: new fields need defaults.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedMapping {
    pub(super) state_dir: PathBuf,
    pub(super) target: Target,
    pub(super) tls_key: Option<String>,
    /// The firmware's UUID of the machine that has stored this.
    #[serde(default)]
    pub(super) hardware: Option<String>,
}

impl SavedMapping {
    pub(super) fn load(link: &Link) -> anyhow::Result<Option<Self>> {
        let mut saved: Option<Self> = state_file::read(&Unit::of_mapping(link).file())?;
        saved.iter_mut().for_each(|saved| saved.target.is_raw = true);
        Ok(saved)
    }

    pub(super) fn install(&self, link: &Link) -> anyhow::Result<()> {
        let unit = Unit::of_mapping(link);
        let text = unit.text(&std::env::current_exe()?, self.tls_key.is_some(), "")?;
        unit.install(self, &text)?;
        unit.start()
    }
}

impl MappingArgs {
    /// Returns the link, and the lock that keeps other commands away from the link.
    fn locked_link(&self) -> anyhow::Result<(Link, std::fs::File)> {
        check_root("mappings")?;
        let link = Link::new(self.device_name.as_ref().unwrap_or(&self.name))?;
        let lock = link.lock()?;
        ensure!(
            link.device().is_none_or(|device| self
                .connection
                .host()
                .is_ok_and(|host| host.device(link.key()) == Some(device))),
            "{} was mapped with another --state-dir; give that directory",
            link.key()
        );
        Ok((link, lock))
    }
}

/// A volume or a snapshot in the cluster.
pub(super) struct Subsystem<'a> {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    pub(super) name: String,
    pub(super) subnqn: Nqn,
    size_bytes: u64,
    pub(super) hosts: &'a std::collections::BTreeSet<Nqn>,
}

pub(super) fn subsystems(map: &ClusterMap) -> impl Iterator<Item = Subsystem<'_>> {
    let volumes = map.existing_volumes().map(|volume| Subsystem {
        name: volume.name.clone(),
        subnqn: volume.subnqn.clone(),
        size_bytes: volume.size_bytes,
        hosts: &volume.allowed_hosts,
    });
    let snapshots = map.snapshots().filter_map(|(volume, _, snapshot)| {
        Some(Subsystem {
            name: format!("{}@{}", volume.name, snapshot.name),
            subnqn: snapshot.subnqn(map.cluster.as_ref()?.id),
            size_bytes: snapshot.size_bytes,
            hosts: &snapshot.allowed_hosts,
        })
    });
    volumes.chain(snapshots)
}

fn subsystem_named<'a>(map: &'a ClusterMap, name: &str) -> weft_client::Result<Subsystem<'a>> {
    let (volume, snapshot) = Reference::parse(name)?.resolve(map)?;
    let subnqn = match snapshot.zip(map.cluster.as_ref()) {
        Some((id, cluster)) => volume.services.snapshots[&id].subnqn(cluster.id),
        None => volume.subnqn.clone(),
    };
    let found = subsystems(map).find(|found| found.subnqn == subnqn);
    found.ok_or_else(|| weft_client::Error::refused(format!("{name} is being deleted")))
}

fn check_closed(link: &Link, device: &Path) -> anyhow::Result<()> {
    let started = Instant::now();
    while let Some(user) = users::find(device) {
        ensure!(
            started.elapsed() < CLOSE_TIMEOUT,
            "{} is in use by {user}; close the device first",
            link.key()
        );
        std::thread::sleep(poll_interval(started.elapsed()));
    }
    Ok(())
}

/// Refuses another number of queues for a device that has `open` ones. Linux opens at most one queue for each CPU.
fn check_queues(link: &Link, wanted: u16, open: u16) -> anyhow::Result<()> {
    let cpus = std::thread::available_parallelism()?.get();
    ensure!(
        open <= wanted && usize::from(open) >= cpus.min(wanted.into()),
        "{} is mapped with {open} queues; unmap it before you change --queues",
        link.key()
    );
    Ok(())
}

/// Removes a link and its device, unless the device is open.
pub(super) fn disconnect(host: &Host, link: &Link) -> anyhow::Result<()> {
    if let Some(device) = host.device(link.key()) {
        check_closed(link, &device)?;
        link.remove()?;
        // A program may have opened the device just before the link was removed.
        check_closed(link, &device).or_else(|error| link.set(&device).and(Err(error)))?;
    }
    link.remove()?;
    host.disconnect(link.key())
}

/// Returns the subsystem that `link` has, or will have at the next boot.
fn subnqn_of(host: &Host, link: &Link) -> anyhow::Result<Option<Nqn>> {
    let saved = SavedMapping::load(link)?.map(|saved| saved.target.subnqn);
    Ok(saved.or_else(|| host.subnqn(link.key())))
}

/// Returns the mappings that are in the way: `link` if it has another subsystem, and another name of `wanted`. Refuses if such a
/// mapping is persistent or open, or has a device and `may_replace` is false.
fn conflicts(
    host: &Host,
    link: &Link,
    wanted: &Subsystem<'_>,
    may_replace: bool,
) -> anyhow::Result<Vec<Link>> {
    let mut found = Vec::new();
    let mut add = |other: Link, problem: String| {
        if SavedMapping::load(&other)?.is_some() || !may_replace && host.device(other.key()).is_some() {
            bail!(
                "{problem}; run `weft volume unmap {}` first, or choose the name with --as",
                other.name()
            );
        }
        if let Some(device) = host.device(other.key()) {
            check_closed(&other, &device)?;
        }
        found.push(other);
        Ok(())
    };
    if subnqn_of(host, link)?.is_some_and(|subnqn| subnqn != wanted.subnqn) {
        add(link.clone(), format!("{} belongs to another volume", link.key()))?;
    }
    if let Some(key) = host.name_of(&wanted.subnqn).filter(|key| key != link.key()) {
        let other = Link::of_key(&key).with_context(|| {
            format!(
                "this machine has connected {} for a mount; unmount it first",
                wanted.name
            )
        })?;
        add(other, format!("{} is mapped as {key}", wanted.name))?;
    }
    Ok(found)
}

/// Removes this machine's device of `wanted`, after this machine has lost its access. With new access the device's waiting
/// writes would land on contents that have been reverted, or written by another host, since.
fn drop_outdated_device(host: &Host, wanted: &Subsystem<'_>) -> anyhow::Result<()> {
    let Some(link) = host.name_of(&wanted.subnqn).and_then(|key| Link::of_key(&key)) else {
        return Ok(());
    };
    disconnect(host, &link).map_err(|error| {
        anyhow!(
            "this machine was detached from {}, and its device may have outdated writes: {error:#}; `weft volume unmap {} --force` \
             drops those writes",
            wanted.name,
            link.name()
        )
    })
}

impl Session {
    pub(crate) async fn map_volume(&self, mut args: MapArgs) -> Result<()> {
        let (link, _lock) = args.mapping.locked_link()?;
        let saved = SavedMapping::load(&link)?;
        let is_persistent = args.persistent || saved.is_some();
        if is_persistent {
            Unit::of_mapping(&link).check()?;
            args.mapping.connection.require_kernel(link.key())?;
        }
        let MappingArgs { name, connection, .. } = &args.mapping;
        let host = connection.host()?;
        let map = self.client.map_with(name).await?;
        let wanted = subsystem_named(&map, name)?;
        let conflicts = conflicts(&host, &link, &wanted, args.replace)?;
        let plain = plain_nqn(saved.as_ref().map(|saved| &saved.target))?;
        let in_use = host
            .name_of(&wanted.subnqn)
            .and_then(|key| name_in_use(&host, &key, &plain));
        if in_use.is_none_or(|own| !wanted.hosts.contains(&own)) {
            drop_outdated_device(&host, &wanted)?;
        }
        let is_connected = host
            .name_of(&wanted.subnqn)
            .is_some_and(|key| host.device(&key).is_some());
        if is_connected {
            host.check_digests(link.key(), args.digests)?;
        } else {
            host.check_no_other_user(link.key(), &wanted.subnqn)?;
            self.client
                .check_no_namesake(&map, &wanted.subnqn, &plain)
                .await?;
            self.client.check_served(&wanted.subnqn).await?;
        }
        self.check_no_lost_writes(&map, &host, connection, &wanted.subnqn)
            .await?;
        if args.take_over && !name.contains('@') {
            for former in self.client.take_over(name, &plain).await? {
                eprintln!("weft: warning: {former} was not connected, and has lost its access");
            }
        }
        if !conflicts.is_empty() {
            self.replace(&host, &conflicts, &wanted, &args).await?;
        }
        let _volume_lock = weft_host::lock_subsystem(&wanted.subnqn)?;
        host.check_no_other_user(link.key(), &wanted.subnqn)?;

        let saved = saved.map(|saved| saved.target);
        let open_queues = host.io_queues(link.key());
        if let Some((wanted, open)) = args.queues.zip(open_queues) {
            check_queues(&link, wanted, open)?;
        }
        let saved_queues = saved.as_ref().and_then(|saved| saved.io_queues);
        let queues = args
            .queues
            .or(saved_queues)
            .or(open_queues)
            .unwrap_or(QUEUES_DEFAULT);
        let digests = args.digests.or(saved.as_ref().and_then(|saved| saved.digests));
        let former = host.transport(link.key()).or(saved.map(|saved| saved.transport));
        let transport = args.transport.or(former).unwrap_or_default();
        let was_mapped = host.device(link.key()).is_some();
        let spec = self.host_spec(&host, Some(link.key()), &plain, transport).await?;
        let own = spec.host.public();
        let attached = self
            .attach_for_mapping(name, &spec, transport, args.shared)
            .await?;
        let connected: Result<_> = async {
            let (mut target, tls_key) = target(attached, &spec.host, transport)?;
            if target.subnqn != wanted.subnqn {
                return Err(anyhow!("{name} was replaced meanwhile; repeat the command").into());
            }
            target.io_queues = Some(queues);
            target.digests = digests;
            target.is_raw = true;
            if !was_mapped {
                self.detach_own(&wanted.subnqn, &plain, Some(&own)).await?;
            }
            let device = connect(&host, link.key(), &target, tls_key.as_deref())?;
            link.set(&device)?;
            page_cache::forget(&device)?;
            Ok((device, target, tls_key))
        }
        .await;
        if connected.is_err()
            && !was_mapped
            && disconnect(&host, &link).is_ok()
            && !wanted.hosts.contains(&own)
        {
            let _ = self.detach_hosts(&wanted.subnqn, |host| *host == own).await;
        }
        let (device, target, tls_key) = connected?;
        let missing = warn_of_missing_paths(&host, link.key());
        // Repeating the command updates the addresses and secrets of a persistent mapping.
        let installed = is_persistent.then(|| {
            let state_dir = resolved(&connection.state_dir)?;
            SavedMapping {
                state_dir,
                target,
                tls_key,
                hardware: super::identity::hardware(),
            }
            .install(&link)
        });
        helper::spawn_repairer(&host, link.key(), connection, false)?;
        installed
            .transpose()
            .context("the volume is mapped, but may not be after a reboot")?;
        let size_bytes = host.grow(link.key(), wanted.size_bytes)?;

        let result = json!({
            "volume": name, "host": own, "path": link.key(), "device": device, "size_bytes": size_bytes,
            "persistent": is_persistent, "missing_paths": missing,
        });
        self.output.one(&result, |_| {
            let mut text = format!("{name} is mapped as {} ({})\n", link.key(), device.display());
            if is_persistent {
                text += &format!("{} maps it at each boot\n", Unit::of_mapping(&link).name());
            }
            text
        });
        Ok(())
    }

    /// Removes the mappings `conflicts` for the sake of `wanted`. The cluster is asked first, so that a refusal changes nothing.
    async fn replace(
        &self,
        host: &Host,
        conflicts: &[Link],
        wanted: &Subsystem<'_>,
        args: &MapArgs,
    ) -> Result<()> {
        let transport = args.transport.unwrap_or_default();
        let spec = self.host_spec(host, None, &plain_nqn(None)?, transport).await?;
        let own = spec.host.public();
        let attached = self
            .attach_for_mapping(&wanted.name, &spec, transport, args.shared)
            .await?;
        let removed: Result<()> = async {
            target(attached, &spec.host, transport)?;
            for other in conflicts {
                self.remove_mapping(host, other).await?;
            }
            Ok(())
        }
        .await;
        if removed.is_err() && !wanted.hosts.contains(&own) {
            let _ = self.detach_hosts(&wanted.subnqn, |host| *host == own).await;
        }
        removed
    }

    async fn attach_for_mapping(
        &self,
        name: &str,
        spec: &HostSpec,
        transport: TransportType,
        is_shared: bool,
    ) -> Result<HostAttachment> {
        self.client
            .check_transport(Reference::parse(name)?.volume, &spec.host, transport)
            .await?;
        let spec = HostSpec {
            shared: Some(is_shared),
            ..spec.clone()
        };
        Ok(self.client.attach_host(name, spec).await?)
    }

    /// Revokes the access of the hosts that `is_meant` selects to a subsystem, whatever name the subsystem has by now.
    async fn detach_hosts(&self, subnqn: &Nqn, is_meant: impl Fn(&Nqn) -> bool) -> weft_client::Result<()> {
        let map = self.client.map_of(&Scope::of_subsystem(subnqn)).await?;
        let Some(found) = subsystems(&map).find(|found| found.subnqn == *subnqn) else {
            return Ok(());
        };
        for host in found.hosts.iter().filter(|host| is_meant(host)) {
            let detached = match found.name.split_once('@') {
                Some((volume, snapshot)) => {
                    self.client.detach_snapshot(volume, snapshot, host.as_str()).await
                }
                None => self.client.detach_host(&found.name, host.as_str()).await,
            };
            match detached {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Revokes the access that the machine `plain` has to a subsystem under any of its names, except `kept`.
    pub(super) async fn detach_own(
        &self,
        subnqn: &Nqn,
        plain: &Nqn,
        kept: Option<&Nqn>,
    ) -> weft_client::Result<()> {
        if kept.is_none() {
            self.client
                .check_no_namesake(
                    &self.client.map_of(&Scope::of_subsystem(subnqn)).await?,
                    subnqn,
                    plain,
                )
                .await?;
        }
        self.detach_hosts(subnqn, |host| host.plain() == *plain && Some(host) != kept)
            .await
    }

    /// Detaches this machine after it has disconnected a device that had the name `in_use`. If that name has lost its
    /// access, any other name of this machine is a clone's, and stays.
    pub(super) async fn give_up_access(
        &self,
        subnqn: &Nqn,
        plain: &Nqn,
        in_use: Option<&Nqn>,
    ) -> weft_client::Result<()> {
        let map = self.client.map_of(&Scope::of_subsystem(subnqn)).await?;
        if in_use.is_some_and(|own| !super::is_allowed(&map, subnqn, own)) {
            return Ok(());
        }
        self.detach_own(subnqn, plain, None).await
    }

    /// Removes a mapping with its unit, and detaches this machine. Returns `false` if there was no such mapping.
    async fn remove_mapping(&self, host: &Host, link: &Link) -> Result<bool> {
        let Some(subnqn) = subnqn_of(host, link)? else {
            link.remove()?;
            return Ok(false);
        };
        let _volume_lock = weft_host::lock_subsystem(&subnqn)?;
        let saved = SavedMapping::load(link)?.map(|saved| saved.target);
        let plain = plain_nqn(saved.as_ref())?;
        let in_use = name_in_use(host, link.key(), &plain);
        disconnect(host, link)?;
        if saved.is_some() {
            Unit::of_mapping(link).remove()?;
            // The unit may have connected the volume before it was stopped.
            disconnect(host, link)?;
        }
        self.give_up_access(&subnqn, &plain, in_use.as_ref()).await?;
        Ok(true)
    }

    pub(crate) async fn unmap_volume(&self, args: UnmapArgs) -> Result<()> {
        let (link, _lock) = args.mapping.locked_link()?;
        let MappingArgs { name, connection, .. } = &args.mapping;
        let host = connection.host()?;
        if link.name() != name {
            self.check_belongs(&host, &link, name).await?;
        }
        let mut write_error = None;
        if args.force {
            host.abort(link.key())?;
        } else if let Some(device) = host.device(link.key()) {
            check_closed(&link, &device)?;
            write_error = page_cache::take_write_error(&device);
        }
        if let Some(subnqn) = host.subnqn(link.key()).filter(|_| write_error.is_some()) {
            self.record_lost_writes(&host, connection, &subnqn).await?;
        }
        let removed = self.remove_mapping(&host, &link).await;
        if let Some(error) = write_error {
            return Err(super::lost_writes::report(link.key(), &error).into());
        }
        let was_mapped = removed?;
        if !was_mapped {
            self.detach_unmapped(&host, &link, name).await?;
        }
        let result = json!({ "volume": name, "path": link.key(), "was_mapped": was_mapped });
        let verb = if was_mapped {
            "is unmapped"
        } else {
            "was not mapped"
        };
        self.output.one(&result, |_| format!("{} {verb}\n", link.key()));
        Ok(())
    }

    /// Refuses if the cluster knows the subsystem of `link` under another name than `name`. An unmap must also work without
    /// the cluster, and after the volume was deleted.
    async fn check_belongs(&self, host: &Host, link: &Link, name: &str) -> anyhow::Result<()> {
        let Some(subnqn) = subnqn_of(host, link)? else {
            return Ok(());
        };
        if let Ok(map) = self.client.map_of(&Scope::of_subsystem(&subnqn)).await
            && let Some(found) = subsystems(&map).find(|found| found.subnqn == subnqn)
        {
            ensure!(
                found.name == name,
                "{} belongs to {}, and not to {name}; to unmap that device, run `weft volume unmap {}`",
                link.key(),
                found.name,
                link.name()
            );
        }
        Ok(())
    }

    /// Revokes the access that a reboot, or an unmap that could not reach the cluster, has left.
    async fn detach_unmapped(&self, host: &Host, link: &Link, name: &str) -> Result<()> {
        let map = self.client.map_with(name).await?;
        let found = subsystem_named(&map, name)?;
        let _volume_lock = weft_host::lock_subsystem(&found.subnqn)?;
        if let Some(key) = host.name_of(&found.subnqn) {
            let advice = Link::of_key(&key)
                .map_or("is mounted; run `weft volume unmount`".to_owned(), |other| {
                    format!("is mapped as {key}; add --as {}", other.name())
                });
            return Err(anyhow!("{name} {advice}").into());
        }
        host.check_no_other_user(link.key(), &found.subnqn)?;
        self.detach_own(&found.subnqn, &plain_nqn(None)?, None).await?;
        // An earlier attempt may have ended before the volume's owner confirmed its detach.
        Ok(self
            .client
            .wait_for_withdrawals(&map, |volume| volume.subnqn == found.subnqn)
            .await?)
    }
}
