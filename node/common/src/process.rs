//! The running process: its limits and its binary.

use std::io::{self, BufRead as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use aws_lc_rs::digest;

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

/// Marks this process and its later threads and children as part of the I/O path. Memory reclaim may wait for a volume, so a process
/// that serves the volume must not wait for reclaim to write. Needs `CAP_SYS_RESOURCE`.
pub fn join_io_path() {
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::debug!(%error, "cannot mark this process as part of the I/O path");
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

/// Returns the SHA-256 of the running binary, also if an upgrade has replaced its file. The first call reads all of it.
pub fn running_digest() -> io::Result<String> {
    static DIGEST: Mutex<Option<String>> = Mutex::new(None);
    let mut known = DIGEST.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(digest) = &*known {
        return Ok(digest.clone());
    }
    Ok(known.insert(file_digest(Path::new("/proc/self/exe"))?).clone())
}

/// Returns the SHA-256 of a file, as `sha256sum` prints it.
pub fn file_digest(path: &Path) -> io::Result<String> {
    // AWS-LC's assembly is fast in every profile. With `sha2`, hashing their binary took half the CPU time of tested agents.
    let mut context = digest::Context::new(&digest::SHA256);
    let mut file = io::BufReader::with_capacity(1 << 20, std::fs::File::open(path)?);
    while !file.fill_buf()?.is_empty() {
        context.update(file.buffer());
        file.consume(file.buffer().len());
    }
    Ok(hex::encode(context.finish()))
}
