//! Creates and removes a guest's socket file. Everything here blocks on the file system.
//!
//! The socket's directory may be writable by the user who runs the guests. So it is opened once and used by its
//! descriptor, and no symbolic link in it is followed.

use std::ffi::{OsStr, OsString};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use weft_block::drive::open_directory_within;

use crate::config::GuestsConfig;

/// Maximum length of a socket path: the size of `sun_path` without the terminating NUL.
const PATH_BYTES_MAX: usize = 107;

/// Maximum length of a confined socket's file name, which follows `/proc/self/fd/N/` in `sun_path`.
const CONFINED_NAME_BYTES_MAX: usize = 80;

const BACKLOG: i32 = 128;

/// The file of a socket that this process listens on. Dropping it removes the file.
pub struct SocketFile {
    directory: OwnedFd,
    name: OsString,
    inode: u64,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // After an operator has removed the file, the name may be another guest's.
        if inode_at(&self.directory, &self.name).is_ok_and(|inode| inode != self.inode) {
            return;
        }
        if let Err(error) = fs::unlinkat(&self.directory, &self.name, AtFlags::empty()) {
            tracing::debug!(name = ?self.name, %error, "cannot remove the guest's socket file; it stays behind");
        }
    }
}

/// Listens at `path`, replacing a stale socket file. If `is_confined`, only under the configured directories.
pub fn bind(
    path: &Path,
    config: &GuestsConfig,
    is_confined: bool,
) -> anyhow::Result<(UnixListener, SocketFile)> {
    let shown = path.display();
    ensure!(path.is_absolute(), "{shown} is not an absolute path");
    ensure!(
        path.as_os_str().len() <= PATH_BYTES_MAX,
        "socket path {shown} is longer than {PATH_BYTES_MAX} bytes; choose a shorter one"
    );
    let (parent, name) = path
        .parent()
        .zip(path.file_name())
        .with_context(|| format!("{shown} names no file; choose another path"))?;
    let (mode, (owner, group)) = (config.mode()?, config.ids()?);
    let context = || format!("listen at {shown}");
    let (directory, address) = if is_confined {
        let allowed = &config.socket_directories;
        let directory = open_directory_within(parent, allowed).with_context(context)?;
        let directory = directory.with_context(|| {
            format!(
                "socket {shown} is not under the agent's guests.socket_directories = {allowed:?}, which a secure \
                 cluster requires; choose a path there"
            )
        })?;
        ensure!(
            name.len() <= CONFINED_NAME_BYTES_MAX,
            "the file name of socket {shown} is longer than {CONFINED_NAME_BYTES_MAX} bytes; choose a shorter one"
        );
        let address = path_of(&directory).join(name);
        (directory, address)
    } else {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = fs::open(parent, flags, Mode::empty()).with_context(context)?;
        (directory, path.to_owned())
    };
    let address = SocketAddrUnix::new(address)?;
    if let Ok(found) = open_path(&directory, name) {
        ensure!(
            FileType::from_raw_mode(fs::fstat(&found)?.st_mode) == FileType::Socket,
            "{shown} exists and is not a socket; remove it or choose another path"
        );
        let is_in_use = is_in_use(&found, owner).with_context(|| {
            format!("socket {shown} exists and may be in use; remove it or choose another path")
        })?;
        ensure!(
            !is_in_use,
            "socket {shown} is already in use; stop its listener or choose another path"
        );
        fs::unlinkat(&directory, name, AtFlags::empty()).with_context(context)?;
    }
    let socket = new_socket(SocketType::STREAM)?;
    // Linux creates the file with the socket's mode. Nobody can connect before `listen` either.
    fs::fchmod(&socket, Mode::from_raw_mode(mode & 0o600)).with_context(context)?;
    net::bind(&socket, &address).with_context(context)?;
    let file = SocketFile::new(directory, name).with_context(context)?;
    file.set_access(owner, group, mode).with_context(|| {
        format!("give {shown} the owner, group and mode that are configured for guests' sockets")
    })?;
    net::listen(&socket, BACKLOG).with_context(context)?;
    Ok((socket.into(), file))
}

