//! Slow disks for chosen directories. The test binary defines `fdatasync`, so the standard library calls it instead of
//! the C library's.

#![expect(unsafe_code, reason = "replaces a function of the C library")]

use std::ffi::c_int;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

static DELAYS: Mutex<Vec<(PathBuf, Duration)>> = Mutex::new(Vec::new());

/// Delays every later `fdatasync` of a file under `directory`.
pub(crate) fn delay_syncs(directory: &Path, delay: Duration) {
    DELAYS
        .lock()
        .unwrap()
        .push((directory.canonicalize().unwrap(), delay));
}

/// The directories whose next sync blocks.
static HOLDS: Mutex<Vec<Hold>> = Mutex::new(Vec::new());

struct Hold {
    directory: PathBuf,
    /// Takes the sender whose drop ends the sync.
    started: mpsc::Sender<mpsc::Sender<()>>,
}

/// Blocks the next `fdatasync` of a file under `directory`. The receiver gets a value when that sync has started, and the
/// sync continues when the value is dropped.
pub(crate) fn hold_next_sync(directory: &Path) -> mpsc::Receiver<mpsc::Sender<()>> {
    let (started, receiver) = mpsc::channel();
    let directory = directory.canonicalize().unwrap();
    HOLDS.lock().unwrap().push(Hold { directory, started });
    receiver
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
    let is_held = |hold: &mut Hold| path.starts_with(&hold.directory);
    let hold = HOLDS.lock().unwrap().extract_if(.., is_held).next();
    if let Some(hold) = hold {
        let (release, released) = mpsc::channel();
        drop(hold.started.send(release));
        let _ = released.recv();
    }
    fsync(fd)
}
