//! One NFS-Ganesha process, which exports one share. `docs/design/shares.md` has the reasons for its settings.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddrV4, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::process::{Pid, Signal};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};
use weft_proto::nqn::escape;
use weft_state::hosts::Network;
use weft_state::shares::ShareClient;

use crate::lock;

/// What the server needs to act for any user, to open files by handle, and to mark itself as part of the I/O path.
const CAPABILITIES: &str =
    "-all,+chown,+dac_override,+dac_read_search,+fowner,+fsetid,+setuid,+setgid,+sys_resource";

/// The longest time for which a new server waits for the clients of the former one.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The source ports of [`replies`]. They are privileged, and below those of Linux's NFS client.
const PROBE_PORTS: std::ops::Range<u16> = 560..580;

/// A call of NFS 4's procedure NULL without credentials, with its record mark (RFC 5531).
const NULL_CALL: [u32; 11] = [0x8000_0028, 1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0];

/// What the server logs once it enforces the exports of a reload.
const RELOADED: &str = "Reread exports complete";

/// The settings of one process.
pub(crate) struct Settings<'a> {
    /// The share's ID, by which clients recognise the server after a failover.
    pub(crate) id: &'a str,
    pub(crate) endpoint: SocketAddrV4,
    /// The exported directory.
    pub(crate) data: &'a Path,
    /// The directory of the clients' records.
    pub(crate) records: &'a Path,
    pub(crate) clients: &'a BTreeMap<Network, ShareClient>,
}

impl Settings<'_> {
    /// Returns the configuration file. The paths have no quotes or backslashes, which [`check_path`] refuses.
    ///
    /// NFS 4.2 is off, because Linux's reads (`READ_PLUS`) then fail with version 15.13, and no setting turns that call off.
    fn render(&self, plugins: Option<&Path>) -> String {
        let Self {
            id,
            endpoint,
            data,
            records,
            clients,
        } = self;
        // The first block that matches a client applies.
        let mut clients = Vec::from_iter(clients.iter());
        clients.sort_by_key(|(network, _)| std::cmp::Reverse(network.prefix_len()));
        let clients = String::from_iter(clients.into_iter().map(|(network, client)| {
            let access = if client.is_read_only { "RO" } else { "RW" };
            let squash = if client.trusts_root { "No_Root_Squash" } else { "Root_Squash" };
            format!("  CLIENT {{ Clients = {network}; Protocols = 4; Access_Type = {access}; Squash = {squash}; }}\n")
        }));
        let plugins = plugins.map(|directory| format!("Plugins_Dir = \"{}\";", directory.display()));
        format!(
            r#"NFS_CORE_PARAM {{
  Protocols = 4; Enable_UDP = false; Enable_NLM = false; Enable_RQUOTA = false; Enable_NFS_Stats = false;
  Bind_Addr = {address}; NFS_Port = {port}; RPC_Max_Connections = 4096; Allow_Set_Io_Flusher_Fail = true; {plugins}
}}
NFSv4 {{
  Minor_Versions = 1; Lease_Lifetime = 10; Grace_Period = {grace}; Max_Alive_Time_For_Expired_Client = 90;
  RecoveryBackend = fs_ng; RecoveryRoot = "{records}"; Server_Scope = "weft-{id}"; Server_Owner = "weft-{id}";
  Ip_Based_Client_Owner_Separation = true; UseGetpwnam = true; Only_Numeric_Owners = true;
}}
NFS_KRB5 {{ Active_krb5 = false; }}
GRPC {{ Grpc_Enable = false; }}
LOG {{
  Default_Log_Level = WARN; COMPONENTS {{ DBUS = FATAL; CONFIG = EVENT; }}
  FORMAT {{
    date_format = none; time_format = none; EPOCH = false; HOSTNAME = false; PROGNAME = false; PID = false; THREAD_NAME = false;
  }}
}}
EXPORT {{
  Export_Id = {export}; Path = "{data}"; Pseudo = "/"; FSAL {{ Name = VFS; }}
  Protocols = 4; Transports = TCP; SecType = sys; PrivilegedPort = true; Access_Type = None;
  Anonymous_Uid = 65534; Anonymous_Gid = 65534;
{clients}}}
"#,
            address = endpoint.ip(),
            port = endpoint.port(),
            export = export_id(id),
            grace = GRACE_PERIOD.as_secs(),
            plugins = plugins.unwrap_or_default(),
            records = records.display(),
            data = data.display(),
        )
    }
}

