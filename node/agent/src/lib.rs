//! The agent of one server. It starts, waits for `weft init` or `weft join`, and then serves until it is shut down, or
//! until it is fenced and restarts as a new incarnation.
//!
//! `control` is the control plane, `data` the data plane, and `drives` the drive handling of both.
//!
//! ```text
//!  control runtime                                                data thread
//!  ───────────────                                                ───────────
//!  AdminService ─ AdminRequest ─► ControlPlane
//!  metadata service (Raft)          ├─ DataThread::call ────────► DataThreadState (open drives)
//!  metrics                          └─ cluster map (watch) ─────► DataPlane
//! ```

pub mod cluster_keys;
mod control;
mod data;
mod drives;
pub mod metrics;
pub mod recover;

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use weft_common::config::Config;
use weft_metadata::service::Exclusion;

use control::ExitReason;
pub use control::rescue;
pub use data::env::TokioEnv;

/// Runs the agent until it is shut down. Returns the exit code.
pub fn main(config: &Path, exit_with_stdin: bool) -> u8 {
    // Logged first, so that the log of a missing agent shows whether its process started at all.
    tracing::info!(
        version = weft_common::version(),
        process = std::process::id(),
        "agent starting"
    );
    let exit = Config::load(config).and_then(|config| control::run(config, exit_with_stdin));
    match exit {
        Ok(ExitReason::Shutdown) => 0,
        Ok(ExitReason::Fenced) => {
            // A fenced incarnation never serves again.
            tracing::warn!("agent fenced; coming back as a new incarnation");
            restart("after it was fenced")
        }
        Err(error) => match error.downcast_ref() {
            Some(outdated @ Exclusion::Outdated { .. }) => {
                tracing::warn!("{outdated}; the agent restarts");
                restart("as a new Raft member")
            }
            _ => report_fatal(&format!("{error:#}")),
        },
    }
}

/// Re-executes the same binary with the same arguments. Returns the exit code if that fails.
fn restart(occasion: &str) -> u8 {
    let error = std::process::Command::new(running_binary())
        .args(std::env::args_os().skip(1))
        .exec();
    report_fatal(&format!(
        "cannot re-execute the agent {occasion}: {error}; start it again"
    ))
}

/// Prints a fatal error and returns the exit code. Does not panic if standard error is full or closed.
fn report_fatal(message: &str) -> u8 {
    let _ = writeln!(std::io::stderr(), "weft agent: {message}");
    1
}

/// The path of the running binary. If an upgrade has replaced that file, this is the image that is still in memory: the
/// new version must only run when the operator restarts the agent.
fn running_binary() -> PathBuf {
    let binary = std::env::current_exe().ok().filter(|binary| binary.exists());
    binary.unwrap_or_else(|| "/proc/self/exe".into())
}
