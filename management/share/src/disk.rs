//! A share's file system: `data/` is exported, and `state/ID/` has what the next server needs to know.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rustix::fs::{FallocateFlags, Mode, OFlags};
use serde::{Deserialize, Serialize};
use weft_host::format::{self, Finding};
use weft_host::superblock::BLOCK_BYTES;
use weft_host::{filesystem, tools};

/// `wsync` makes each change of names and attributes durable before NFS-Ganesha acknowledges it. With `discard`, a client that
/// removes files makes room in a full pool at once.
const MOUNT_OPTIONS: &str = "wsync,discard,nosuid,nodev";

/// The space for the records of a new server. Guessed: a record is a directory, and XFS wants room for the largest transaction.
const RESERVE_BYTES: u64 = 8 << 20;

/// How long the kernel of the former server may take to accept or refuse a connection. Guessed, for a local network.
const SILENCE: Duration = Duration::from_millis(300);

/// What a server leaves for its successor, in `state/ID/server.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Handover {
    /// The last epoch of NFS-Ganesha, and at least the time of the last start. Clients see from a new epoch that they must repeat their uncommitted writes.
    pub(crate) epoch: u64,
    /// The floating address at which the share was last served.
    pub(crate) address: Option<Ipv4Addr>,
    /// The clients' connections.
    pub(crate) peers: BTreeSet<SocketAddrV4>,
    /// The control address of the server's agent, until the server has released the share.
    pub(crate) agent: Option<SocketAddr>,
    /// The addresses of the server's machine.
    pub(crate) machine: BTreeSet<Ipv4Addr>,
}

/// Creates XFS on `device` if the volume is empty. `data_ranges` returns the ranges that may hold data.
pub(crate) fn format_if_empty(
    device: &Path,
    data_ranges: impl Fn() -> anyhow::Result<Vec<Range<u64>>>,
) -> anyhow::Result<()> {
    match format::examine(device)? {
        Finding::Content(kind) if kind == "xfs" => return format::finish(device),
        Finding::Content(kind) => bail!("the volume holds {kind}, and not XFS"),
        Finding::Unfinished => {
            if let Some(offset) = format::find_later_data(device, data_ranges()?)? {
                bail!("the volume {}", format::later_data_refusal(offset));
            }
        }
        Finding::MarkedBlank | Finding::Unknown => ensure!(
            data_ranges()?.is_empty(),
            "the volume holds data but no file system, so it is not formatted; revert it to a snapshot, or restore a backup"
        ),
    }
    format::run(device, "xfs")
}

/// A mounted share.
pub(crate) struct Disk {
    device: PathBuf,
    pub(crate) root: PathBuf,
    pub(crate) data: PathBuf,
    pub(crate) state: PathBuf,
}

impl Disk {
    /// Mounts the share with the ID `id` at `root`. A clone or a restored share drops the state of its source.
    pub(crate) fn mount(device: &Path, root: &Path, id: &str) -> anyhow::Result<Self> {
        // Without the UUID, NFS-Ganesha would put the device number into file handles, which the next server would not know.
        let uuid = tools::run(
            "blkid",
            &[
                &"--cache-file=/dev/null",
                &"--match-tag=UUID",
                &"--output=value",
                &device,
            ],
        );
        ensure!(
            uuid.is_ok_and(|uuid| !uuid.is_empty()),
            "blkid finds no UUID on {}",
            device.display()
        );
        filesystem::mount(device, root, "xfs", &[MOUNT_OPTIONS.to_owned()], false)?;
        let disk = Self {
            device: device.to_owned(),
            root: root.to_owned(),
            data: root.join("data"),
            state: root.join("state").join(id),
        };
        disk.make_directories()
            .context("cannot prepare the share's directories")?;
        Ok(disk)
    }

