//! `weft volume mount`, and the code that it shares with `unmount`, `map` and `unmap`.

mod helper;
mod identity;
mod lost_writes;
mod map;
mod persistent;
mod secret_file;
mod secure;
mod unit;
mod unmount;

use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use serde_json::json;
use weft_client::HostAttachment;
use weft_host::format::{self, Finding};
use weft_host::links::Link;
use weft_host::superblock::BLOCK_BYTES;
use weft_host::{Host, Method, Target, check, filesystem, mounts};
use weft_message::message;
use weft_proto::fabrics::TransportType;
use weft_proto::nqn::Nqn;
use weft_proto::tcp::Digests;
use weft_state::ClusterMap;
use weft_state::Scope;
use weft_state::secrets::Kind;

pub(crate) use self::helper::MountHelperCommand;
use self::identity::plain_nqn;
pub(crate) use self::map::{MapArgs, UnmapArgs};
use self::persistent::Saved;
use self::unit::Unit;
pub(crate) use self::unmount::UnmountArgs;
use super::values::{TRANSPORTS, one_of};
use super::{Result, Session};

/// The options for how this machine connects volumes.
#[derive(Debug, Args)]
pub(crate) struct ConnectionArgs {
    /// How volumes become block devices: through the kernel's NVMe/TCP host, or through a loop device over a FUSE file,
    /// which is slower. `auto` uses the kernel if possible.
    #[arg(long, value_name = "METHOD", default_value = "auto")]
    #[arg(value_parser = one_of([("auto", Method::Auto), ("kernel", Method::Kernel), ("fuse", Method::Fuse)]))]
    pub(crate) attach: Method,
    /// The directory for the records of connected volumes, and for FUSE files.
    #[arg(long, value_name = "DIR", default_value = "/run/weft-host")]
    pub(crate) state_dir: PathBuf,
}

/// `weft volume mount`
#[derive(Debug, Args)]
pub(crate) struct MountArgs {
    /// A volume, or a snapshot, which is mounted read-only.
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    pub(crate) name: String,
    /// The mount point. The directory is created if it does not exist.
    pub(crate) directory: PathBuf,
    /// Mount this partition read-only. A volume is shown as it is now, and its guest may keep running.
    #[arg(long, value_name = "NUMBER")]
    pub(crate) partition: Option<u32>,
    /// Create a file system of this type if the volume holds no data.
    #[arg(long, value_name = "TYPE", value_parser = one_of(weft_host::filesystem::TYPES.map(|kind| (kind, kind))))]
    pub(crate) mkfs: Option<&'static str>,
    /// Options for mount(8), separated by commas.
    #[arg(long, short)]
    pub(crate) options: Vec<String>,
    /// Mount the volume again at each boot, until `weft volume unmount`. Needs systemd and the kernel's NVMe/TCP host.
    #[arg(long)]
    pub(crate) persistent: bool,
    /// The transport to the nodes. rdma needs the kernel's NVMe host and rdma-core. Default: the transport that the
    /// volume is already mounted with, otherwise tcp.
    #[arg(long, value_parser = one_of(TRANSPORTS))]
    pub(crate) transport: Option<TransportType>,
    /// The checksums on NVMe/TCP paths without TLS. Choose `header` for a file system with the disks of virtual machines.
    /// Default: those that the volume is already mounted with, otherwise all.
    #[arg(long, value_parser = one_of(Digests::CHOICES))]
    pub(crate) digests: Option<Digests>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}

impl ConnectionArgs {
    pub(super) fn host(&self) -> anyhow::Result<Host> {
        // `/proc/self/exe` is the running binary, even if its file has been replaced.
        let exporter = ["/proc/self/exe", "fuse-export"].map(Into::into);
        Host::new(&self.state_dir, self.attach, exporter.into()).context("--state-dir")
    }

    /// Chooses the kernel's NVMe host for the persistent connection `local`.
    fn require_kernel(&mut self, local: &str) -> anyhow::Result<()> {
        let host = self.host()?;
        let is_fuse =
            self.attach == Method::Fuse || host.device(local).is_some() && host.repair_log(local).is_none();
        ensure!(
            !is_fuse,
            "a persistent mount or mapping cannot use FUSE; unmount or unmap the volume, and use --attach kernel"
        );
        self.attach = Method::Kernel;
        Ok(())
    }

    /// Like `host`, and takes the lock that serializes mount commands on this machine. Dropping the file releases the lock.
    fn locked_host(&self) -> anyhow::Result<(Host, std::fs::File)> {
        check_root("mounts")?;
        let (host, lock) = (self.host()?, std::fs::File::open(&self.state_dir)?);
        lock.lock()?;
        Ok((host, lock))
    }
}

pub(crate) fn check_root(what: &str) -> anyhow::Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "{what} need root; run this with sudo"
    );
    Ok(())
}

