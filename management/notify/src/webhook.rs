//! Webhooks and heartbeats. One request suits Slack, Mattermost, ntfy and an operator's own program.

use std::sync::OnceLock;

use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, RequestBuilder, redirect};
use serde_json::json;
use url::Url;
use weft_message::Message;
use weft_state::notifications::Severity;
use weft_state::secrets::Secret;

use crate::{Letter, TIMEOUT, root_cause};

/// Returns the scheme, the host and the port of `url`. The path of a webhook is its password.
pub(crate) fn check(url: &Secret) -> Result<String, Message> {
    let parsed = Url::parse(url.expose()).ok();
    let parsed = parsed.filter(|parsed| matches!(parsed.scheme(), "http" | "https"));
    let origin = parsed.map(|parsed| parsed.origin().ascii_serialization());
    origin.ok_or_else(|| "the URL is invalid: use https://HOST/PATH or http://HOST/PATH".into())
}

/// The client is built at its first use, since that reads the system's certificates.
#[derive(Debug, Default)]
pub(crate) struct Http(OnceLock<Client>);

impl Http {
    fn client(&self) -> Result<&Client, String> {
        if let Some(client) = self.0.get() {
            return Ok(client);
        }
        // After a redirection the request would be a GET without the message, and could still succeed.
        let builder = Client::builder().redirect(redirect::Policy::none());
        let built = builder.timeout(TIMEOUT).user_agent("weft").build();
        let client = built.map_err(|error| format!("{}; install ca-certificates", root_cause(&error)))?;
        Ok(self.0.get_or_init(|| client))
    }

    pub(crate) async fn fetch(&self, url: &Secret) -> Result<(), String> {
        send(self.client()?.get(url.expose())).await
    }

    pub(crate) async fn post(&self, url: &Secret, letter: &Letter) -> Result<(), String> {
        let notice = &letter.notice;
        let title = letter.title();
        let message = letter.text();
        let body = json!({
            "text": as_chat_text(&format!("{title}\n{message}")),
            "title": title,
            "message": message,
            "cluster": letter.cluster,
            "number": notice.number,
            "time": notice.time,
            "code": notice.code,
            "severity": notice.severity,
            "ended": notice.is_end,
            "subjects": notice.subjects,
        });
        let is_urgent = notice.severity == Severity::Error && !notice.is_end;
        let request = self
            .client()?
            .post(url.expose())
            .header(CONTENT_TYPE, "application/json")
            // ntfy would otherwise show the JSON.
            .header("X-Template", "yes")
            .header("X-Title", "{{.title}}")
            .header("X-Message", "{{.message}}")
            .header("X-Priority", if is_urgent { "4" } else { "3" });
        send(request.body(body.to_string())).await
    }
}

/// Puts `text` into a block of code, in which a chat neither formats names nor notifies the people that an error mentions. Slack
/// reads angle brackets even there, and Mattermost would show their entities.
fn as_chat_text(text: &str) -> String {
    let plain = text.replace('`', "'").replace('<', "‹").replace('>', "›");
    format!("```\n{plain}\n```")
}

async fn send(request: RequestBuilder) -> Result<(), String> {
    match request.send().await {
        Ok(reply) if reply.status().is_success() => Ok(()),
        Ok(reply) => Err(format!("the server replies {}", reply.status())),
        Err(error) if error.is_timeout() => Err(format!("no reply within {} s", TIMEOUT.as_secs())),
        Err(error) => Err(root_cause(&error.without_url())),
    }
}
