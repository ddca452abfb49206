//! Reads the configuration file again on request, and takes over its repositories and peers.

use std::collections::BTreeSet;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::watch;
use weft_common::config::Config;
use weft_common::reload::{self, Reloaded};
use weft_common::supervisor;

/// The configuration in force: the one of the agent's start, with the repositories and peers of the last reload.
pub(crate) type LiveConfig = watch::Receiver<Arc<Config>>;

/// Starts to serve `weft config reload`. An agent that cannot listen runs without reloads.
pub(super) fn serve(config: &Config, file: &Path) -> LiveConfig {
    let (live, receiver) = watch::channel(Arc::new(config.clone()));
    let listen = || {
        let listener = UnixListener::bind_addr(&reload::address(file)?)?;
        listener.set_nonblocking(true)?;
        tokio::net::UnixListener::from_std(listener)
    };
    let listener =
        listen().inspect_err(|error| tracing::warn!("the configuration cannot be reloaded: {error}"));
    let file = file.to_owned();
    supervisor::spawn("reloader", async move {
        while let Ok(listener) = &listener {
            match listener.accept().await {
                Ok((stream, _)) => {
                    _ = tokio::time::timeout(reload::TIMEOUT, reply(stream, &file, &live)).await
                }
                Err(_) => tokio::time::sleep(std::time::Duration::from_secs(1)).await,
            }
        }
        std::future::pending::<()>().await;
    });
    receiver
}

async fn reply(mut stream: UnixStream, file: &Path, live: &watch::Sender<Arc<Config>>) -> anyhow::Result<()> {
    let user = stream.peer_cred()?.uid();
    let outcome = if user == 0 || user == rustix::process::geteuid().as_raw() {
        let mut request = Vec::new();
        (&mut stream)
            .take(reload::BYTES_MAX)
            .read_to_end(&mut request)
            .await?;
        let reloaded = reload_from(file.to_owned(), serde_json::from_slice(&request)?, live).await;
        reloaded.map_err(|error| format!("{error:#}; the agent keeps its configuration"))
    } else {
        Err("only root and the agent's user may reload its configuration".to_owned())
    };
    Ok(stream.write_all(&serde_json::to_vec(&outcome)?).await?)
}

async fn reload_from(
    file: PathBuf,
    environment: Option<String>,
    live: &watch::Sender<Arc<Config>>,
) -> anyhow::Result<Reloaded> {
    let read = tokio::task::spawn_blocking(move || Config::load(&file)).await??;
    let mut next = Config::clone(&live.borrow());
    next.api.repositories.clone_from(&read.api.repositories);
    next.peers.clone_from(&read.peers);
    let mut needs_restart = differing_keys("", &serde_json::to_value(&next)?, &serde_json::to_value(&read)?);
    if environment.is_some_and(|digest| digest != reload::environment_digest()) {
        needs_restart.push("the AWS_ variables".to_owned());
    }
    let reloaded = Reloaded {
        repositories: next.api.repositories.iter().map(|one| one.name.clone()).collect(),
        peers: next.peers.iter().map(|peer| peer.name.clone()).collect(),
        needs_restart,
    };
    live.send_replace(Arc::new(next));
    tracing::info!(?reloaded, "configuration reloaded");
    Ok(reloaded)
}

/// Returns the dotted names of the keys below `path` whose values differ.
fn differing_keys(path: &str, old: &Value, new: &Value) -> Vec<String> {
    let (Some(old_table), Some(new_table)) = (old.as_object(), new.as_object()) else {
        return Vec::from_iter((old != new).then(|| path.trim_start_matches('.').to_owned()));
    };
    let keys = BTreeSet::from_iter(old_table.keys().chain(new_table.keys()));
    let below = |key: &String| differing_keys(&format!("{path}.{key}"), &old[key], &new[key]);
    keys.into_iter().flat_map(below).collect()
}
