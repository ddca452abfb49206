//! Bakes in the commit that the binary is built from, for `weft --version` and benchmark reports.
//! Outside of a repository, or without git, that is `unknown` and nothing fails.

use std::path::Path;
use std::process::Command;

/// The crates that the program is made of, besides this one.
const CRATES: &str = "api auth backup bench block buffer client csi encryption erasure host incarnation initiator metadata \
    placement proto redfish security state target transfer transport volume";

/// Returns what the program is made of, seen from this crate's directory.
fn sources() -> Vec<String> {
    let others = [
        "../Cargo.lock",
        "../console",
        "../csi/proto",
        "../proto/proto",
        "../packaging/agent.toml",
        "src",
    ];
    let crates = CRATES.split_whitespace().map(|name| format!("../{name}/src"));
    crates.chain(others.map(str::to_owned)).collect()
}

fn main() {
    println!(
        "cargo::rustc-env=WEFT_COMMIT={}",
        commit().unwrap_or_else(|| "unknown".to_owned())
    );
    sources().iter().for_each(|path| watch(path));
    // A commit or a checkout changes these.
    for name in ["HEAD", "logs/HEAD"] {
        if let Some(path) = git(&["rev-parse", "--git-path", name]) {
            watch(&path);
        }
    }
}

fn watch(path: &str) {
    // A path that does not exist would make Cargo run this every time.
    if Path::new(path).exists() {
        println!("cargo::rerun-if-changed={path}");
    }
}

fn commit() -> Option<String> {
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    let status = ["--no-optional-locks", "status", "--porcelain", "--"];
    let sources = sources();
    let clean = git(&Vec::from_iter(
        status.into_iter().chain(sources.iter().map(String::as_str)),
    ))?
    .is_empty();
    Some(if clean { commit } else { format!("{commit}-dirty") })
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
