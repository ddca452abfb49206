//! The files that other programs leave in a repository. They are never read or deleted.

/// Made by file systems, NAS systems and file managers.
const NAMES: [&str; 6] = [
    "lost+found",
    "system volume information",
    "recycler",
    "network trash folder",
    "temporary items",
    "readme",
];

/// Notes, thumbnails, checksums and copies.
const EXTENSIONS: [&str; 12] = [
    "bak", "db", "ico", "inf", "ini", "log", "md", "md5", "par2", "sha256", "tmp", "txt",
];

pub(crate) fn is_foreign(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.starts_with(['.', '@', '#', '$', '~'])
        || NAMES.contains(&name.as_str())
        || name
            .rsplit_once('.')
            .is_some_and(|(_, extension)| EXTENSIONS.contains(&extension))
}