/// File handles contain this number. A copy of a share has the file system's UUID, and must not accept its source's handles.
fn export_id(share_id: &str) -> u32 {
    1 + share_id
        .bytes()
        .fold(0, |hash, byte| (hash * 257 + u32::from(byte)) % 65_521)
}

/// Checks that `path` can stand in a configuration file.
pub(crate) fn check_path(path: &Path) -> anyhow::Result<()> {
    let is_plain = |text: &str| !text.contains(|c: char| c.is_control() || "\"\\".contains(c));
    ensure!(
        path.to_str().is_some_and(is_plain),
        "NFS-Ganesha cannot use the path {path:?}; choose one without quotes and backslashes"
    );
    Ok(())
}

/// A running server. It is killed when the service ends.
pub(crate) struct Ganesha {
    child: Child,
    config: PathBuf,
    plugins: Option<PathBuf>,
    log: Arc<Log>,
}

/// What the server's log has said.
#[derive(Default)]
struct Log {
    last_line: Mutex<String>,
    is_reloading: AtomicBool,
}

impl Log {
    /// Copies the lines that matter into the service's log, until the server ends.
    fn follow(&self, lines: ChildStderr, share: &str) {
        for line in BufReader::new(lines).split(b'\n').map_while(Result::ok) {
            let line = escape(String::from_utf8_lossy(&line).trim());
            if line.contains(RELOADED) {
                self.is_reloading.store(false, Ordering::Relaxed);
            } else if !is_routine(&line) {
                tracing::info!(share, "NFS-Ganesha: {line}");
                // A backtrace follows the reason for an exit.
                if !line.contains(":gsh_libunwind") {
                    *lock(&self.last_line) = line;
                }
            }
        }
    }
}

/// Keeps this thread and its children from listing the machine's addresses, if the kernel has IPv6.
///
/// NFS-Ganesha 15.13 then uses an IPv6 socket, but parses `Bind_Addr` as IPv4 unless the machine has an IPv6 address, and so listens at
/// all addresses. Without netlink, glibc assumes that there is such an address.
fn hide_addresses() -> anyhow::Result<()> {
    if net::socket_with(
        AddressFamily::INET6,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )
    .is_err()
    {
        return Ok(());
    }
    let netlink = AddressFamily::NETLINK.as_raw().into();
    let is_netlink = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, netlink)?;
    let filter = SeccompFilter::new(
        [(libc::SYS_socket, vec![SeccompRule::new(vec![is_netlink])?])].into(),
        SeccompAction::Allow,
        SeccompAction::Errno(libc::EAFNOSUPPORT.unsigned_abs()),
        std::env::consts::ARCH.try_into()?,
    )?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?).context("cannot install a seccomp filter")
}

impl Drop for Ganesha {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Ganesha {
    /// Starts `program` with its files in `directory`. `epoch` must exceed that of the share's every earlier server.
    pub(crate) fn start(
        program: &Path,
        directory: &Path,
        settings: &Settings<'_>,
        epoch: u64,
        name: &str,
    ) -> anyhow::Result<Self> {
        let config = directory.join("ganesha.conf");
        // `unpack-ganesha` makes this directory. An installed program finds its own.
        let plugins = Some(program.with_file_name("plugins")).filter(|directory| directory.is_dir());
        plugins.as_deref().map_or(Ok(()), check_path)?;
        write_config(&config, settings, plugins.as_deref())?;
        let mut command = Command::new("setpriv");
        command
            .args([
                "--pdeathsig",
                "KILL",
                "--no-new-privs",
                "--bounding-set",
                CAPABILITIES,
            ])
            .arg(program);
        // With a node ID, the records do not depend on the host name.
        command.args([
            "-F",
            "-x",
            "-L",
            "STDERR",
            "-N",
            "WARN",
            "-I",
            "1",
            "-E",
            &epoch.to_string(),
        ]);
        command
            .arg("-f")
            .arg(&config)
            .arg("-p")
            .arg(directory.join("ganesha.pid"));
        // File handles contain the file system's UUID, and blkid's cache may have that of an earlier device.
        command
            .env("BLKID_FILE", "/dev/null")
            .env("DBUS_SYSTEM_BUS_ADDRESS", "unix:path=/dev/null");
        command
            .env_remove("NOTIFY_SOCKET")
            .current_dir("/")
            .process_group(0);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let log = Arc::<Log>::default();
        let written = Arc::clone(&log);
        let name = name.to_owned();
        let (sender, receiver) = mpsc::channel();
        // A thread keeps its filter for good, and the server ends with the thread that has started it.
        std::thread::spawn(move || {
            let mut spawned = hide_addresses().and_then(|()| command.spawn().context("cannot run setpriv"));
            let lines = spawned.as_mut().ok().and_then(|child| child.stderr.take());
            let _ = sender.send(spawned);
            if let Some(lines) = lines {
                written.follow(lines, &name);
            }
        });
        let child = receiver.recv()??;
        Ok(Self {
            child,
            config,
            plugins,
            log,
        })
    }