/// Refuses to treat the connection that this machine knows as `local` as a mount's, if it belongs to a mapping.
fn check_not_mapped(local: &str) -> anyhow::Result<()> {
    ensure!(
        Link::of_key(local).is_none(),
        "the volume is mapped as {local}; run `weft volume unmap` first"
    );
    Ok(())
}

pub(super) fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .unwrap_or_default()
        .trim()
        .to_owned()
}

fn is_mounted_at(host: &Host, volume: &str, directory: &Path) -> bool {
    mounts::device_number(directory).is_ok_and(|number| host.has_device(volume, number))
}

fn unmount_if_mounted(host: &Host, volume: &str, directory: &Path) -> anyhow::Result<()> {
    if is_mounted_at(host, volume, directory) {
        let _paused = weft_host::trim::pause(host, volume);
        mounts::unmount(directory)?;
    }
    Ok(())
}

/// Returns the absolute path under which a mount point is stored. The directory need not exist.
fn resolved(directory: &Path) -> anyhow::Result<PathBuf> {
    Ok(directory
        .canonicalize()
        .or_else(|_| std::path::absolute(directory))?)
}

fn connect(host: &Host, volume: &str, target: &Target, tls_key: Option<&str>) -> anyhow::Result<PathBuf> {
    let tls_key = tls_key
        .map(str::parse)
        .transpose()
        .ok()
        .context("malformed TLS key")?;
    host.connect_with_tls(volume, target, tls_key.as_ref())
}

fn warn_of_missing_paths(host: &Host, volume: &str) -> Vec<SocketAddr> {
    let missing = host.missing_paths(volume);
    for address in &missing {
        eprintln!("weft: warning: the path to {address} is down; it is added when that node can be reached");
    }
    missing
}

fn mount_if_needed(
    host: &Host,
    volume: &str,
    device: &Path,
    kind: &str,
    directory: &Path,
    options: &[String],
) -> anyhow::Result<()> {
    let is_read_only = filesystem::has_option(options, "ro");
    if is_mounted_at(host, volume, directory) {
        check::failure(directory)?.map_or(Ok(()), |failure| Err(anyhow!(failure)))?;
        ensure!(
            mounts::is_read_only(directory)? == is_read_only,
            "the volume is mounted {} at {}; unmount it first",
            if is_read_only { "for writing" } else { "read-only" },
            directory.display()
        );
        return Ok(());
    }
    ensure!(
        !mounts::is_mount_point(directory)?,
        "{} has another mount; choose another directory",
        directory.display()
    );
    // Skip the check for a read-only mount, so that files can be saved from a file system that fails its check.
    if !is_read_only {
        check::before_writing(device, directory, kind, options)?;
    }
    // With `_netdev`, systemd unmounts the file system before it stops the network and this server's agent.
    let all = [options, &["_netdev".to_owned()]].concat();
    filesystem::mount(device, directory, kind, &all, is_read_only)?;
    host.note_mount_options(volume, &options.join(","))
}

/// Waits until the device has the size `bytes`, then grows the file system to fill it. A failure only prints a warning.
fn grow(
    host: &Host,
    volume: &str,
    device: &Path,
    kind: &str,
    directory: &Path,
    bytes: u64,
) -> anyhow::Result<()> {
    if filesystem::TYPES.contains(&kind)
        && !mounts::is_read_only(directory)?
        && let Err(error) = host
            .grow(volume, bytes)
            .and_then(|_| filesystem::grow(device, directory))
    {
        eprintln!("weft: warning: the file system may be smaller than its volume: {error:#}");
    }
    Ok(())
}

/// A volume that is mounted.
struct Mounted {
    device: PathBuf,
    kind: String,
    target: Target,
    tls_key: Option<String>,
}

impl MountArgs {
    /// Refuses other options than those with which the volume is mounted at the directory.
    fn check_options(&self, host: &Host, local: &str) -> anyhow::Result<()> {
        ensure!(
            self.options.is_empty()
                || !is_mounted_at(host, local, &self.directory)
                || host
                    .mount_options(local)
                    .is_none_or(|former| former == self.options.join(",")),
            "the volume is mounted at {} with other options; unmount it first, or run `mount -o remount`",
            self.directory.display()
        );
        Ok(())
    }

    /// Checks `--persistent`, and returns the volume's persistent mount if it has one.
    fn check_persistent(&mut self, local: &str) -> anyhow::Result<Option<Saved>> {
        let saved = persistent::load(local)?;
        if self.persistent {
            let directory = resolved(&self.directory)?;
            persistent::check(local, &directory)?;
            if let Some(other) = saved.as_ref().filter(|saved| saved.directory != directory) {
                return Err(mounted_elsewhere(local, other));
            }
        }
        if self.persistent || saved.is_some() {
            self.connection.require_kernel(local)?;
        }
        Ok(saved)
    }
}

