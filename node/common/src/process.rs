//! The running process: its limits and its binary.

use std::path::PathBuf;

/// Raises the soft limit on open files to the hard limit. A host opens one socket per CPU on each path of each volume,
/// so the usual default of 1024 is enough for only about sixty volumes.
pub fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "cannot raise the open file limit; host connections may be refused");
    }
}

/// The path of the running binary. If an upgrade has replaced that file, this is the image that is still in memory: the
/// new version must only run when the operator asks for it.
#[must_use]
pub fn running_binary() -> PathBuf {
    let binary = std::env::current_exe().ok().filter(|binary| binary.exists());
    binary.unwrap_or_else(|| "/proc/self/exe".into())
}

/// Names the process `weft` again if it was started through `/proc/self/exe`, so that `pgrep` and monitors find it. Call
/// it on the first thread.
pub fn restore_name() {
    if rustix::thread::name().is_ok_and(|name| name == c"exe") {
        let _ = rustix::thread::set_name(c"weft");
    }
}
