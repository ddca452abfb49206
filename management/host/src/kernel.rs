//! The kernel's NVMe/TCP host.
//!
//! Paths are opened through `/dev/nvme-fabrics`, as `nvme connect` does. That keeps secrets off command lines.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_auth::TlsPsk;
use weft_proto::fabrics::TransportType;
use weft_proto::nqn::Nqn;
use weft_proto::tcp::Digests;

use crate::keyring::{self, Serial};
use crate::tools::{self, attribute, device_node, entries};
use crate::{Connector, Target, hostid, wait_for};

const FABRICS: &str = "/dev/nvme-fabrics";

/// Time for a node to accept a TCP connection. It allows for one lost packet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Kernel;

/// Loads the module if that is needed and possible.
pub(crate) fn is_available(transport: TransportType) -> bool {
    let module = format!("nvme_{transport}");
    let is_loaded = || Path::new("/sys/module").join(&module).exists() && Path::new(FABRICS).exists();
    is_loaded() || tools::run("modprobe", &[&format!("nvme-{transport}")]).is_ok() && is_loaded()
}

/// Whether the kernel has DH-HMAC-CHAP. Linux 6.1 takes and lists the option even if it was built without the feature, so
/// only its symbols tell. Call it after [`is_available`], which loads the modules.
pub(crate) fn can_authenticate() -> bool {
    let symbols = File::open("/proc/kallsyms").map(BufReader::new);
    let mut lines = symbols
        .into_iter()
        .flat_map(BufReader::lines)
        .map_while(Result::ok);
    lines.any(|line| line.split_whitespace().nth(2) == Some("nvme_auth_negotiate"))
}

pub(crate) fn check_ready(transport: TransportType) -> anyhow::Result<()> {
    let has_module = is_available(transport);
    match transport {
        TransportType::Tcp => ensure!(
            has_module,
            "this kernel has no NVMe/TCP; load the module nvme-tcp, or attach by FUSE"
        ),
        TransportType::Rdma => {
            ensure!(
                has_module,
                "this kernel has no NVMe over RDMA; load the module nvme-rdma"
            );
            // The paths follow the discovery log, which is read over the same transport.
            weft_rdma::Verbs::check(None)?;
        }
    }
    let has_multipath = attribute(Path::new("/sys/module/nvme_core/parameters"), "multipath") == "Y";
    ensure!(
        has_multipath,
        "NVMe multipath is off, so each path would be a disk of its own; boot with nvme_core.multipath=Y"
    );
    Ok(())
}

fn of_subsystem(class: &str, subnqn: &Nqn) -> Vec<PathBuf> {
    entries(class)
        .filter(|entry| attribute(entry, "subsysnqn") == subnqn.as_str())
        .collect()
}

/// One path, by its directory in sysfs.
pub(crate) struct Controller(PathBuf);

/// Returns the paths of a subsystem, the live ones first.
pub(crate) fn controllers(subnqn: &Nqn) -> Vec<Controller> {
    let mut all = Vec::from_iter(
        of_subsystem("/sys/class/nvme", subnqn)
            .into_iter()
            .map(Controller),
    );
    all.sort_by_cached_key(|controller| !controller.is_live());
    all
}

pub(crate) fn addresses(controllers: &[Controller]) -> Vec<SocketAddr> {
    controllers.iter().filter_map(Controller::address).collect()
}

/// Whether a kernel of this `release` waits as long as it says before it repeats a write on another path
/// (`docs/design/multipath.md`).
fn has_safe_failover(release: &str) -> bool {
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(str::parse::<u32>);
    matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if (major, minor) >= (5, 13))
}

/// Whether a subsystem with `controllers` may get a further path.
fn has_room(controllers: &[Controller]) -> bool {
    controllers.is_empty() || has_safe_failover(&rustix::system::uname().release().to_string_lossy())
}

