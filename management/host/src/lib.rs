//! Volumes as block devices and file systems of a Linux host, for the CSI driver, `weft volume mount` and `weft volume map`.
//!
//! A [`Host`] connects a volume by one of two methods: the kernel's NVMe/TCP host with multipath (`kernel`), or a loop
//! device over a FUSE file that Weft's own initiator serves (`fuse`, [`export`]). Each step can be repeated, and finds what
//! an interrupted one has left from the kernel's own tables. All of it blocks, and needs root.
//!
//! A [`view`] mounts a disk that cannot be written, such as a backup.
//!
//! A [`Repairer`] keeps the kernel's paths in step with the cluster.
//!
//! This crate never calls the cluster's control plane.

pub mod check;
pub mod export;
pub mod filesystem;
pub mod format;
mod fuse;
mod kernel;
mod keyring;
pub mod links;
pub mod loop_device;
pub mod mounts;
pub mod page_cache;
mod paths;
mod record;
mod repair;
pub mod superblock;
pub mod tools;
pub mod trim;
pub mod users;
pub mod view;

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use weft_auth::TlsPsk;
use weft_proto::fabrics::TransportType;
use weft_proto::id::HostId;
use weft_proto::nqn::Nqn;
use weft_proto::tcp::Digests;

pub use paths::identity;
use record::Record;
pub use repair::Repairer;

/// Time for a device to appear, or to show a new size. It outlasts a failover.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(45);

/// Has an empty file for each subsystem and each link that was used since the boot.
const LOCKS: &str = "/run/weft-locks";

/// Paths of a volume: more than it can lose nodes, and few enough for a large cluster.
pub const PATHS_MAX: usize = 8;

/// How a host reaches a volume.
#[derive(Clone, Serialize, Deserialize)]
pub struct Target {
    /// The volume's subsystem.
    pub subnqn: Nqn,
    /// The host's own name.
    pub host: Nqn,
    /// One for each path, the owner's first. [`PATHS_MAX`] are used, among them the first and this machine's.
    pub addresses: Vec<SocketAddr>,
    /// The transport that reaches the addresses.
    #[serde(default, skip_serializing_if = "TransportType::is_tcp")]
    pub transport: TransportType,
    /// The DH-HMAC-CHAP host secret, which the caller has checked.
    pub dhchap_secret: Option<String>,
    /// The controller secret, likewise.
    pub dhchap_ctrl_secret: Option<String>,
    /// The most I/O queues on each of the kernel's paths. `None` for a queue on each CPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub io_queues: Option<u16>,
    /// Whether the subsystem is a snapshot. The kernel's NVMe host learns that by itself, and a loop device does not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_read_only: bool,
    /// The digests of paths without TLS, if an operator has chosen them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digests: Option<Digests>,
    /// Whether programs use the device itself, and no file system of this machine.
    #[serde(skip)]
    pub is_raw: bool,
}

/// Linux refuses two identifiers for one host NQN, so the identifier follows from the NQN.
fn hostid(host: &Nqn) -> HostId {
    HostId(Sha256::digest(host.as_str())[..16].try_into().expect("16 bytes"))
}

/// How volumes are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// The kernel if it has NVMe/TCP, and otherwise FUSE.
    Auto,
    /// The kernel's NVMe/TCP host.
    Kernel,
    /// A loop device over a FUSE file.
    Fuse,
}

/// One way to get a block device for a subsystem.
trait Connector {
    /// Opens the paths that are missing. The device may appear later.
    fn connect(&self, target: &Target, tls_key: Option<&TlsPsk>) -> anyhow::Result<()>;

    /// Returns the digests of a new connection for which no operator has chosen any.
    fn default_digests(&self, _: &Target) -> Digests {
        Digests::ALL
    }

    /// Returns the subsystem's block device, if this connector has one.
    fn device(&self, subnqn: &Nqn) -> Option<PathBuf>;

