//! Confines a path to a set of directories, with no race between the check and the use.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

/// Opens `directory` if it is one of `allowed` or lies below one, after symbolic links and `..` are resolved. The result
/// is for the `*at` system calls. Blocks on the file system.
///
/// # Errors
/// `directory` does not exist, or was changed during the call.
pub fn open_directory_within(directory: &Path, allowed: &[PathBuf]) -> io::Result<Option<OwnedFd>> {
    let resolved = directory.canonicalize()?;
    let mut roots = allowed.iter().filter_map(|root| root.canonicalize().ok());
    let Some(root) = roots.find(|root| resolved.starts_with(root)) else {
        return Ok(None);
    };
    let below = resolved.strip_prefix(&root).expect("it starts with the root");
    descend(&root, below).map(Some)
}

/// Follows no link below `root`: one that is there now has been planted since the path was resolved.
fn descend(root: &Path, below: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut directory = rustix::fs::open(root, flags, Mode::empty())?;
    for name in below {
        directory = rustix::fs::openat(&directory, name, flags, Mode::empty())?;
    }
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::drive::{Drive, DriveError, DriveOptions};

    /// Has the directories `allowed/sub` and `allowed-not`, each with a `drive`.
    fn tree() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for directory in ["allowed/sub", "allowed-not"].map(|name| root.path().join(name)) {
            std::fs::create_dir_all(&directory).unwrap();
            std::fs::write(directory.join("drive"), [0; 4096]).unwrap();
        }
        root
    }

    #[test]
    fn only_files_that_really_lie_in_an_allowed_directory_are_opened() {
        let tree = tree();
        let at = |name: &str| tree.path().join(name);
        symlink(at("allowed-not/drive"), at("allowed/file-link")).unwrap();
        symlink(at("allowed-not"), at("allowed/directory-link")).unwrap();
        symlink(at("allowed/sub/drive"), at("link-inwards")).unwrap();
        symlink(at("allowed"), at("alias")).unwrap();
        std::fs::hard_link(at("allowed-not/drive"), at("allowed/hard-link")).unwrap();
        let runtime = tokio::runtime::LocalRuntime::new().unwrap();
        let open = |name: &str| {
            let (path, allowed) = (at(name), [at("absent"), at("alias")]);
            let opened = Drive::open_within(&path, DriveOptions::default(), Some(&allowed));
            runtime.block_on(async { opened.await.map(drop) })
        };
        for name in [
            "allowed/sub/drive",
            "link-inwards",
            "allowed-not/../allowed/sub/drive",
        ] {
            open(name).unwrap();
        }
        for name in [
            "allowed-not/drive",
            "allowed/../allowed-not/drive",
            "allowed/file-link",
            "allowed/directory-link/drive",
            "allowed/hard-link",
        ] {
            let Err(DriveError::Open { source, .. }) = open(name) else {
                panic!("{name} was not refused");
            };
            assert!(
                source.to_string().contains("drive_directories"),
                "{name}: {source}"
            );
        }
    }

    #[test]
    fn a_directory_that_becomes_a_link_after_the_check_is_not_followed() {
        let tree = tree();
        let (root, below) = (tree.path().join("allowed"), Path::new("sub"));
        descend(&root, below).unwrap();
        std::fs::remove_dir_all(root.join(below)).unwrap();
        symlink("../allowed-not", root.join(below)).unwrap();
        descend(&root, below).unwrap_err();
    }
}
