//! Slow disks for chosen directories. The test binary defines `fdatasync`, so the standard library calls it instead of
//! the C library's.

#![expect(unsafe_code, reason = "replaces a function of the C library")]

use std::ffi::c_int;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

static DELAYS: Mutex<Vec<(PathBuf, Duration)>> = Mutex::new(Vec::new());

/// Delays every later `fdatasync` of a file under `directory`.
pub(crate) fn delay_syncs(directory: &Path, delay: Duration) {
    DELAYS
        .lock()
        .unwrap()
        .push((directory.canonicalize().unwrap(), delay));
}

// SAFETY: this is the signature in POSIX, and the call is harmless for any descriptor.
unsafe extern "C" {
    safe fn fsync(fd: c_int) -> c_int;
}

// SAFETY: it has the signature of the function that it replaces, and `fsync` promises at least as much.
#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    let path = std::fs::read_link(format!("/proc/self/fd/{fd}")).unwrap_or_default();
    let delays = DELAYS.lock().unwrap().clone();
    if let Some((_, delay)) = delays.iter().find(|(directory, _)| path.starts_with(directory)) {
        std::thread::sleep(*delay);
    }
    fsync(fd)
}
