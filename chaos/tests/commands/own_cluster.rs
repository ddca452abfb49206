//! `weft-chaos` with a cluster of its own. Each test installs the binary in a directory, as the package does.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// Returns a command for a `weft-chaos` in `directory`. A hard link, because a binary resolves a symbolic link to itself.
fn installed(directory: &Path) -> Command {
    let binary = directory.join("weft-chaos");
    std::fs::hard_link(env!("CARGO_BIN_EXE_weft-chaos"), &binary).unwrap();
    Command::new(binary)
}

fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

#[test]
fn missing_weft_is_named() {
    let directory = directory();
    let output = installed(directory.path()).arg("--loopback").output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    let weft = directory.path().canonicalize().unwrap().join("weft");
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(
        message.contains(&format!("{}; name one with --weft", weft.display())),
        "{message}"
    );
}

#[test]
fn logs_are_kept_if_the_cluster_does_not_form() {
    let temporary = tempfile::tempdir().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_weft-chaos"))
        .args(["--loopback", "--weft", "false"])
        .env("TMPDIR", temporary.path())
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let mut kept = std::fs::read_dir(temporary.path()).unwrap();
    let cluster = kept.next().expect("the cluster's directory").unwrap().path();
    assert!(cluster.join("n1/agent.log").is_file(), "{output:?}");
}

#[test]
fn minutes_out_of_range_are_refused() {
    for minutes in ["-1", "NaN", "1e30", "two"] {
        let output = Command::new(env!("CARGO_BIN_EXE_weft-chaos"))
            .arg(format!("--minutes={minutes}"))
            .output()
            .unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{message}");
        assert!(message.contains("from 0 to 1440"), "{message}");
    }
}

#[test]
#[ignore = ".ci/full slow"]
fn agents_run_the_weft_beside_it_and_a_signal_removes_the_cluster() {
    let directory = directory();
    // `chaos` is also an agent.
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_chaos"), directory.path().join("weft")).unwrap();
    let temporary = tempfile::tempdir().unwrap();
    let mut run = installed(directory.path())
        .args(["--loopback", "--minutes", "10"])
        .env("TMPDIR", temporary.path())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(run.stderr.take().unwrap()).lines();
    let mut lines = lines.map(Result::unwrap).inspect(|line| eprintln!("{line}"));
    let is_loaded = lines.any(|line| line.ends_with("commands answered"));
    kill_process(Pid::from_child(&run), Signal::TERM).unwrap();
    let last = lines.last();
    assert_eq!(run.wait().unwrap().code(), Some(1));
    assert!(is_loaded);
    assert_eq!(last.as_deref(), Some("weft-chaos: interrupted"));
    assert_eq!(std::fs::read_dir(temporary.path()).unwrap().count(), 0);
}
