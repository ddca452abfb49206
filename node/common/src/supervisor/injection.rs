//! Makes supervised tasks panic, for tests. Only debug builds have it.

use std::path::Path;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs `task`. If `WEFT_TEST_PANICS` names a directory, panics when the file `PID.NAME` appears there, and removes it.
/// For `PID.NAME.child`, a task without a name panics on the same thread.
pub(super) async fn panic_on_request<F: Future>(name: &'static str, task: F) -> F::Output {
    let Some(directory) = std::env::var_os("WEFT_TEST_PANICS") else {
        return task.await;
    };
    let request = Path::new(&directory).join(format!("{}.{name}", std::process::id()));
    let requested = async {
        while std::fs::remove_file(&request).is_err() {
            if std::fs::remove_file(request.with_added_extension("child")).is_ok() {
                tokio::spawn(async { panic!("a test has asked for it") });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        output = task => output,
        () = requested => panic!("a test has asked for it"),
    }
}
