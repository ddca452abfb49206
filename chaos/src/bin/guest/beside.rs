//! Tests beside each other: emulated guests and agents on small machines wait for each other half of the time.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;

use anyhow::Context as _;
use weft_chaos::guest;

/// Tests that run at once.
const AT_ONCE: usize = 2;

/// These move their data through agents on emulated CPUs, which never wait. Beside another test they miss their timeouts.
const ALONE: [&str; 4] = ["zns", "null-blk", "rdma", "frozen-queue"];

/// Runs each of the tests in a process of its own, and returns which of them failed. Their lines begin with their names.
pub(super) fn run<'a>(program: &Path, names: &[&'a str]) -> anyhow::Result<Vec<&'a str>> {
    let (alone, others): (Vec<_>, Vec<_>) = names.iter().copied().partition(|name| ALONE.contains(name));
    let mut failed = run_at_once::<1>(program, &alone)?;
    failed.extend(run_at_once::<AT_ONCE>(program, &others)?);
    Ok(failed)
}

fn run_at_once<'a, const WORKERS: usize>(program: &Path, names: &[&'a str]) -> anyhow::Result<Vec<&'a str>> {
    let waiting = Mutex::new(names.iter().copied());
    let next = || waiting.lock().expect("nobody panics with it").next();
    let work = || {
        let mut failed = Vec::new();
        while let Some(name) = next() {
            if !passes(program, name).with_context(|| format!("run the test {name}"))? {
                failed.push(name);
            }
        }
        anyhow::Ok(failed)
    };
    std::thread::scope(|scope| {
        let workers = [(); WORKERS].map(|()| scope.spawn(work));
        let failed = workers.map(|worker| worker.join().expect("a worker returns its errors"));
        let failed = failed.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
        Ok(failed.concat())
    })
}

fn passes(program: &Path, name: &str) -> anyhow::Result<bool> {
    let (output, input) = std::io::pipe()?;
    // The command, which has the pipe's other end too, is gone when the lines are read.
    let mut test = guest::bound(&std::env::current_exe()?)
        .arg(program)
        .arg(name)
        .stdin(Stdio::null())
        .stdout(input.try_clone()?)
        .stderr(input)
        .spawn()?;
    for line in BufReader::new(output).split(b'\n') {
        println!("{name}: {}", String::from_utf8_lossy(&line?).trim_end());
    }
    Ok(test.wait()?.success())
}