/// Whether the volume or the snapshot `subnqn` has `host` among its hosts.
fn is_allowed(map: &ClusterMap, subnqn: &Nqn, host: &Nqn) -> bool {
    map::subsystems(map).any(|found| found.subnqn == *subnqn && found.hosts.contains(host))
}

fn mounted_elsewhere(volume: &str, saved: &Saved) -> anyhow::Error {
    let directory = saved.directory.display();
    anyhow!("volume {volume} has a persistent mount at {directory}; unmount it there")
}

impl Session {
    pub(super) async fn mount(&self, mut args: MountArgs) -> Result<()> {
        if args.name.contains('@') || args.partition.is_some() {
            return self.mount_snapshot(args).await;
        }
        let (host, _lock) = args.connection.locked_host()?;
        let info = self.client.volume(&args.name).await?.info;
        // This machine's records use the name that the volume had when it was connected.
        let local = &host.name_of(&info.subnqn).unwrap_or_else(|| args.name.clone());
        check_not_mapped(local)?;
        let _volume_lock = weft_host::lock_subsystem(&info.subnqn)?;
        host.check_no_other_user(local, &info.subnqn)?;
        if let Some(device) = host
            .device(local)
            .filter(|_| host.subnqn(local).as_ref() != Some(&info.subnqn))
        {
            let device = device.display();
            return Err(anyhow!(
                "another volume of the name {local} is still connected, as {device}; unmount it first"
            )
            .into());
        }
        host.check_digests(local, args.digests)?;
        let saved = args.check_persistent(local)?;
        let host = args.connection.host()?;
        args.check_options(&host, local)?;
        let name = &args.name;
        let directory = &args.directory;
        let plain = plain_nqn(saved.as_ref().map(|saved| &saved.target))?;
        let former = host
            .transport(local)
            .or(saved.as_ref().map(|saved| saved.target.transport));
        let transport = args.transport.or(former).unwrap_or_default();
        let map = self.client.map_of(&Scope::of_subsystem(&info.subnqn)).await?;
        if identity::name_in_use(&host, local, &plain)
            .is_some_and(|own| !is_allowed(&map, &info.subnqn, &own))
        {
            host.disconnect(local).map_err(|_| {
                weft_client::Error::refused(format!(
                    "this machine was detached from volume {name}, and its mounted file system may be outdated"
                ))
                .with_hint(message!("run `weft volume unmount --force`, which drops what was not synced, and then mount it"))
            })?;
        }
        let spec = self.host_spec(&host, Some(local), &plain, transport).await?;
        self.check_no_lost_writes(&map, &host, &args.connection, &info.subnqn)
            .await?;
        let nqn = spec.host.public();
        self.client.check_transport(name, &nqn, transport).await?;
        let is_connected = host.device(local).is_some();
        if !is_connected {
            self.client.check_no_namesake(&map, &info.subnqn, &plain).await?;
            self.client.check_served(&info.subnqn).await?;
        }
        let attached = self.client.attach_host(name, spec.clone()).await?;
        if !is_connected {
            self.detach_own(&info.subnqn, &plain, Some(&nqn)).await?;
        }
        let digests = args
            .digests
            .or(saved.as_ref().and_then(|saved| saved.target.digests));
        let target = target(attached, &spec.host, transport)
            .map(|(target, tls_key)| (Target { digests, ..target }, tls_key));
        let mounted = self.connect_and_mount(&host, local, target, &args).await;
        // If an earlier mount still exists, the disconnect fails, and this host keeps its access to the volume.
        if mounted.is_err() && host.disconnect(local).is_ok() && saved.is_none() {
            let _ = self.client.detach_host(name, nqn.as_str()).await;
        }
        let Mounted {
            device,
            kind,
            target,
            tls_key,
        } = mounted?;
        grow(&host, local, &device, &kind, directory, info.size_bytes)?;
        let missing = warn_of_missing_paths(&host, local);

        // Repeating the command updates the addresses and secrets of a persistent mount.
        let place = if args.persistent {
            let former = saved.filter(|_| args.options.is_empty());
            let options = former.map_or_else(|| args.options.clone(), |saved| saved.options);
            Some((resolved(directory)?, options))
        } else {
            saved.map(|saved| (saved.directory, saved.options))
        };
        let mounted_at = resolved(directory)?;
        let is_persistent = place.as_ref().is_some_and(|(saved, _)| *saved == mounted_at);
        let stored = place.map_or(Ok(()), |(directory, options)| {
            let state_dir = resolved(&args.connection.state_dir)?;
            persistent::save(
                local,
                &Saved {
                    directory,
                    options,
                    state_dir,
                    target,
                    tls_key,
                    hardware: identity::hardware(),
                },
            )?;
            if args.persistent {
                Unit::of_mount(local).start()
            } else {
                Ok(())
            }
        });
        helper::spawn_repairer(&host, local, &args.connection, false)?;
        stored.context("the volume is mounted, but may not be after a reboot")?;

        let result = json!({
            "volume": name, "host": nqn, "device": device, "filesystem": kind,
            "directory": directory.to_string_lossy(), "persistent": is_persistent, "missing_paths": missing,
        });
        self.output.one(&result, |_| {
            let mut text = format!(
                "volume {name} is mounted at {} ({kind} on {})\n",
                directory.display(),
                device.display()
            );
            if is_persistent {
                text += &format!("{} mounts it at each boot\n", Unit::of_mount(local).name());
            }
            text
        });
        Ok(())
    }

