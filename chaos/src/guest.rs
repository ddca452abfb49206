//! A Linux guest under QEMU's software emulation. `chaos/guest/prepare` builds the guest, and `chaos/guest/run` boots it.

mod shell;

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};

pub use shell::Shell;

/// The timeout for a guest's next output. Emulated guests on a slow machine need minutes.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the directory of the guest's scripts.
fn scripts() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("guest")
}

/// Installs the guest's dependencies and builds the guest, unless that was done before. Returns the guest's kernel version.
pub fn prepare() -> anyhow::Result<String> {
    let output = Command::new(scripts().join("prepare"))
        .stderr(Stdio::inherit())
        .output()
        .context("prepare")?;
    ensure!(output.status.success(), "chaos/guest/prepare: {}", output.status);
    let folder = PathBuf::from(String::from_utf8(output.stdout)?.trim());
    let version = folder.join("kernel");
    Ok(std::fs::read_to_string(&version)
        .with_context(|| version.display().to_string())?
        .trim()
        .to_owned())
}

/// Runs a script in a guest until the script ends. The guest's output goes to this process's output.
///
/// # Errors
/// The guest did not boot, or the script failed. The error gives the exit status.
pub fn run(script: &str, variables: &[(&str, &str)]) -> anyhow::Result<()> {
    let status = command(script, variables).status().context("run a guest")?;
    ensure!(status.success(), "guest script {script}: {status}");
    Ok(())
}

/// The QEMU configuration of a guest whose drives are volumes. The default is a guest without drives.
#[derive(Default)]
pub struct Drives<'a> {
    /// The QEMU options for the drives, as `weft vm qemu` prints them.
    pub options: &'a str,
    /// Additional QEMU arguments.
    pub more: &'a [&'a str],
    /// The firmware, `efi` or `bios`, that boots from the first drive. With `None`, QEMU boots a kernel directly.
    pub firmware: Option<&'a str>,
}

