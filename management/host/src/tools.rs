//! Runs the host's programs, and reads the kernel's attributes.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, ensure};

/// The arguments of a program. No shell reads them.
pub type Arguments<'a> = &'a [&'a dyn AsRef<OsStr>];

/// Runs a program whose exit code the caller judges.
pub fn output(program: &str, arguments: Arguments<'_>) -> anyhow::Result<Output> {
    let output = Command::new(program)
        .args(arguments)
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .output();
    output.with_context(|| format!("cannot run {program}; install it"))
}

/// Runs a program that has to succeed, and returns what it has printed.
pub fn run(program: &str, arguments: Arguments<'_>) -> anyhow::Result<String> {
    let Output {
        status,
        stdout,
        stderr,
    } = output(program, arguments)?;
    ensure!(
        status.success(),
        "{program} has failed ({status}): {}",
        String::from_utf8_lossy(&stderr).trim()
    );
    Ok(String::from_utf8_lossy(&stdout).trim().to_owned())
}

/// Reads an attribute in sysfs. One that is gone reads as empty.
pub(crate) fn attribute(directory: &Path, name: &str) -> String {
    std::fs::read_to_string(directory.join(name))
        .unwrap_or_default()
        .trim_end()
        .to_owned()
}

/// Lists a directory in sysfs, which may be gone.
pub(crate) fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

/// Returns the node under `/dev` of a device's directory in sysfs.
pub(crate) fn device_node(directory: &Path) -> PathBuf {
    Path::new("/dev").join(directory.file_name().unwrap_or_default())
}