impl SocketFile {
    fn new(directory: OwnedFd, name: &OsStr) -> rustix::io::Result<Self> {
        Ok(Self {
            inode: inode_at(&directory, name)?,
            directory,
            name: name.to_owned(),
        })
    }

    /// Removes the file on a blocking thread, because its file system may hang.
    pub async fn remove(self) {
        // This fails only when the runtime shuts down.
        let _ = tokio::task::spawn_blocking(move || drop(self)).await;
    }

    /// Takes the file of a socket that another process has bound over.
    pub fn adopt(path: &Path) -> Option<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = fs::open(path.parent()?, flags, Mode::empty()).ok()?;
        Self::new(directory, path.file_name()?).ok()
    }

    fn set_access(&self, owner: Option<u32>, group: Option<u32>, mode: u32) -> anyhow::Result<()> {
        let file = open_path(&self.directory, &self.name)?;
        let found = fs::fstat(&file)?;
        ensure!(
            FileType::from_raw_mode(found.st_mode) == FileType::Socket && found.st_nlink == 1,
            "another process has replaced the file"
        );
        if owner.is_some() || group.is_some() {
            let (owner, group) = (owner.map(Uid::from_raw), group.map(Gid::from_raw));
            fs::chownat(&file, "", owner, group, AtFlags::EMPTY_PATH)?;
        }
        // Only now, or the group's bits would apply to the agent's group.
        if found.st_mode & 0o777 != mode {
            fs::chmod(path_of(&file), Mode::from_raw_mode(mode))?;
        }
        Ok(())
    }
}