/// Runs a script in a guest whose drives are volumes. A guest that boots from a volume ignores `script`. Each line of the
/// guest's output is printed, and passed to `heard`.
///
/// # Errors
/// The guest did not boot, the script failed, or `heard` returned an error.
pub fn run_with_drives(
    script: &str,
    variables: &[(&str, &str)],
    drives: &Drives<'_>,
    mut heard: impl FnMut(&str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut command = command(script, variables);
    command.arg("--").args(drives.more);
    command.env("GUEST_OPTIONS", drives.options);
    if let Some(firmware) = drives.firmware {
        command.env("GUEST_BOOT", firmware);
    }
    let mut child = command.stdout(Stdio::piped()).spawn().context("run a guest")?;
    let output = child.stdout.take().context("a guest's output")?;
    for line in BufReader::new(output).split(b'\n') {
        let line = String::from_utf8_lossy(&line?).trim_end().to_owned();
        println!("{line}");
        heard(&line)?;
    }
    let status = child.wait().context("wait for a guest")?;
    ensure!(status.success(), "guest script {script}: {status}");
    Ok(())
}

/// Sends one command to a QEMU whose monitor (QMP) listens at `path`, and returns its result.
pub fn monitor(path: &Path, command: &serde_json::Value) -> anyhow::Result<serde_json::Value> {
    let mut stream = UnixStream::connect(path).with_context(|| path.display().to_string())?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut lines = BufReader::new(stream.try_clone()?).lines();
    let mut execute = |command: &serde_json::Value| {
        writeln!(stream, "{command}")?;
        loop {
            let line = lines.next().context("the monitor hung up")??;
            let reply: serde_json::Value = serde_json::from_str(&line)?;
            ensure!(reply.get("error").is_none(), "{command}: {line}");
            // Skip the greeting and events, which arrive between the results.
            if let Some(result) = reply.get("return") {
                return Ok(result.clone());
            }
        }
    };
    execute(&serde_json::json!({ "execute": "qmp_capabilities" }))?;
    execute(command)
}

/// Returns the path of the bootable disk image.
#[must_use]
pub fn boot_image() -> PathBuf {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("../build/guest");
    top.join("boot.img")
}

/// Returns a command whose process is killed when the thread that started it ends, for whatever reason.
#[must_use]
pub fn bound(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

fn command(script: &str, variables: &[(&str, &str)]) -> Command {
    let mut command = bound(&scripts().join("run"));
    command.arg(scripts().join(script));
    command.args(variables.iter().map(|(name, value)| format!("{name}={value}")));
    command.stdin(Stdio::null());
    command
}

/// A guest that serves a namespace with the kernel's nvmet.
pub struct Nvmet {
    guest: Child,
    stop_port: u16,
    /// The port on this machine that leads to the guest's NVMe/TCP listener.
    pub port: u16,
    /// The NQN of the guest's subsystem.
    pub subnqn: &'static str,
}

impl Nvmet {
    /// Boots a guest whose nvmet serves `size_mib` MiB, with reservations or without, and waits until it listens.
    pub fn boot(size_mib: u32, reservations: bool) -> anyhow::Result<Self> {
        Self::boot_with(size_mib, reservations, &[])
    }

    /// Like [`Self::boot`], with further variables of `nvmet.sh`.
    pub fn boot_with(size_mib: u32, reservations: bool, variables: &[(&str, &str)]) -> anyhow::Result<Self> {
        let subnqn = "nqn.2026-11.io.weft.test:nvmet";
        let [port, stop_port] = free_ports()?;
        let reservations = if reservations { "1" } else { "0" };
        let size_mib = size_mib.to_string();
        let own = [
            ("SUBNQN", subnqn),
            ("SIZE_MIB", &size_mib),
            ("RESERVATIONS", reservations),
        ];
        let mut command = command("nvmet.sh", &[&own, variables].concat());
        let forward =
            format!("user,id=n0,hostfwd=tcp:127.0.0.1:{port}-:4420,hostfwd=tcp:127.0.0.1:{stop_port}-:4421");
        command.args(["--", "-netdev", &forward]).stdout(Stdio::piped());
        let mut guest = command.spawn().context("run a guest")?;
        let output = guest.stdout.take().context("the guest's output")?;
        let (lines, received) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                println!("  nvmet {line}");
                // The receiver is dropped once nvmet is ready.
                let _ = lines.send(line);
            }
        });
        let nvmet = Self {
            guest,
            stop_port,
            port,
            subnqn,
        };
        loop {
            match received.recv_timeout(TIMEOUT) {
                Ok(line) if line.contains("nvmet ready") => return Ok(nvmet),
                Ok(_) => {}
                Err(_) => bail!("the guest's nvmet did not become ready"),
            }
        }
    }

    /// Makes nvmet lose its reservations, as it does when its machine restarts.
    pub fn forget(&self) -> anyhow::Result<()> {
        let mut guest = TcpStream::connect((Ipv4Addr::LOCALHOST, self.stop_port))?;
        guest.write_all(b"forget").context("tell the guest to forget")
    }

    /// Tells the guest to shut down, and waits for it.
    pub fn stop(mut self) -> anyhow::Result<()> {
        drop(TcpStream::connect((Ipv4Addr::LOCALHOST, self.stop_port)).context("tell the guest to end")?);
        let status = self.guest.wait().context("wait for the guest")?;
        ensure!(status.success(), "the nvmet guest ended with {status}");
        Ok(())
    }
}

impl Drop for Nvmet {
    fn drop(&mut self) {
        // The guest still runs only after a failure. Otherwise `stop` has waited for it.
        let _ = self.guest.kill();
        let _ = self.guest.wait();
    }
}

/// Relays a port on 127.0.0.1, the only address of this machine that guests reach, to `address`. Returns the port. The relay
/// runs until the process ends. When one side closes a connection, the other side first receives everything that was sent.
pub fn relay(address: SocketAddr) -> anyhow::Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("listen for guests")?;
    let port = listener.local_addr()?.port();
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            // If nothing listens at `address`, the guest's connection is closed.
            let _ = TcpStream::connect(address).and_then(|far| {
                pump(near.try_clone()?, far.try_clone()?);
                pump(far, near);
                Ok(())
            });
        }
    });
    Ok(port)
}

fn pump(mut from: TcpStream, mut to: TcpStream) {
    std::thread::spawn(move || {
        // However the copy ends, the connection is shut down in both directions.
        let _ = to.set_nodelay(true);
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
}

/// Returns two distinct free ports.
fn free_ports() -> anyhow::Result<[u16; 2]> {
    let listen = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("find a free port");
    let listeners = [listen()?, listen()?];
    let [first, second] = &listeners;
    Ok([first.local_addr()?.port(), second.local_addr()?.port()])
}