/// Returns those of `wanted` that none of `controllers` has, and that this kernel may open beside them.
pub(crate) fn unopened(controllers: &[Controller], wanted: &[SocketAddr]) -> Vec<SocketAddr> {
    if !has_room(controllers) {
        return Vec::new();
    }
    let open = addresses(controllers);
    wanted
        .iter()
        .copied()
        .filter(|address| !open.contains(address))
        .collect()
}

impl Controller {
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        let text = attribute(&self.0, "address");
        let value = |key| text.split(',').find_map(|pair| pair.strip_prefix(key));
        Some(SocketAddr::new(
            value("traddr=")?.parse().ok()?,
            value("trsvcid=")?.parse().ok()?,
        ))
    }

    pub(crate) fn transport(&self) -> TransportType {
        match attribute(&self.0, "transport").as_str() {
            "rdma" => TransportType::Rdma,
            _ => TransportType::Tcp,
        }
    }

    /// Returns the number of the path's queues without the admin queue, once the path has I/O queues.
    pub(crate) fn io_queues(&self) -> Option<u16> {
        let all: u16 = attribute(&self.0, "queue_count").parse().ok()?;
        all.checked_sub(1).filter(|count| *count > 0)
    }

    pub(crate) fn is_live(&self) -> bool {
        attribute(&self.0, "state") == "live"
    }

    /// The kernel finds the namespace a moment after the connect has returned.
    fn ana_state(&self) -> Option<String> {
        let mut states = entries(&self.0).map(|child| attribute(&child, "ana_state"));
        states.find(|state| !state.is_empty())
    }

    /// Whether this path alone would keep the block device.
    pub(crate) fn is_usable(&self) -> bool {
        self.is_live() && self.ana_state().is_some()
    }

    pub(crate) fn is_optimized(&self) -> bool {
        self.ana_state().is_some_and(|state| state == "optimized")
    }

    pub(crate) fn access(&self) -> anyhow::Result<Access> {
        let value = |name| Some(attribute(&self.0, name)).filter(|text| !text.is_empty() && text != "none");
        let name = |name| {
            let nqn = value(name).and_then(|text| text.parse().ok());
            nqn.with_context(|| format!("{} has no {name}", self.0.display()))
        };
        // Older kernels show only the key in use.
        let tls_key = value("tls_configured_key").or_else(|| value("tls_key"));
        Ok(Access {
            subnqn: name("subsysnqn")?,
            host: name("hostnqn")?,
            transport: self.transport(),
            dhchap_secret: value("dhchap_secret"),
            dhchap_ctrl_secret: value("dhchap_ctrl_secret"),
            tls_key: tls_key.as_deref().and_then(keyring::parse_serial),
        })
    }

    /// Takes the host's name, which may have a key, and its secrets from the view of other users. Linux shows them to all.
    fn hide_access(&self) {
        for (name, mode) in [
            ("hostnqn", 0o400),
            ("dhchap_secret", 0o600),
            ("dhchap_ctrl_secret", 0o600),
        ] {
            // A kernel without authentication has no such file.
            let _ = fs::set_permissions(self.0.join(name), fs::Permissions::from_mode(mode));
        }
    }

    pub(crate) fn delete(&self) -> anyhow::Result<()> {
        let deleted = fs::write(self.0.join("delete_controller"), "1");
        if self.0.exists() {
            deleted.with_context(|| format!("cannot delete {}", self.0.display()))?;
        }
        Ok(())
    }
}

/// The names and secrets with which a path is opened.
#[derive(PartialEq, Eq)]
pub(crate) struct Access {
    pub(crate) subnqn: Nqn,
    pub(crate) host: Nqn,
    transport: TransportType,
    dhchap_secret: Option<String>,
    dhchap_ctrl_secret: Option<String>,
    tls_key: Option<Serial>,
}

