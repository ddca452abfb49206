//! Tells a directory on a disk from the empty mount point of that disk.

use std::path::{Path, PathBuf};

use weft_message::message;

use crate::{Error, Result};

/// Refuses a `path` below a mount point of `/etc/fstab` on which nothing is mounted.
pub(super) fn check(path: &Path) -> Result<()> {
    let find = || {
        let absolute = std::path::absolute(path).ok()?;
        let resolved = absolute.ancestors().find_map(|path| path.canonicalize().ok())?;
        let configured = std::fs::read_to_string("/etc/fstab").ok()?;
        unmounted(
            &resolved,
            &configured,
            &std::fs::read_to_string("/proc/self/mounts").ok()?,
        )
    };
    find().map_or(Ok(()), |point| {
        Err(Error::Refused(message!(
            "{} is in /etc/fstab and is not mounted, so the backups would go to another disk; mount it first",
            point.display()
        )))
    })
}

fn mount_points(table: &str) -> impl Iterator<Item = PathBuf> {
    let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.filter_map(|line| Some(line.split_whitespace().nth(1)?.replace("\\040", " ").into()))
}

fn unmounted(path: &Path, configured: &str, mounted: &str) -> Option<PathBuf> {
    let is_above = |point: &PathBuf| point.parent().is_some() && path.starts_with(point);
    let is_mounted = |point: &PathBuf| {
        mount_points(mounted)
            .filter(is_above)
            .any(|other| other.starts_with(point))
    };
    mount_points(configured)
        .filter(is_above)
        .find(|point| !is_mounted(point))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_configured_mount_point_above_the_path_counts() {
        let configured =
            "UUID=1 / ext4\n  #nas:/x /mnt nfs\nnas:/b\t/mnt/my\\040nas/ nfs\n/dev/sdb1 /mnt/usb exfat\n";
        let find = |path: &str| unmounted(path.as_ref(), configured, "/dev/sdb1 /mnt/usb exfat rw 0 0\n");
        assert_eq!(find("/mnt/my nas/weft"), Some("/mnt/my nas".into()));
        assert_eq!(
            ["/mnt/usb/weft", "/mnt/my nas2", "/srv"].map(find),
            [None, None, None]
        );
    }
}