    fn make_directories(&self) -> std::io::Result<()> {
        if !self.data.try_exists()? {
            // Any user of a client may start to fill the share. The directory has that mode from the moment it has its name.
            let new = self.root.join("data.new");
            fs::create_dir_all(&new)?;
            fs::set_permissions(&new, fs::Permissions::from_mode(0o777))?;
            fs::rename(new, &self.data)?;
        }
        if let Err(error) = self.export_rescued_files() {
            tracing::warn!(%error, "cannot move lost+found into the exported directory");
        }
        let states = self.root.join("state");
        fs::create_dir_all(&states)?;
        fs::set_permissions(&states, fs::Permissions::from_mode(0o700))?;
        for entry in fs::read_dir(states)? {
            let other = entry?.path();
            if other != self.state {
                fs::remove_dir_all(other)?;
            }
        }
        fs::create_dir_all(&self.state)
    }

    /// `xfs_repair` puts files whose directory is lost outside the export. Their directories may have protected them, so only root may enter.
    fn export_rescued_files(&self) -> std::io::Result<()> {
        let rescued = self.root.join("lost+found");
        if !rescued.try_exists()? {
            return Ok(());
        }
        let name = format!("lost+found-{}", weft_client::unix_now());
        fs::set_permissions(&rescued, fs::Permissions::from_mode(0o700))?;
        fs::rename(rescued, self.data.join(&name))?;
        tracing::warn!("a repair has rescued files, which are now in {name} in the share's top directory");
        Ok(())
    }

    /// Sets space aside, unless that is done. A new server has to write the clients' records, even if the clients have filled the share.
    pub(crate) fn take_reserve(&self) -> std::io::Result<()> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(self.state.join("reserve"))?;
        if file.metadata()?.len() < RESERVE_BYTES {
            rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES)?;
        }
        Ok(())
    }

    /// Gives the space of [`Self::take_reserve`] back, at once: a removal would free it in the background.
    pub(crate) fn free_reserve(&self) -> std::io::Result<()> {
        File::create(self.state.join("reserve")).map(drop)
    }

    /// Returns what the last server has left. Nothing in it is needed for safety, so a damaged file counts as empty.
    pub(crate) fn handover(&self) -> Handover {
        let text = fs::read(self.state.join("server.json")).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Overwrites the file in place, which works on a full file system too.
    pub(crate) fn leave(&self, handover: &Handover) -> anyhow::Result<()> {
        let mut text = serde_json::to_vec(handover)?;
        let mut write = || {
            let mut file = File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(self.state.join("server.json"))?;
            let length = text.len().max(file.metadata()?.len() as usize);
            text.resize(length.next_multiple_of(BLOCK_BYTES as usize), b' ');
            file.write_all(&text)?;
            file.sync_all()
        };
        write().context("cannot write the share's state")
    }

    /// Removes the client record of a former server whose machine is gone. Otherwise all other clients would wait for that
    /// client until the end of the grace period. Also removes the directories that interrupted grace periods have left.
    pub(crate) fn forget_lost_server(&self, handover: &Handover) -> std::io::Result<()> {
        let records = self.state.join("v4recov");
        let Ok(current) = records.join("node1").canonicalize() else {
            return Ok(());
        };
        for entry in fs::read_dir(&records)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() && entry.path() != current {
                fs::remove_dir_all(entry.path())?;
            }
        }
        let names = fs::read_dir(&current)?.map(|entry| entry.map(|entry| entry.file_name()));
        let mut own = names.collect::<Result<Vec<_>, _>>()?;
        own.retain(|name| {
            client_of_record(&name.to_string_lossy()).is_some_and(|client| handover.machine.contains(&client))
        });
        if own.is_empty() || !handover.agent.is_some_and(is_silent) {
            return Ok(());
        }
        tracing::info!("the former server's machine is silent, so its own mount loses its locks");
        own.into_iter()
            .try_for_each(|name| fs::remove_dir_all(current.join(name)))
    }

    /// Reads from the volume itself, which succeeds only while this machine is the volume's host.
    pub(crate) fn read_directly(&self) -> std::io::Result<()> {
        let block = BLOCK_BYTES as usize;
        let file = File::from(rustix::fs::open(
            &self.device,
            OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC,
            Mode::empty(),
        )?);
        let mut buffer = vec![0_u8; 2 * block];
        let start = buffer.as_ptr().align_offset(block);
        file.read_exact_at(&mut buffer[start..start + block], 0)
    }

    /// Returns the total and the used bytes.
    pub(crate) fn usage(&self) -> std::io::Result<(u64, u64)> {
        let found = rustix::fs::statvfs(&self.root)?;
        Ok((
            found.f_blocks * found.f_frsize,
            (found.f_blocks - found.f_bavail) * found.f_frsize,
        ))
    }
}

