//! `weft credential rescue`: a new administrator for whoever can write to the leader's data directory.
//!
//! The request and the reply are files, so nothing that comes over the network can ask for this.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use weft_common::state_file;
use weft_metadata::service::{Issuer, ServiceError};
use weft_security::{Credential, Key, files};
use weft_state::security::{PublicKey, TrustList};

use super::key_store::KeyStore;

const REQUEST_FILE: &str = "rescue-request.json";
const REPLY_FILE: &str = "rescue-reply.json";

/// How long the command waits for the agent.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
struct Request {
    name: String,
    key: PublicKey,
}

#[derive(Serialize, Deserialize)]
struct Reply {
    key: PublicKey,
    result: Result<TrustList, String>,
}

/// The agent's part. `issuer` is `None` while its metadata service is down.
pub(super) async fn serve_request(store: &KeyStore, issuer: Option<Issuer>) -> anyhow::Result<()> {
    let request = store.with(|store| {
        let path = store.path(REQUEST_FILE);
        let request = state_file::read::<Request>(&path);
        if !matches!(request, Ok(None)) {
            fs::remove_file(path)?;
        }
        request
    });
    let Some(Request { name, key }) = request.await? else {
        return Ok(());
    };
    let elsewhere = "this node does not lead; run the command on the other voters until one does";
    let result = match issuer {
        Some(issuer) => issuer
            .rescue(name.clone(), key.clone())
            .await
            .map_err(|error| match error {
                ServiceError::Refused(refusal) => refusal.to_string(),
                _ => elsewhere.to_owned(),
            }),
        None => Err(elsewhere.to_owned()),
    };
    if result.is_ok() {
        tracing::warn!(name, "a local user has been given an administrator's credential");
    }
    let reply = serde_json::to_vec(&Reply { key, result })?;
    store
        .with(move |store| state_file::write(&store.path(REPLY_FILE), &reply))
        .await
}

/// The command's part: asks the agent that runs on `data_dir` for an administrator's credential called `name`.
pub async fn request(data_dir: &Path, name: &str) -> anyhow::Result<Credential> {
    let (store, key) = (KeyStore::new(data_dir), Key::generate());
    let (request_path, reply_path) = (store.path(REQUEST_FILE), store.path(REPLY_FILE));
    fs::read_dir(store.path("")).with_context(|| {
        format!(
            "cannot open {}; run this as root or as the agent's user, on a node of a secure cluster",
            store.path("").display()
        )
    })?;
    let request = Request {
        name: name.to_owned(),
        key: key.public(),
    };
    // The agent may run as another user. The directory keeps all others out.
    let temporary = store.path("rescue-request.new");
    files::write_private(&temporary, &serde_json::to_vec(&request)?)?;
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o644))?;
    fs::rename(temporary, &request_path)?;
    let deadline = Instant::now() + REPLY_TIMEOUT;
    loop {
        let reply = state_file::read::<Reply>(&reply_path)?;
        if let Some(reply) = reply.filter(|reply| reply.key == request.key) {
            fs::remove_file(reply_path)?;
            return match reply.result {
                Ok(trust) => Ok(Credential::from_trust_list(&key, &trust)?),
                Err(reason) => bail!("{reason}"),
            };
        }
        if Instant::now() >= deadline {
            let _ = fs::remove_file(&request_path);
            bail!("the agent of {} does not answer; start it", data_dir.display());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
