//! A command that is interrupted by a signal removes what it has created.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::common::binary;

/// The signal arrives while the demo forms its cluster, when its thread is blocked on child commands.
#[test]
#[ignore = ".ci/full slow"]
fn an_interrupted_demo_leaves_nothing_behind() {
    let folder = tempfile::tempdir().unwrap();
    let input = folder.path().join("input");
    fs::write(&input, vec![1; 8 << 20]).unwrap();
    let temporary = folder.path().join("tmp");
    fs::create_dir(&temporary).unwrap();
    let mut demo = Command::new(binary())
        .arg("demo")
        .arg("--input")
        .arg(&input)
        .env("TMPDIR", &temporary)
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    while !forms_a_cluster(&temporary) {
        assert_eq!(demo.try_wait().unwrap(), None);
        std::thread::sleep(Duration::from_millis(5));
    }
    kill_process(Pid::from_child(&demo), Signal::TERM).unwrap();
    let output = demo.wait_with_output().unwrap();
    let sentence = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{sentence}");
    weft_message::assert_says!(sentence, "weft demo: interrupted by SIGTERM\n$");
    assert_eq!(fs::read_dir(&temporary).unwrap().count(), 0, "{sentence}");
}

/// Whether the first node of the demo in this folder has a metadata service.
fn forms_a_cluster(temporary: &Path) -> bool {
    let mut folders = fs::read_dir(temporary).unwrap();
    folders.next().is_some_and(|demo| {
        let metadata = demo.unwrap().path().join("n1/data/metadata");
        metadata.exists()
    })
}