/// Returns the client's address from the name of its record, such as `::ffff:10.0.0.1-(16:Linux NFSv4.2 c1)`.
fn client_of_record(name: &str) -> Option<Ipv4Addr> {
    let (address, _) = name.split_once("-(")?;
    address.trim_start_matches("::ffff:").parse().ok()
}

/// Whether no kernel replies at `agent`. A refusal comes from a machine that runs.
fn is_silent(agent: SocketAddr) -> bool {
    let connected = TcpStream::connect_timeout(&agent, SILENCE);
    connected.is_err_and(|error| error.kind() != std::io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(root: &Path, id: &str) -> Disk {
        let disk = Disk {
            device: PathBuf::new(),
            root: root.to_owned(),
            data: root.join("data"),
            state: root.join("state").join(id),
        };
        disk.make_directories().unwrap();
        disk
    }

    #[test]
    fn a_copy_keeps_the_data_with_its_mode_and_drops_the_state() {
        let root = tempfile::tempdir().unwrap();
        let source = disk(root.path(), "a");
        assert_eq!(
            source.data.metadata().unwrap().permissions().mode() & 0o7777,
            0o777
        );
        fs::set_permissions(&source.data, fs::Permissions::from_mode(0o750)).unwrap();
        let mut handover = Handover {
            epoch: 7,
            peers: (1..500)
                .map(|port| SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))
                .collect(),
            ..Handover::default()
        };
        source.leave(&handover).unwrap();
        handover.peers.clear();
        source.leave(&handover).unwrap();
        assert_eq!(disk(root.path(), "a").handover(), handover);
        let copy = disk(root.path(), "b");
        assert!(copy.handover() == Handover::default() && !source.state.exists());
        assert_eq!(copy.data.metadata().unwrap().permissions().mode() & 0o7777, 0o750);
    }

    #[test]
    fn files_that_a_repair_has_rescued_are_exported_to_root() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("lost+found")).unwrap();
        fs::write(root.path().join("lost+found/131"), "text").unwrap();
        let mut entries = fs::read_dir(disk(root.path(), "a").data).unwrap();
        let rescued = entries.next().unwrap().unwrap().path();
        assert_eq!(fs::read_to_string(rescued.join("131")).unwrap(), "text");
        assert_eq!(rescued.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn a_former_server_that_refuses_connections_keeps_its_client_record() {
        let root = tempfile::tempdir().unwrap();
        let disk = disk(&root.path().canonicalize().unwrap(), "a");
        let records = disk.state.join("v4recov");
        let record = records.join("node1.x/::ffff:127.0.0.1-(16:Linux NFSv4.2 c1)");
        fs::create_dir_all(&record).unwrap();
        fs::create_dir(records.join("node1.interrupted")).unwrap();
        std::os::unix::fs::symlink("node1.x", records.join("node1")).unwrap();
        let closed = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let handover = Handover {
            agent: Some(closed),
            machine: [Ipv4Addr::LOCALHOST].into(),
            ..Handover::default()
        };
        disk.forget_lost_server(&handover).unwrap();
        assert!(record.exists() && !records.join("node1.interrupted").exists());
        assert_eq!(
            client_of_record("10.0.0.1-(3:abc)"),
            Some(Ipv4Addr::new(10, 0, 0, 1))
        );
    }
}
