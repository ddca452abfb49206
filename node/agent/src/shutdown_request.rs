//! Keeps a restart from losing SIGTERM or SIGINT. Tokio's handlers stay installed when nothing reads them any more.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, LazyLock};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;

static RECEIVED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
static IS_RESTARTING: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Starts to record both signals. Call it once the agent handles them, since it ends their default action.
pub(crate) fn record() -> std::io::Result<()> {
    for signal in [SIGTERM, SIGINT] {
        flag::register(signal, Arc::clone(&RECEIVED))?;
        flag::register_conditional_shutdown(signal, 0, Arc::clone(&IS_RESTARTING))?;
    }
    Ok(())
}

/// Returns whether neither signal has arrived. From now on either one ends the process at once.
pub(crate) fn allows_restart() -> bool {
    IS_RESTARTING.store(true, SeqCst);
    !RECEIVED.load(SeqCst)
}