    /// Has the device take on the volume's present size.
    fn rescan(&self, subnqn: &Nqn) -> anyhow::Result<()>;

    /// Says what is wrong with a device that this connector has, and that should have the `wanted` paths.
    fn problem(&self, subnqn: &Nqn, wanted: &[SocketAddr]) -> Option<String>;

    /// Fails the I/O of a device that this connector has, from now on.
    fn abort(&self, subnqn: &Nqn) -> anyhow::Result<()> {
        self.disconnect(subnqn)
    }

    /// Removes whatever this connector has of the subsystem.
    fn disconnect(&self, subnqn: &Nqn) -> anyhow::Result<()>;
}

/// This machine. Callers do not work on one volume from two threads at once.
pub struct Host {
    /// Has a [`Record`] for each connected volume.
    directory: PathBuf,
    method: Method,
    fuse: fuse::Fuse,
}

impl Host {
    /// `directory` holds what belongs to the connections, and need not outlast a reboot. `exporter` is a program and its
    /// arguments, which with a path as a further one runs [`export::run`].
    pub fn new(directory: &Path, method: Method, exporter: Vec<std::ffi::OsString>) -> anyhow::Result<Self> {
        let made = std::os::unix::fs::DirBuilderExt::mode(fs::DirBuilder::new().recursive(true), 0o700)
            .create(directory);
        let directory = made
            .and_then(|()| directory.canonicalize())
            .with_context(|| format!("cannot create {}", directory.display()))?;
        Ok(Self {
            fuse: fuse::Fuse {
                directory: directory.clone(),
                exporter,
            },
            directory,
            method,
        })
    }

    /// Checks that this machine has what it needs to connect volumes.
    pub fn check_ready(&self) -> anyhow::Result<()> {
        ensure!(
            self.directory.is_dir(),
            "the directory {} is gone; restart this process",
            self.directory.display()
        );
        ensure!(rustix::process::geteuid().is_root(), "mounts need root");
        match self.method {
            Method::Kernel => kernel::check_ready(TransportType::Tcp),
            Method::Auto if kernel::is_available(TransportType::Tcp) => {
                kernel::check_ready(TransportType::Tcp)
            }
            Method::Auto | Method::Fuse => fuse::check_ready(),
        }
    }