    async fn connect_and_mount(
        &self,
        host: &Host,
        local: &str,
        target: anyhow::Result<(Target, Option<String>)>,
        args: &MountArgs,
    ) -> Result<Mounted> {
        let (target, tls_key) = target?;
        let device = connect(host, local, &target, tls_key.as_deref())?;
        let kind = self.find_or_create_filesystem(&device, args).await?;
        let directory = &args.directory;
        if args.persistent && std::fs::create_dir_all(directory).is_ok() {
            persistent::seal(directory);
        }
        let mounted = mount_if_needed(host, local, &device, &kind, directory, &args.options);
        if mounted.is_err() && args.persistent && persistent::load(local)?.is_none() {
            let _ = mounts::seal(directory, false);
        }
        mounted?;
        Ok(Mounted {
            device,
            kind,
            target,
            tls_key,
        })
    }

    async fn find_or_create_filesystem(&self, device: &Path, args: &MountArgs) -> Result<String> {
        let name = &args.name;
        let has_data = match format::examine(device)? {
            Finding::Content(kind) if ["dos", "gpt"].contains(&kind.as_str()) => {
                return Err(anyhow!(
                    "volume {name} has partitions; read one with --partition, or write to them after `weft volume map`"
                )
                .into());
            }
            Finding::Content(kind) => return Ok(kind),
            Finding::Unfinished => {
                let ranges = self.data_ranges(name, device).await?;
                if let Some(offset) = format::find_later_data(device, ranges)? {
                    return Err(anyhow!("volume {name} {}", format::later_data_refusal(offset)).into());
                }
                false
            }
            Finding::MarkedBlank => self.client.contents(name).await?.has_data(BLOCK_BYTES).await?,
            Finding::Unknown => self.client.contents(name).await?.has_data(0).await?,
        };
        if has_data {
            return Err(anyhow!(
                "volume {name} holds data but no known file system, so it is not formatted; connect it with \
                 `weft volume attach` and repair it with e2fsck or xfs_repair, or revert it to a snapshot"
            )
            .into());
        }
        let kind = args
            .mkfs
            .with_context(|| format!("volume {name} has no file system; create one with --mkfs ext4"))?;
        format::run(device, kind)?;
        Ok(kind.to_owned())
    }

    /// Returns the ranges of a volume that may hold data. This machine must be the volume's only host.
    async fn data_ranges(&self, name: &str, device: &Path) -> Result<Vec<Range<u64>>> {
        // The cluster does not know of writes that are still in this machine's page cache.
        std::fs::File::open(device)
            .and_then(|file| file.sync_all())
            .with_context(|| format!("cannot flush {}", device.display()))?;
        let contents = self.client.contents(name).await?;
        let mut ranges = Vec::new();
        let mut next = Some(0);
        while let Some(offset) = next {
            let (page, following) = contents.changes(None, offset).await?;
            ranges.extend(page.iter().map(|range| range.offset..range.offset + range.length));
            next = following;
        }
        Ok(ranges)
    }
}

/// Returns the connection settings for `attached`, with the host's secrets, and the host's TLS key. `own` is the name with
/// which the host connects.
fn target(
    attached: HostAttachment,
    own: &Nqn,
    transport: TransportType,
) -> anyhow::Result<(Target, Option<String>)> {
    let attached = attached.over(transport);
    let secrets = if attached.revealed.is_empty() && !attached.secrets.is_empty() {
        secret_file::read(&attached.host)?
    } else {
        attached.revealed
    };
    let secret = |kind| secrets.get(&kind).map(|secret| secret.expose().to_owned());
    let target = Target {
        subnqn: attached.subnqn,
        host: own.clone(),
        addresses: attached.addresses,
        transport,
        dhchap_secret: secret(Kind::Host),
        dhchap_ctrl_secret: secret(Kind::Controller),
        io_queues: None,
        is_read_only: attached.volume.contains('@'),
        digests: None,
        is_raw: false,
    };
    Ok((target, secret(Kind::TlsPsk)))
}
