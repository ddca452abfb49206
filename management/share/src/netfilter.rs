//! Replaces one table of nftables.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

/// Gives the IPv4 table `name` these `chains`, in one transaction. Without chains the table is deleted.
pub(crate) fn replace_table(name: &str, chains: &str) -> anyhow::Result<()> {
    let mut script = format!("table ip {name}\ndelete table ip {name}\n");
    if !chains.is_empty() {
        script += &format!("table ip {name} {{\n{chains}}}\n");
    }
    run_script("nft", &["--file", "-"], &script)
}

/// Runs a program that reads `script` from its standard input.
pub(crate) fn run_script(program: &str, arguments: &[&str], script: &str) -> anyhow::Result<()> {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .with_context(|| format!("cannot run {program}; install it"))?;
    // If the program has ended at once, its output says why.
    let _ = child
        .stdin
        .take()
        .map(|mut input| input.write_all(script.as_bytes()));
    let output = child.wait_with_output()?;
    let complaint = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{program} has failed: {}",
        complaint.lines().next().unwrap_or_default()
    );
    Ok(())
}
