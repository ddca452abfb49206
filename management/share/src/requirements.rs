//! What a machine needs to serve shares.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use weft_host::{Host, tools};
use weft_state::shares::NFS_PORT;

/// The oldest major version of NFS-Ganesha that has all settings of [`crate::ganesha`]. Versions before 9.11 also break the clients of
/// Linux 6.19 (piraeusdatastore/linstor-csi#490).
const GANESHA_MIN: u32 = 15;

/// Where `unpack-ganesha` puts the program, by the manual and in the container image.
const UNPACKED: &str = "/opt/weft/ganesha/ganesha.nfsd";

/// The other programs, each with its Debian package.
const PROGRAMS: [(&str, &str); 6] = [
    ("mkfs.xfs", "xfsprogs"),
    ("nft", "nftables"),
    ("ip", "iproute2"),
    ("ss", "iproute2"),
    ("arping", "iputils-arping"),
    ("setpriv", "util-linux"),
];

fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|directory| directory.join(program))
        .find(|file| file.is_file())
}

/// Checks this machine, and returns its NFS-Ganesha. `chosen` is the program that the operator has named.
pub(crate) fn check(host: &Host, chosen: Option<&Path>) -> anyhow::Result<PathBuf> {
    let mut missing = Vec::from_iter(
        PROGRAMS
            .iter()
            .filter(|(name, _)| find(name).is_none())
            .map(|(_, package)| *package),
    );
    missing.dedup();
    ensure!(
        missing.is_empty(),
        "programs are missing; install {}",
        missing.join(", ")
    );
    let unpacked = Some(PathBuf::from(UNPACKED)).filter(|file| file.is_file());
    let ganesha = chosen
        .map(Path::to_owned)
        .or(unpacked)
        .or_else(|| find("ganesha.nfsd"));
    let advice = "run /usr/share/weft/unpack-ganesha /opt/weft/ganesha";
    let ganesha = ganesha.with_context(|| format!("NFS-Ganesha is missing; {advice}"))?;
    let ganesha = ganesha
        .canonicalize()
        .with_context(|| format!("cannot read {}", ganesha.display()))?;
    let banner = tools::run(&ganesha.to_string_lossy(), &[&"-v"])?;
    let major = major_version(&banner).with_context(|| format!("{} states no version", ganesha.display()))?;
    ensure!(
        major >= GANESHA_MIN,
        "{} has version {major}, and shares need {GANESHA_MIN} or later; {advice}",
        ganesha.display()
    );
    // The options of Debian's other arping mean other things.
    let arping = tools::output("arping", &[&"-V"])?;
    ensure!(
        String::from_utf8_lossy(&arping.stdout).contains("iputils"),
        "arping is not that of iputils; install iputils-arping"
    );
    // This is last, because it loads kernel modules.
    host.check_ready()?;
    Ok(ganesha)
}

/// Names another NFS server that listens at all addresses, and so keeps the port from every share with a floating address.
pub(crate) fn rival() -> Option<String> {
    let is_taken = |error: std::io::Error| error.kind() == std::io::ErrorKind::AddrInUse;
    // No share listens at this address, so only a listener at all addresses is in the way.
    let probe = std::net::TcpListener::bind((std::net::Ipv4Addr::new(127, 20, 49, 1), NFS_PORT));
    probe
        .is_err_and(is_taken)
        .then(|| format!("another NFS server has port {NFS_PORT}, which shares with an address need"))
}

fn major_version(banner: &str) -> Option<u32> {
    let (_, version) = banner.split_once("Release = V")?;
    version.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_major_version_is_read_from_the_banner() {
        assert_eq!(major_version("NFS-Ganesha Release = V15.13\nmore"), Some(15));
        assert_eq!(major_version("NFS-Ganesha Release = V7-dev.2"), Some(7));
        assert_eq!(major_version("usage"), None);
    }
}
