//! `weft adapter secure`.

use std::path::{Path, PathBuf};

use serde::Serialize;
use weft_adapter::control::{AttachmentStatus, Request};
use weft_client::ErrorKind;
use weft_message::message;
use weft_state::secrets::{Kinds, SecretSet, list};

use super::call;
use crate::exit::Exit;
use crate::{Failure, Result, Session};

/// The result for one attachment.
#[derive(Serialize)]
struct Secured {
    volume: String,
    socket: PathBuf,
    /// The kinds of secrets that it has now.
    #[serde(skip_serializing_if = "Option::is_none")]
    secrets: Option<Kinds>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Session {
    /// Goes on after an attachment that fails, and exits with the code of the last failure.
    pub(super) async fn secure_adapter(&self, control: &Path, tls: bool) -> Result<()> {
        let adapter = call(control, Request::Status).await?;
        if !adapter.supports_tls {
            let message = message!(
                "adapter {} runs an earlier release; run `weft adapter upgrade` first",
                adapter.name
            );
            return Err(Failure::new(Exit::Refused, message));
        }
        if self.client.map_without_volumes().await?.security.is_open() {
            let message =
                message!("the cluster is open, so secrets protect nothing; run `weft security enable` first");
            return Err(Failure::new(Exit::Refused, message));
        }
        let mut rows = Vec::new();
        let mut verdict = Ok(());
        for attachment in &adapter.attachments {
            let mut row = Secured {
                volume: attachment.volume.clone(),
                socket: attachment.socket.clone(),
                secrets: None,
                error: None,
            };
            // A TLS key would lock an attachment over RDMA out.
            let tls = tls && attachment.transport.is_tcp();
            match self.secure_attachment(control, attachment, tls).await {
                Ok(kinds) => row.secrets = Some(kinds),
                Err(failure)
                    if let Ok((exit, message)) = failure.error()
                        && exit != Exit::Unreachable =>
                {
                    row.error = Some(message);
                    verdict = Err(Failure::Verdict(exit.code()));
                }
                Err(failure) => return Err(failure),
            }
            rows.push(row);
        }
        self.output.rows(&["VOLUME", "SOCKET", "SECRETS"], &rows, |row| {
            let failed = || format!("failed: {}", row.error.as_deref().unwrap_or_default());
            let secrets = row.secrets.as_ref().map_or_else(failed, list);
            vec![row.volume.clone(), row.socket.display().to_string(), secrets]
        });
        verdict
    }

    /// The adapter gets the secrets before the cluster asks for them, so it can reconnect wherever this is interrupted.
    async fn secure_attachment(
        &self,
        control: &Path,
        attachment: &AttachmentStatus,
        tls: bool,
    ) -> Result<Kinds> {
        let AttachmentStatus { uuid, host, .. } = attachment;
        let give = async |secrets: SecretSet, secrets_are_pending| {
            let request = Request::SetSecrets {
                host: host.clone(),
                secrets,
                secrets_are_pending,
            };
            call(control, request).await
        };
        let before = self.client.adapter_secrets(*uuid, host).await?;
        let drawn = self.client.draw_adapter_secrets(*uuid, host, tls).await?;
        let mut stored = Ok(());
        if drawn != before {
            give(drawn.clone(), true).await?;
            stored = match self.client.secure_adapter(*uuid, host, drawn).await {
                // They may yet be stored, so the adapter keeps them.
                Err(error) if error.kind() == ErrorKind::Unreachable => return Err(error.into()),
                result => result,
            };
        }
        // After a refusal these are the former secrets, or those of a command that ran at the same time.
        let current = self.client.adapter_secrets(*uuid, host).await?;
        let kinds = current.keys().copied().collect();
        give(current, false).await?;
        stored?;
        Ok(kinds)
    }
}
