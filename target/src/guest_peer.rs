//! Keeps a libvirt domain from the sockets of other domains.
//!
//! All domains run as one user, so the owner and the mode of a socket cannot tell them apart. AppArmor could, but before Linux 6.17
//! only Ubuntu's kernels check a connection to a socket. So the listener compares the peer's profile with the socket's name.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixStream};

/// How libvirt's profiles begin. The domain's UUID follows.
const PROFILE_PREFIX: &str = "libvirt-";

/// Returns the next connection whose peer may use this socket.
pub(crate) async fn accept(listener: &UnixListener) -> io::Result<UnixStream> {
    loop {
        let (stream, _) = listener.accept().await?;
        let address = listener.local_addr()?;
        let Some(own) = address.as_pathname().and_then(profile_of_socket) else {
            return Ok(stream);
        };
        let peer = stream.peer_cred()?;
        // A process outside this PID namespace has no ID here.
        let Some(pid) = peer.pid().filter(|pid| *pid > 0) else {
            return Ok(stream);
        };
        match check_process(&PathBuf::from(format!("/proc/{pid}")), peer.uid(), own) {
            Ok(()) => return Ok(stream),
            Err(reason) => tracing::warn!(pid, "refused a connection to a socket of {own}: {reason}"),
        }
    }
}

/// Returns the profile after which a socket such as `libvirt-UUID.vda` is named.
fn profile_of_socket(path: &Path) -> Option<&str> {
    let (profile, _) = path.file_name()?.to_str()?.split_once('.')?;
    let uuid = profile.strip_prefix(PROFILE_PREFIX)?;
    uuid.split('-')
        .map(str::len)
        .eq([8, 4, 4, 4, 12])
        .then_some(profile)
}

/// Checks that the process with this directory in `/proc`, which has connected as `user`, is not confined as another domain than `own`.
fn check_process(directory: &Path, user: u32, own: &str) -> Result<(), String> {
    // Without AppArmor the file is missing, or cannot be read.
    let label = std::fs::read_to_string(directory.join("attr/apparmor/current")).unwrap_or_default();
    let profile = label.split([' ', '/', '\n']).next().unwrap_or_default();
    if profile == own {
        return Ok(());
    }
    if profile.starts_with(PROFILE_PREFIX) {
        return Err(format!("the process belongs to {profile}"));
    }
    // A domain's child could pass the connection on and end, so that its ID is free or belongs to another user's process. Root is no
    // domain's user, and may have given up its rights since.
    if directory
        .metadata()
        .is_ok_and(|found| user == 0 || found.uid() == user)
    {
        return Ok(());
    }
    Err("the process that connected has ended".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "libvirt-0abdf48e-8951-572c-9176-397f800b77c7";

    #[test]
    fn only_a_socket_that_is_named_after_a_domain_has_a_profile() {
        let profile = |name: &str| profile_of_socket(&Path::new("/run").join(name)).map(str::to_owned);
        assert_eq!(profile(&format!("{OWN}.vda")).as_deref(), Some(OWN));
        for name in ["vm1.sock", "libvirt-vm1.vda", OWN] {
            assert_eq!(profile(name), None, "{name}");
        }
    }

    #[test]
    fn another_domain_and_an_ended_process_are_refused() {
        let process = tempfile::tempdir().unwrap();
        let user = process.path().metadata().unwrap().uid();
        assert_eq!(check_process(process.path(), user, OWN), Ok(()));
        std::fs::create_dir_all(process.path().join("attr/apparmor")).unwrap();
        let other = OWN.replace("0abd", "1abd");
        for (label, is_admitted) in [
            ("unconfined\n".to_owned(), true),
            (format!("{OWN} (enforce)\n"), true),
            (format!("{other} (enforce)\n"), false),
            (format!("{other}//passt (enforce)\n"), false),
        ] {
            std::fs::write(process.path().join("attr/apparmor/current"), &label).unwrap();
            assert_eq!(
                check_process(process.path(), user, OWN).is_ok(),
                is_admitted,
                "{label}"
            );
        }
        assert!(check_process(&process.path().join("gone"), user, OWN).is_err());
    }
}