/// A path to an open file, for system calls that take no descriptor.
fn path_of(file: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn open_path(directory: &OwnedFd, name: &OsStr) -> rustix::io::Result<OwnedFd> {
    fs::openat(
        directory,
        name,
        OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

fn inode_at(directory: &OwnedFd, name: &OsStr) -> rustix::io::Result<u64> {
    Ok(fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?.st_ino)
}

fn new_socket(kind: SocketType) -> rustix::io::Result<OwnedFd> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    net::socket_with(AddressFamily::UNIX, kind, flags, None)
}

/// Whether a process has bound the socket at `file`. `owner` is the user who gets this process's sockets.
///
/// # Errors
/// That cannot be told, which is not the same as no.
fn is_in_use(file: &OwnedFd, owner: Option<u32>) -> rustix::io::Result<bool> {
    // A datagram socket finds a stream socket without becoming its client.
    let probe = || match net::connect(
        new_socket(SocketType::DGRAM)?,
        &SocketAddrUnix::new(path_of(file))?,
    ) {
        Ok(()) | Err(Errno::PROTOTYPE) => Ok(true),
        Err(Errno::CONNREFUSED) => Ok(false),
        Err(error) => Err(error),
    };
    let found = fs::fstat(file)?;
    match probe() {
        // The service may give its sockets away, but not override their permissions. So it takes the file back for a moment.
        Err(Errno::ACCESS) if owner == Some(found.st_uid) && found.st_nlink == 1 => {
            let give_to = |user| fs::chownat(file, "", Some(user), None, AtFlags::EMPTY_PATH);
            give_to(rustix::process::geteuid())?;
            let probed = probe();
            give_to(Uid::from_raw(found.st_uid)).and(probed)
        }
        probed => probed,
    }
}

/// Whether two paths name the same socket, which need not exist.
pub fn is_same_path(a: &Path, b: &Path) -> bool {
    let directory = |path: &Path| {
        let found = fs::stat(path.parent()?).ok()?;
        Some((found.st_dev, found.st_ino))
    };
    a == b || a.file_name() == b.file_name() && directory(a).is_some_and(|own| Some(own) == directory(b))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};
    use std::os::unix::net::UnixStream;

    use rustix::thread::CapabilitySet;

    use weft_message::assert_says;

    use super::*;
    use crate::config::Account;

    #[test]
    fn a_confined_socket_is_created_and_replaced_only_under_its_directories() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        std::fs::create_dir_all(at("run/vm")).unwrap();
        symlink(root.path(), at("run/out")).unwrap();
        symlink(at("stale"), at("run/link")).unwrap();
        drop(UnixListener::bind(at("stale")).unwrap());
        drop(UnixListener::bind(at("run/vm/stale")).unwrap());
        let config = GuestsConfig {
            socket_directories: vec![at("run")],
            socket_mode: "0666".to_owned(),
            ..GuestsConfig::default()
        };
        let refusal = |name: &str| format!("{:#}", bind(&at(name), &config, true).map(drop).unwrap_err());
        for name in ["new", "stale", "run/../stale", "run/out/new", "run"] {
            assert_says!(refusal(name), "guests.socket_directories");
        }
        assert_says!(refusal("run/link"), "is not a socket");
        assert!(at("stale").exists() && !at("new").exists());

        let listening = bind(&at("run/vm/stale"), &config, true).unwrap();
        assert_eq!(at("run/vm/stale").metadata().unwrap().mode() & 0o777, 0o666);
        UnixStream::connect(at("run/vm/stale")).unwrap();
        assert_says!(refusal("run/vm/stale"), "already in use");
        drop(listening);
        assert!(!at("run/vm/stale").exists());
        bind(&at("new"), &config, false).unwrap();
    }

    #[test]
    fn a_listener_removes_only_its_own_file() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("vm.sock");
        let first = bind(&path, &GuestsConfig::default(), false).unwrap();
        std::fs::remove_file(&path).unwrap();
        let _second = bind(&path, &GuestsConfig::default(), false).unwrap();
        drop(first);
        UnixStream::connect(&path).unwrap();
        symlink(root.path(), root.path().join("link")).unwrap();
        assert!(is_same_path(&path, &root.path().join("link/vm.sock")));
        assert!(!is_same_path(&path, &root.path().join("missing/vm.sock")));
    }

    #[test]
    #[ignore = "needs root"]
    fn with_the_services_capabilities_only_a_stale_socket_of_the_configured_owner_is_replaced() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("vm.sock");
        let owned_by = |owner| GuestsConfig {
            socket_owner: Some(Account::Id(owner)),
            ..GuestsConfig::default()
        };
        // Capabilities belong to a thread.
        let confined = || {
            let mut sets = rustix::thread::capabilities(None).unwrap();
            sets.effective = CapabilitySet::CHOWN | CapabilitySet::FOWNER;
            rustix::thread::set_capabilities(None, sets).unwrap();
            let refusal = |owner| {
                format!(
                    "{:#}",
                    bind(&path, &owned_by(owner), false).map(drop).unwrap_err()
                )
            };
            let (listener, file) = bind(&path, &owned_by(64055), false).unwrap();
            assert_says!(refusal(64055), "already in use");
            assert_eq!(path.metadata().unwrap().uid(), 64055);
            assert_eq!(
                listener.accept().unwrap_err().kind(),
                std::io::ErrorKind::WouldBlock
            );
            drop(listener);
            std::mem::forget(file);
            assert_says!(refusal(64056), "may be in use");
            bind(&path, &owned_by(64055), false).unwrap();
        };
        std::thread::scope(|scope| scope.spawn(confined).join().unwrap());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_socket_has_the_configured_owner_group_and_mode() {
        let root = tempfile::tempdir().unwrap();
        let config = GuestsConfig {
            socket_owner: Some(Account::Id(64055)),
            socket_group: Some(Account::Id(108)),
            socket_mode: "0660".to_owned(),
            ..GuestsConfig::default()
        };
        let path = root.path().join("vm.sock");
        let _listening = bind(&path, &config, false).unwrap();
        let found = path.metadata().unwrap();
        assert_eq!(
            (found.uid(), found.gid(), found.mode() & 0o777),
            (64055, 108, 0o660)
        );
    }
}
