//! One server's life: it starts, waits to be initialised or to join, becomes a member, and ends or comes back as a
//! new incarnation.
//!
//! ```text
//!  control runtime                                   data thread
//!  ───────────────                                   ───────────
//!  Admin service ─ orders ─► Life                     Plane: drives, member
//!  metadata service (Raft)    │  DataThread::call ───►
//!  metrics                    └─ cluster map (watch) ─► Member follows
//! ```

mod control;
mod data;
mod drives;
pub(crate) mod route;
mod state_file;

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use crate::config::Config;
use control::Ending;

pub(crate) use data::env;

/// What the live state of an agent says that waits for `init` or `join`.
pub(crate) const IN_NO_CLUSTER: &str = "in no cluster";

/// Runs the agent until it is told to end. Returns the exit code.
pub(crate) fn main(config: &Path, exit_with_stdin: bool) -> u8 {
    // First of all: whoever looks for a missing agent sees whether its program began.
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        process = std::process::id(),
        "starting"
    );
    let ending = Config::load(config).and_then(|config| control::run(config, exit_with_stdin));
    match ending {
        Ok(Ending::Asked) => 0,
        Ok(Ending::Fenced) => {
            // A fenced incarnation never serves again: the same process image starts anew, with the same arguments.
            tracing::warn!("fenced: coming back as a new incarnation");
            let error = std::process::Command::new(own_program())
                .args(std::env::args_os().skip(1))
                .exec();
            complain(&format!("cannot start again: {error}"))
        }
        Err(error) => complain(&format!("{error:#}")),
    }
}

/// The last words, and the exit code. A standard error that is full, or that nobody reads, is no reason to panic.
fn complain(why: &str) -> u8 {
    let _ = writeln!(std::io::stderr(), "weft agent: {why}");
    1
}

/// The file of this program, or what is left of it in memory: an upgrade has replaced the file, and the new one is for
/// whoever starts the agent.
fn own_program() -> PathBuf {
    let program = std::env::current_exe().ok().filter(|program| program.exists());
    program.unwrap_or_else(|| "/proc/self/exe".into())
}
