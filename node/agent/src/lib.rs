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
pub mod doctor;
mod drives;
mod exec;
pub mod filters;
pub mod metrics;
pub mod recover;
mod shutdown_request;

use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use weft_common::config::Config;
use weft_common::process::running_binary;
use weft_common::supervisor;
use weft_metadata::service::Exclusion;

use control::ExitReason;
pub use control::rescue;
pub use data::env::TokioEnv;
pub use drives::check as drive_check;

/// Runs the agent until it is shut down. Returns the exit code.
pub fn main(config: &Path, exit_with_stdin: bool) -> u8 {
    // Logged first, so that the log of a missing agent shows whether its process started at all.
    tracing::info!(
        version = weft_common::version(),
        process = std::process::id(),
        "agent starting"
    );
    supervisor::install(is_vital_thread);
    let exit = Config::load(config).and_then(|loaded| control::run(loaded, config, exit_with_stdin));
    match exit {
        Ok(ExitReason::Shutdown) => 0,
        Ok(ExitReason::Fenced) => {
            // A fenced incarnation never serves again.
            tracing::warn!("agent fenced; coming back as a new incarnation");
            restart("after it was fenced")
        }
        Ok(ExitReason::TaskFailed) => restart("after a task had failed"),
        Err(error) => match error.downcast_ref() {
            Some(outdated @ Exclusion::Outdated { .. }) => {
                tracing::warn!("{outdated}; the agent restarts");
                restart("as a new Raft member")
            }
            _ => report_fatal(&format!("{error:#}")),
        },
    }
}

/// Whether any panic on the named thread restarts the agent. The other threads serve management requests, which fail
/// alone, and Raft, which restarts while the drives stay in service. Their vital tasks are supervised by name.
fn is_vital_thread(name: &str) -> bool {
    let is_own = name.starts_with("weft-") || name.starts_with("drive-io-");
    is_own
        && ![
            "weft-api",
            "weft-backup",
            "weft-bulk",
            "weft-blocking",
            "weft-notifier",
            "weft-raft-log",
        ]
        .contains(&name)
}

/// Re-executes the same binary with the same arguments. Returns the exit code if that fails, or if a signal has asked
/// the agent to stop.
fn restart(occasion: &str) -> u8 {
    if !shutdown_request::allows_restart() {
        tracing::info!("shutdown requested; agent exiting instead of restarting");
        return 0;
    }
    let mut successor = Command::new(running_binary());
    supervisor::pass_on_failures(&mut successor).args(std::env::args_os().skip(1));
    let Err(error) = exec::replace_process(&successor);
    report_fatal(&format!(
        "cannot re-execute the agent {occasion}: {error}; start it again"
    ))
}

/// Prints a fatal error and returns the exit code. Does not panic if standard error is full or closed.
fn report_fatal(message: &str) -> u8 {
    let message = weft_proto::nqn::escape(message);
    let _ = writeln!(std::io::stderr(), "weft agent: {message}");
    1
}