impl Access {
    /// Returns the options of one path. Its timeouts are those of the lines that `weft volume attach` prints.
    fn options(
        &self,
        address: SocketAddr,
        io_queues: Option<u16>,
        digests: Digests,
    ) -> anyhow::Result<String> {
        // A path with new secrets is opened beside the one that it replaces.
        let mut options = format!(
            "transport={},traddr={},trsvcid={},hostid={},duplicate_connect,\
             keep_alive_tmo=5,reconnect_delay=2,ctrl_loss_tmo=-1",
            self.transport,
            address.ip(),
            address.port(),
            hostid(&self.host)
        );
        if let Some(count) = io_queues {
            options += &format!(",nr_io_queues={count}");
        }
        if self.transport.is_tcp() && self.tls_key.is_none() {
            options.extend(digests.header.then_some(",hdr_digest"));
            options.extend(digests.data.then_some(",data_digest"));
        }
        for (key, value) in [
            ("nqn", Some(self.subnqn.as_str())),
            ("hostnqn", Some(self.host.as_str())),
            ("dhchap_secret", self.dhchap_secret.as_deref()),
            ("dhchap_ctrl_secret", self.dhchap_ctrl_secret.as_deref()),
        ] {
            let Some(value) = value else { continue };
            // The kernel has no way to quote, so these would begin another option.
            ensure!(
                !value.contains([',', '\n', '\0']),
                "{key} has a comma or a line break, which Linux does not take"
            );
            options += &format!(",{key}={value}");
        }
        if let Some(key) = self.tls_key {
            // By its serial. The kernel's own search would also find the key of a volume with a longer name.
            options += &format!(",tls,keyring={},tls_key={key}", keyring::open()?);
        }
        Ok(options)
    }

    pub(crate) fn open(
        &self,
        address: SocketAddr,
        io_queues: Option<u16>,
        digests: Digests,
    ) -> anyhow::Result<()> {
        let options = self.options(address, io_queues, digests)?;
        let fabrics = File::options().write(true).open(FABRICS);
        let opened = fabrics.and_then(|mut file| file.write_all(options.as_bytes()));
        controllers(&self.subnqn).iter().for_each(Controller::hide_access);
        let needs = if self.tls_key.is_some() {
            " with TLS, which needs tlshd"
        } else if self.dhchap_secret.is_some() {
            // Linux 6.1 takes the option even if it was built without the feature.
            " with DH-HMAC-CHAP, which some kernels lack, such as Debian 12's"
        } else {
            ""
        };
        opened.with_context(|| format!("cannot connect to {address}{needs}"))
    }

    /// Checks that a node can be reached. Over TCP the kernel would try for minutes, and hold up all other connects of this
    /// machine. Over RDMA it gives up within seconds.
    pub(crate) fn probe(&self, address: SocketAddr) -> anyhow::Result<()> {
        if self.transport.is_tcp() {
            TcpStream::connect_timeout(&address, PROBE_TIMEOUT)
                .with_context(|| format!("cannot connect to {address}"))?;
        }
        Ok(())
    }

    /// Returns the subsystem's paths that have these secrets, and the others.
    fn controllers(&self) -> (Vec<Controller>, Vec<Controller>) {
        let all = controllers(&self.subnqn).into_iter();
        all.partition(|controller| controller.access().is_ok_and(|own| own == *self))
    }
}