    /// Whether the server has yet to finish the last [`Self::reload`].
    pub(crate) fn is_reloading(&self) -> bool {
        self.log.is_reloading.load(Ordering::Relaxed)
    }

    /// Asks the server to use the clients of `settings`. Signals are not queued, so the last reload must have finished.
    pub(crate) fn reload(&self, settings: &Settings<'_>) -> anyhow::Result<()> {
        write_config(&self.config, settings, self.plugins.as_deref())?;
        self.log.is_reloading.store(true, Ordering::Relaxed);
        Ok(rustix::process::kill_process(
            Pid::from_child(&self.child),
            Signal::HUP,
        )?)
    }

    /// Kills the server. A clean exit would gain nothing, because clients repeat what was not committed.
    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
    }

    /// Says how the server has ended, or returns `None` while it runs.
    pub(crate) fn end(&mut self) -> Option<String> {
        let status = self.child.try_wait().ok()??;
        Some(format!(
            "NFS-Ganesha has ended ({status}): {}",
            lock(&self.log.last_line)
        ))
    }
}

/// Whether the line says nothing about this share. The server has neither rpcbind, Ceph nor a domain for names, it reports its log
/// levels, and [`replies`] resets a connection each second.
fn is_routine(line: &str) -> bool {
    [
        "DIRECTORY_SERVICES",
        "Cannot register NFS",
        "Ganesha Version",
        ":LOG :NULL",
        ":CONFIG :EVENT",
        "RADOS URLs",
        "recv errno 104",
    ]
    .iter()
    .any(|text| line.contains(text))
}

fn write_config(file: &Path, settings: &Settings<'_>, plugins: Option<&Path>) -> anyhow::Result<()> {
    // A reload may still be reading the former file.
    let new = file.with_extension("new");
    let written = std::fs::write(&new, settings.render(plugins)).and_then(|()| std::fs::rename(&new, file));
    written.with_context(|| format!("cannot write {}", file.display()))
}

/// Whether the server at `endpoint` of this machine replies to a call within `timeout`.
pub(crate) fn replies(endpoint: SocketAddrV4, timeout: Duration) -> bool {
    let call = || {
        let socket = net::socket_with(
            AddressFamily::INET,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        // A reset leaves the port free at once.
        sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
        sockopt::set_socket_reuseaddr(&socket, true)?;
        let mut ports = PROBE_PORTS.map(|port| SocketAddrV4::new(*endpoint.ip(), port));
        ports
            .find(|own| net::bind(&socket, own).is_ok())
            .ok_or(std::io::ErrorKind::AddrInUse)?;
        let mut stream = TcpStream::from(socket);
        stream.set_write_timeout(Some(timeout))?;
        stream.set_read_timeout(Some(timeout))?;
        net::connect(&stream, &endpoint)?;
        stream.write_all(NULL_CALL.map(u32::to_be_bytes).as_flattened())?;
        stream.read_exact(&mut [0; 28])
    };
    call().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_narrowest_network_decides_and_root_is_squashed_unless_trusted() {
        let trusted = ShareClient {
            trusts_root: true,
            ..ShareClient::default()
        };
        let clients = [("10.0.0.0/8", ShareClient::default()), ("10.1.2.3", trusted)];
        let settings = Settings {
            id: "1",
            endpoint: "10.0.0.50:2049".parse().unwrap(),
            data: Path::new("/d"),
            records: Path::new("/r"),
            clients: &clients
                .map(|(network, client)| (network.parse().unwrap(), client))
                .into(),
        };
        let text = settings.render(None);
        let blocks = Vec::from_iter(text.lines().filter(|line| line.contains("CLIENT")));
        assert!(
            blocks[0].contains("10.1.2.3;") && blocks[0].contains("= No_Root_Squash"),
            "{text}"
        );
        assert!(
            blocks[1].contains("10.0.0.0/8;") && blocks[1].contains("= Root_Squash"),
            "{text}"
        );
        assert!(check_path(Path::new("/run/a\"b")).is_err());
    }
}