    /// Returns the directory of the connections.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    fn record(&self, volume: &str) -> Record {
        Record(self.directory.join(format!("{}.nqn", file_name(volume))))
    }

    /// Returns the subsystem that was connected under the name `volume`.
    #[must_use]
    pub fn subnqn(&self, volume: &str) -> Option<Nqn> {
        self.record(volume).subnqn()
    }

    /// Returns the host NQN with which `volume` is connected, if that was recorded.
    #[must_use]
    pub fn host_nqn(&self, volume: &str) -> Option<Nqn> {
        fs::read_to_string(self.record(volume).host_file())
            .ok()?
            .parse()
            .ok()
    }

    /// Returns a random text that only root can read, and that is another after each boot.
    pub fn boot_key(&self) -> anyhow::Result<String> {
        let file = self.directory.join("boot-key");
        let read = || {
            let mut options = fs::File::options();
            let mut stored = options
                .read(true)
                .append(true)
                .create(true)
                .mode(0o600)
                .open(&file)?;
            stored.lock()?;
            let mut key = std::io::read_to_string(&stored)?;
            if key.is_empty() {
                key = fs::read_to_string("/proc/sys/kernel/random/uuid")?;
                stored.write_all(key.as_bytes())?;
            }
            // The directory may be on a disk.
            std::io::Result::Ok(key + &fs::read_to_string("/proc/sys/kernel/random/boot_id")?)
        };
        read().with_context(|| format!("cannot read {}", file.display()))
    }

    /// Returns the names of the connected volumes.
    #[must_use]
    pub fn volumes(&self) -> Vec<String> {
        let files =
            tools::entries(&self.directory).filter(|file| file.extension().is_some_and(|own| own == "name"));
        let names = files.filter_map(|file| fs::read_to_string(file).ok());
        names.filter(|name| self.device(name).is_some()).collect()
    }

    /// Returns the number of I/O queues on the kernel's paths to a volume.
    #[must_use]
    pub fn io_queues(&self, volume: &str) -> Option<u16> {
        self.kernel_paths(volume)
            .iter()
            .filter_map(kernel::Controller::io_queues)
            .max()
    }

    /// Whether the kernel would connect a new volume over `transport`.
    fn uses_kernel(&self, transport: TransportType) -> bool {
        match self.method {
            Method::Kernel => true,
            Method::Auto => !transport.is_tcp() || kernel::is_available(TransportType::Tcp),
            Method::Fuse => false,
        }
    }

    /// Whether a new connection over `transport` can prove a DH-HMAC-CHAP secret.
    #[must_use]
    pub fn can_authenticate(&self, transport: TransportType) -> bool {
        !self.uses_kernel(transport) || kernel::is_available(transport) && kernel::can_authenticate()
    }

    /// Returns the name under which a subsystem was connected. Its volume may have been renamed since.
    #[must_use]
    pub fn name_of(&self, subnqn: &Nqn) -> Option<String> {
        let files =
            tools::entries(&self.directory).filter(|file| file.extension().is_some_and(|own| own == "nqn"));
        let mut own = files
            .map(Record)
            .filter(|record| record.subnqn().as_ref() == Some(subnqn));
        own.find_map(|record| fs::read_to_string(record.name_file()).ok())
    }

    /// Checks that no file system or mapping of this machine uses a subsystem, except through the device of `volume`. Another
    /// directory or name may have a second device, with a cache of its own.
    pub fn check_no_other_user(&self, volume: &str, subnqn: &Nqn) -> anyhow::Result<()> {
        let own = self.device(volume);
        let mut devices = fuse::all_devices(subnqn);
        devices.extend(kernel::Kernel.device(subnqn));
        devices.retain(|device| Some(device) != own.as_ref());
        for device in devices {
            if let Some(link) = links::leading_to(&device) {
                bail!("the volume is mapped as {}; unmap it first", link.display());
            }
            ensure!(
                !mounts::is_claimed(&device),
                "the volume is in use as {0}, which another --state-dir or a former name has connected; see \
                 `findmnt {0}`, and unmount it with those",
                device.display()
            );
        }
        Ok(())
    }

    /// Both are asked, because the method may have changed since a volume was connected.
    fn connectors(&self) -> [&dyn Connector; 2] {
        [&kernel::Kernel, &self.fuse]
    }

    fn find(&self, volume: &str) -> Option<(&dyn Connector, Nqn, PathBuf)> {
        let subnqn = self.subnqn(volume)?;
        self.connectors()
            .into_iter()
            .find_map(|connector| Some((connector, subnqn.clone(), connector.device(&subnqn)?)))
    }

    /// Connects the volume that the caller knows as `volume`, and returns its block device.
    ///
    /// # Errors
    /// No path can be opened, or another volume of that name is connected.
    pub fn connect(&self, volume: &str, target: &Target) -> anyhow::Result<PathBuf> {
        self.connect_with_tls(volume, target, None)
    }

    /// Like [`Self::connect`], for a host that may have a TLS key. The kernel's paths with other secrets are replaced.
    pub fn connect_with_tls(
        &self,
        volume: &str,
        target: &Target,
        tls_key: Option<&TlsPsk>,
    ) -> anyhow::Result<PathBuf> {
        let connector: &dyn Connector = match self.find(volume) {
            Some((_, other, device)) if other != target.subnqn => {
                bail!(
                    "another volume of the name {volume} is still connected, as {}",
                    device.display()
                )
            }
            Some((connector, ..)) => connector,
            None if self.uses_kernel(target.transport) => &kernel::Kernel,
            None => &self.fuse,
        };
        // First, so that a disconnect finds the paths of an interrupted connect.
        let record = self.record(volume);
        if record.subnqn().as_ref() != Some(&target.subnqn) {
            fs::write(&record.0, target.subnqn.as_str()).context("cannot record the connection")?;
        }
        let _lock = record.lock()?;
        fs::write(record.name_file(), volume).context("cannot record the connection")?;
        let open = kernel::addresses(&kernel::controllers(&target.subnqn));
        if connector.device(&target.subnqn).is_none() {
            record.set_digests(
                target
                    .digests
                    .unwrap_or_else(|| connector.default_digests(target)),
            )?;
        }
        let target = Target {
            digests: Some(record.digests()),
            addresses: paths::choose(&target.subnqn, &target.addresses, &open),
            ..target.clone()
        };
        record.set_paths(&target.addresses)?;
        // The new device may get the node of a device that has vanished.
        links::remove_outdated();
        connector.connect(&target, tls_key)?;
        record.set_host(&target.host)?;
        wait_for("the device to appear", || {
            Ok(connector.device(&target.subnqn).filter(|device| device.exists()))
        })
    }

    /// Checks that a volume is not connected with other digests than those `wanted`.
    ///
    /// # Errors
    /// The volume is connected with other digests.
    pub fn check_digests(&self, volume: &str, wanted: Option<Digests>) -> anyhow::Result<()> {
        ensure!(
            self.device(volume).is_none()
                || wanted.is_none_or(|wanted| wanted == self.record(volume).digests()),
            "{volume} is connected with other digests; unmount or unmap it before you change --digests"
        );
        Ok(())
    }

    /// Returns the block device of a connected volume.
    #[must_use]
    pub fn device(&self, volume: &str) -> Option<PathBuf> {
        self.find(volume).map(|(_, _, device)| device)
    }

    /// Returns the transport of a volume that the kernel has connected.
    #[must_use]
    pub fn transport(&self, volume: &str) -> Option<TransportType> {
        let (_, subnqn, _) = self.find(volume)?;
        kernel::controllers(&subnqn)
            .first()
            .map(kernel::Controller::transport)
    }

    /// Whether the block device of a connected volume has this device number.
    #[must_use]
    pub fn has_device(&self, volume: &str, number: u64) -> bool {
        self.device(volume)
            .is_some_and(|device| mounts::device_number(&device).is_ok_and(|own| own == number))
    }

    /// Waits until a volume's device has at least `bytes`, and returns its size.
    pub fn grow(&self, volume: &str, bytes: u64) -> anyhow::Result<u64> {
        let (connector, subnqn, device) = self.find(volume).context("the volume is not connected")?;
        wait_for(&format!("the device to have {bytes} bytes"), || {
            connector.rescan(&subnqn)?;
            Ok(Some(mounts::device_bytes(&device)?).filter(|size| *size >= bytes))
        })
    }

    /// Says what is wrong with a volume's connection. It sends no I/O, so it returns even if the volume hangs.
    #[must_use]
    pub fn problem(&self, volume: &str) -> Option<String> {
        match self.find(volume) {
            Some((connector, subnqn, _)) => connector.problem(&subnqn, &self.record(volume).paths()),
            None => Some("the volume is not connected".to_owned()),
        }
    }

    /// Returns the paths that the kernel should have to a volume, and that are not live.
    #[must_use]
    pub fn missing_paths(&self, volume: &str) -> Vec<SocketAddr> {
        let mut controllers = self.kernel_paths(volume);
        if controllers.is_empty() {
            return Vec::new();
        }
        controllers.retain(kernel::Controller::is_live);
        kernel::unopened(&controllers, &self.record(volume).paths())
    }

    fn kernel_paths(&self, volume: &str) -> Vec<kernel::Controller> {
        self.subnqn(volume)
            .map_or_else(Vec::new, |subnqn| kernel::controllers(&subnqn))
    }

    /// Returns a file for the log of a volume's [`Repairer`], which a disconnect removes. `None` unless the kernel has the
    /// volume: a FUSE exporter repairs its own paths.
    #[must_use]
    pub fn repair_log(&self, volume: &str) -> Option<PathBuf> {
        (!self.kernel_paths(volume).is_empty()).then(|| self.record(volume).log_file())
    }

    /// Fails all I/O of a volume, so that its file system can be unmounted without the cluster.
    pub fn abort(&self, volume: &str) -> anyhow::Result<()> {
        let _lock = self.record(volume).lock()?;
        self.find(volume)
            .map_or(Ok(()), |(connector, subnqn, _)| connector.abort(&subnqn))
    }

    /// Disconnects a volume, if it is connected.
    ///
    /// # Errors
    /// Its device is still mounted.
    pub fn disconnect(&self, volume: &str) -> anyhow::Result<()> {
        let record = self.record(volume);
        let _lock = record.lock()?;
        if let Some(device) = self.device(volume) {
            ensure!(
                !mounts::is_claimed(&device),
                "{} is still mounted or in use; unmount it first",
                device.display()
            );
        }
        if let Some(subnqn) = self.subnqn(volume) {
            self.connectors()
                .into_iter()
                .try_for_each(|connector| connector.disconnect(&subnqn))?;
        }
        record.remove()
    }

    /// Notes the options with which a volume has been mounted, until the volume is disconnected.
    pub fn note_mount_options(&self, volume: &str, options: &str) -> anyhow::Result<()> {
        fs::write(self.record(volume).options_file(), options).context("cannot record the mount's options")
    }

    /// Returns what [`Self::note_mount_options`] has noted.
    #[must_use]
    pub fn mount_options(&self, volume: &str) -> Option<String> {
        fs::read_to_string(self.record(volume).options_file()).ok()
    }

    /// Notes where a volume is about to be mounted. The note lasts until the volume is disconnected.
    pub fn set_last_user(&self, volume: &str, path: &Path) -> anyhow::Result<()> {
        fs::write(
            self.record(volume).user_file(),
            path.as_os_str().as_encoded_bytes(),
        )
        .context("cannot record the mount")
    }

    /// Returns the last path that [`Self::set_last_user`] has noted.
    #[must_use]
    pub fn last_user(&self, volume: &str) -> Option<PathBuf> {
        fs::read_to_string(self.record(volume).user_file())
            .ok()
            .map(PathBuf::from)
    }
}