impl Connector for Kernel {
    fn connect(&self, target: &Target, tls_key: Option<&TlsPsk>) -> anyhow::Result<()> {
        check_ready(target.transport)?;
        let tls_key = tls_key.map(|key| keyring::insert(key, &target.host, &target.subnqn));
        let access = Access {
            subnqn: target.subnqn.clone(),
            host: target.host.clone(),
            transport: target.transport,
            dhchap_secret: target.dhchap_secret.clone(),
            dhchap_ctrl_secret: target.dhchap_ctrl_secret.clone(),
            tls_key: tls_key.transpose()?,
        };
        let (current, outdated) = access.controllers();
        let mut missing = unopened(&current, &target.addresses);
        let mut failure = anyhow::anyhow!("the volume has no path");
        missing.retain(|address| access.probe(*address).map_err(|error| failure = error).is_ok());
        // A node learns a moment later than the caller that the host is allowed.
        let mut attempts = 0..4;
        while let Some(attempt) = attempts.next().filter(|_| !missing.is_empty()) {
            std::thread::sleep(Duration::from_millis(250) * attempt);
            missing.retain(|address| {
                has_room(&access.controllers().0)
                    && access
                        .open(*address, target.io_queues, target.digests.unwrap_or_default())
                        .map_err(|error| failure = error)
                        .is_err()
            });
        }
        let (current, _) = access.controllers();
        if current.is_empty() {
            return Err(failure.context("no path can be opened; the kernel's log says more"));
        }
        if !outdated.is_empty() {
            let is_usable = || Ok(current.iter().any(Controller::is_usable).then_some(()));
            wait_for("a path with the new secrets", is_usable)?;
            outdated.iter().try_for_each(Controller::delete)?;
            keyring::remove(&access.subnqn, access.tls_key);
        }
        Ok(())
    }

    /// The kernel sends from the buffer of a direct write, which a hypervisor's guest may change meanwhile.
    fn default_digests(&self, target: &Target) -> Digests {
        if target.is_raw {
            Digests::HEADER
        } else {
            Digests::ALL
        }
    }

    fn device(&self, subnqn: &Nqn) -> Option<PathBuf> {
        let mut children = of_subsystem("/sys/class/nvme-subsystem", subnqn)
            .into_iter()
            .flat_map(entries);
        children
            .find(|child| child.join("nsid").exists() && child.join("size").exists())
            .as_deref()
            .map(device_node)
    }

    fn rescan(&self, subnqn: &Nqn) -> anyhow::Result<()> {
        for controller in controllers(subnqn) {
            // One that is reconnecting scans when it is back.
            let _ = fs::write(controller.0.join("rescan_controller"), "1");
        }
        Ok(())
    }

    fn problem(&self, subnqn: &Nqn, wanted: &[SocketAddr]) -> Option<String> {
        let open = controllers(subnqn);
        let live = open.iter().filter(|controller| controller.is_live()).count();
        let all = open.len() + unopened(&open, wanted).len();
        (live < all || live == 0).then(|| format!("{live} of {all} paths are connected"))
    }

    fn disconnect(&self, subnqn: &Nqn) -> anyhow::Result<()> {
        controllers(subnqn).iter().try_for_each(Controller::delete)?;
        keyring::remove(subnqn, None);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_or_secret_can_add_an_option() {
        let mut access = Access {
            transport: TransportType::Tcp,
            subnqn: "nqn.s".parse().unwrap(),
            host: "nqn.h".parse().unwrap(),
            tls_key: None,
            dhchap_secret: Some("DHHC-1:00:a:".into()),
            dhchap_ctrl_secret: None,
        };
        let address = "[::1]:4420".parse().unwrap();
        let text = access.options(address, Some(4), Digests::ALL).unwrap();
        assert!(
            text.starts_with("transport=tcp,traddr=::1,trsvcid=4420,hostid="),
            "{text}"
        );
        assert!(
            text.ends_with(
                ",ctrl_loss_tmo=-1,nr_io_queues=4,hdr_digest,data_digest,nqn=nqn.s,hostnqn=nqn.h,dhchap_secret=DHHC-1:00:a:"
            ),
            "{text}"
        );
        access.subnqn = "nqn.s,traddr=::2".parse().unwrap();
        assert!(access.options(address, None, Digests::NONE).is_err());
    }

    #[test]
    fn kernels_before_5_13_get_one_path() {
        for release in ["5.13.0", "5.14.0-427.el9.x86_64", "6.1.0-50-amd64", "7.3-rc1"] {
            assert!(has_safe_failover(release), "{release}");
        }
        for release in ["5.12.19", "5.4.0-200-generic", "4.18.0-553.el8_10.x86_64", ""] {
            assert!(!has_safe_failover(release), "{release}");
        }
    }
}
