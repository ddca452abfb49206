//! `weft volume mount` and `weft volume unmount`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use weft_client::{ErrorKind, HostAttachment, parse};
use weft_host::format::{self, Finding};
use weft_host::superblock::BLOCK_BYTES;
use weft_host::{Host, Method, Target, check, filesystem, mounts};
use weft_proto::nqn::Nqn;
use weft_state::Feature;
use weft_state::secrets::{Holder, Kind, SecretSet};

use super::values::one_of;
use super::{Result, Session};

/// How this machine connects volumes.
#[derive(Debug, Args)]
pub(crate) struct ConnectionArgs {
    /// How volumes become block devices: by the kernel's NVMe/TCP host, or by a loop device over a FUSE file, which is
    /// slower. `auto` takes the kernel if it can.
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
    /// Volume name.
    pub(crate) name: String,
    /// Where to mount it. It is created if it does not exist.
    pub(crate) directory: PathBuf,
    /// Create a file system of this type if the volume holds no data.
    #[arg(long, value_name = "TYPE", value_parser = one_of(weft_host::filesystem::TYPES.map(|kind| (kind, kind))))]
    pub(crate) mkfs: Option<&'static str>,
    /// Options for mount(8), separated by commas.
    #[arg(long, short)]
    pub(crate) options: Vec<String>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}

/// `weft volume unmount`
#[derive(Debug, Args)]
pub(crate) struct UnmountArgs {
    /// Volume name.
    pub(crate) name: String,
    /// Where it is mounted.
    pub(crate) directory: PathBuf,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}

impl ConnectionArgs {
    pub(super) fn host(&self) -> anyhow::Result<Host> {
        // The running program, even if its file has been replaced.
        let exporter = ["/proc/self/exe", "fuse-export"].map(Into::into);
        Host::new(&self.state_dir, self.attach, exporter.into()).context("--state-dir")
    }

    /// Also waits for other commands on this machine, until the file is dropped.
    fn locked_host(&self) -> anyhow::Result<(Host, std::fs::File)> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "mounts need root; run this with sudo"
        );
        let (host, lock) = (self.host()?, std::fs::File::open(&self.state_dir)?);
        lock.lock()?;
        Ok((host, lock))
    }
}

pub(super) fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// Returns this machine's host NQN for mounts. Its machine ID keeps two machines of one name apart.
fn own_nqn() -> anyhow::Result<Nqn> {
    let id = Sha256::digest([b"weft", &*std::fs::read("/etc/machine-id").unwrap_or_default()].concat());
    let id = u32::from_be_bytes([id[0], id[1], id[2], id[3]]);
    parse::nqn(&format!("nqn.2026-11.io.weft:host:{}:{id:08x}", host_name())).map_err(anyhow::Error::msg)
}

fn is_mounted_at(host: &Host, volume: &str, directory: &Path) -> bool {
    mounts::device_number(directory).is_ok_and(|number| host.has_device(volume, number))
}

fn check_and_mount(device: &Path, kind: &str, args: &MountArgs) -> anyhow::Result<()> {
    let MountArgs {
        directory, options, ..
    } = args;
    ensure!(
        !mounts::is_mount_point(directory)?,
        "{} has another mount; choose another directory",
        directory.display()
    );
    // A read-only mount is the way to save files from a file system that fails its check.
    let is_read_only = filesystem::has_option(options, "ro");
    if !is_read_only {
        check::before_writing(device, directory, kind, options)?;
    }
    filesystem::mount(device, directory, kind, options, is_read_only)
}

impl Session {
    pub(super) async fn mount(&self, args: MountArgs) -> Result<()> {
        let (name, nqn, (host, _lock)) = (&args.name, own_nqn()?, args.connection.locked_host()?);
        let (size, attached) = (
            self.client.volume(name).await?.info.size_bytes,
            self.client.attach_sole_host(name, &nqn).await?,
        );
        let mounted = self.connect_and_mount(&host, attached, &args).await;
        // The disconnect fails if an earlier mount is still there, which then keeps its access.
        if mounted.is_err() && host.disconnect(name).is_ok() {
            let _ = self.client.detach_host(name, &nqn).await;
        }
        let ((device, kind), directory) = (mounted?, &args.directory);
        if filesystem::TYPES.contains(&&*kind)
            && !mounts::is_read_only(directory)?
            && let Err(error) = host
                .grow(name, size)
                .and_then(|_| filesystem::grow(&device, directory))
        {
            eprintln!("weft: warning: the file system may be smaller than its volume: {error:#}");
        }
        let result = json!({ "volume": name, "host": nqn, "device": device, "filesystem": kind, "directory": directory.to_string_lossy() });
        self.output.one(&result, |_| {
            format!(
                "volume {name} is mounted at {} ({kind} on {})\n",
                directory.display(),
                device.display()
            )
        });
        Ok(())
    }

    /// Returns the device and the type of its file system.
    async fn connect_and_mount(
        &self,
        host: &Host,
        attached: HostAttachment,
        args: &MountArgs,
    ) -> Result<(PathBuf, String)> {
        let device = host.connect(&args.name, &self.target(attached).await?)?;
        let kind = self.find_or_create_filesystem(&device, args).await?;
        if is_mounted_at(host, &args.name, &args.directory) {
            if let Some(failure) = check::failure(&args.directory)? {
                return Err(anyhow!(failure).into());
            }
        } else {
            check_and_mount(&device, &kind, args)?;
        }
        Ok((device, kind))
    }

    async fn find_or_create_filesystem(&self, device: &Path, args: &MountArgs) -> Result<String> {
        let name = &args.name;
        let has_data = match format::examine(device)? {
            Finding::Content(kind) => return Ok(kind),
            Finding::Unfinished => false,
            Finding::MarkedBlank => self.has_data(name, device, BLOCK_BYTES).await?,
            Finding::Unknown => self.has_data(name, device, 0).await?,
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

    /// Whether a volume, of which this machine is the only host, has data from `offset` on.
    async fn has_data(&self, name: &str, device: &Path, offset: u64) -> Result<bool> {
        if self.client.map().await?.supports(Feature::Contents) {
            Ok(self.client.contents(name).await?.has_data(offset).await?)
        } else {
            Ok(format::scan_for_data(device)?)
        }
    }

    async fn target(&self, attached: HostAttachment) -> Result<Target> {
        let secrets = match attached.secrets.is_empty() {
            true => SecretSet::new(),
            false => {
                self.client
                    .reveal_secrets(&Holder::Host(attached.host.clone()))
                    .await?
                    .secrets
            }
        };
        let secret = |kind| secrets.get(&kind).map(|secret| secret.expose().to_owned());
        Ok(Target {
            subnqn: attached.subnqn,
            host: attached.host,
            addresses: attached.addresses,
            dhchap_secret: secret(Kind::Host),
            dhchap_ctrl_secret: secret(Kind::Controller),
        })
    }

    pub(super) async fn unmount(&self, args: UnmountArgs) -> Result<()> {
        let (name, directory, (host, _lock)) = (&args.name, &args.directory, args.connection.locked_host()?);
        if is_mounted_at(&host, name, directory) {
            mounts::unmount(directory)?;
        }
        host.disconnect(name)?;
        self.client.volume(name).await?;
        match self.client.detach_host(name, &own_nqn()?).await {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => self.output.one(&json!({ "volume": name }), |_| {
                format!("volume {name} is not mounted here any more\n")
            }),
        }
        Ok(())
    }
}