/// Waits for other processes of this machine that work on a subsystem, whichever directory they use. Keeps them away until
/// the file is dropped.
pub fn lock_subsystem(subnqn: &Nqn) -> anyhow::Result<fs::File> {
    lock(subnqn.as_str())
}

fn lock(name: &str) -> anyhow::Result<fs::File> {
    let path = Path::new(LOCKS).join(file_name(name));
    let lock = || {
        std::os::unix::fs::DirBuilderExt::mode(fs::DirBuilder::new().recursive(true), 0o700).create(LOCKS)?;
        let file = fs::File::create(&path)?;
        file.lock().map(|()| file)
    };
    lock().with_context(|| format!("cannot lock {}", path.display()))
}

/// Returns a name for a file that belongs to `text`, which may have any characters and any length.
fn file_name(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..12])
}

fn wait_for<T>(what: &str, mut poll: impl FnMut() -> anyhow::Result<Option<T>>) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        if let Some(found) = poll()? {
            return Ok(found);
        }
        ensure!(
            started.elapsed() < DEVICE_TIMEOUT,
            "waited {} s for {what}",
            DEVICE_TIMEOUT.as_secs()
        );
        std::thread::sleep(
            (started.elapsed() / 4).clamp(Duration::from_millis(10), Duration::from_millis(500)),
        );
    }
}
