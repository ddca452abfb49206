//! `weft config check`: compares a configuration with this machine, without starting an agent or writing anything.

mod files;

use std::io::{Seek as _, SeekFrom};
use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use weft_block::label::DRIVE_BYTES_MIN;
use weft_client::format_bytes;

use super::{Config, paths};

/// A valid configuration.
#[derive(Debug, Serialize)]
pub struct Checked {
    /// With defaults, resolved names and absolute paths.
    pub config: Config,
    /// The control address that the agent would advertise.
    pub control_address: String,
    /// The NVMe/TCP address that it would advertise.
    pub nvme_address: String,
    /// What may keep an agent on this machine from starting or from serving all its drives. These are not errors,
    /// because a file may be checked before its server is prepared, or on another machine.
    pub warnings: Vec<String>,
    /// The indices of the warnings about drives.
    #[serde(skip)]
    pub drive_warnings: Range<usize>,
}

/// Checks the configuration in `file`.
pub fn check(file: &Path) -> anyhow::Result<Checked> {
    let (config, mut warnings) = Config::load_with_warnings(file)?;
    let listeners = config.listeners();
    for (index, (key, address)) in listeners.iter().enumerate() {
        for (earlier, taken) in &listeners[..index] {
            ensure!(
                !overlap(*address, *taken),
                "configuration {}: {earlier} = \"{taken}\" and {key} = \"{address}\" use the same port; change one",
                file.display()
            );
        }
        warnings.extend(cannot_listen(key, *address));
    }
    for address in &config.fabric.listen {
        warnings.extend(cannot_listen("fabric.listen", *address));
    }
    ensure!(
        !config.data_dir.exists() || config.data_dir.is_dir(),
        "configuration {}: data_dir {} is not a directory; name a directory, or a path that does not exist yet",
        file.display(),
        config.data_dir.display()
    );
    let first_drive_warning = warnings.len();
    for (index, drive) in config.drives.iter().enumerate() {
        let shown = drive.path.display();
        let mut earlier = config.drives[..index].iter();
        if let Some(same) = earlier.find(|other| paths::is_same_file(&other.path, &drive.path)) {
            warnings.push(format!(
                "drive {shown} is the same as {}; remove one",
                same.path.display()
            ));
        } else if let Err(error) = check_drive(&drive.path) {
            warnings.push(format!("drive {shown}: {error:#}"));
        }
    }
    let drive_warnings = first_drive_warning..warnings.len();
    warnings.extend(files::warnings(&config));
    if let Err(error) = config.guests.ids() {
        warnings.push(format!("{error:#}"));
    }
    let cpus = crate::affinity::allowed();
    let lacks_one = |first: &usize| {
        (0..config.fabric.data_threads).any(|index| !cpus.contains(&first.saturating_add(index)))
    };
    if let Some(cpu) = config.fabric.data_cpu.filter(lacks_one) {
        warnings.push(format!(
            "fabric.data_cpu = {cpu}: this process may use only the CPUs {cpus:?}"
        ));
    }
    Ok(Checked {
        control_address: config.control_address(),
        nvme_address: config.nvme_address(),
        config,
        warnings,
        drive_warnings,
    })
}

fn cannot_listen(key: &str, address: SocketAddr) -> Option<String> {
    if address.ip().is_unspecified() {
        return None;
    }
    // Any free port, because a running agent has the configured one.
    let mut probe = address;
    probe.set_port(0);
    let error = TcpListener::bind(probe).err()?;
    Some(format!(
        "{key} = \"{address}\": cannot listen on this machine: {error}"
    ))
}

fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let has_wildcard = a.is_ipv4() == b.is_ipv4() && (a.ip().is_unspecified() || b.ip().is_unspecified());
    a.port() != 0 && a.port() == b.port() && (a.ip() == b.ip() || has_wildcard)
}

fn check_drive(path: &Path) -> anyhow::Result<()> {
    let kind = path.metadata()?.file_type();
    ensure!(
        kind.is_file() || kind.is_block_device(),
        "it is neither a block device nor a file"
    );
    let bytes = std::fs::File::open(path)
        .context("cannot open it")?
        .seek(SeekFrom::End(0))?;
    ensure!(
        bytes >= DRIVE_BYTES_MIN,
        "it has {}, and needs at least {}",
        format_bytes(bytes),
        format_bytes(DRIVE_BYTES_MIN)
    );
    Ok(())
}
