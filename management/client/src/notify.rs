//! The receivers of notifications, and muted findings.

use std::time::Duration;

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;
use weft_health::Code;
use weft_message::message;
use weft_proto::grpc::admin::TestReceiverRequest;
use weft_state::Feature;
use weft_state::notifications::{Channel, Mail, Mute, NotifyCommand, NotifyStatus, Severity};
use weft_state::secrets::Secret;

use crate::{Client, Error, Result, agent, validate};

/// A receiver to add. It has one of `webhook`, `heartbeat` and `smtp`.
#[derive(Clone, Debug, Default)]
pub struct ReceiverSpec {
    /// The URL to which messages are posted.
    pub webhook: Option<Secret>,
    /// The URL that the leader fetches every minute.
    pub heartbeat: Option<Secret>,
    /// The URL of a mail server.
    pub smtp: Option<String>,
    /// The recipients of the mails.
    pub to: Vec<String>,
    /// The sender of the mails. Default: the first recipient.
    pub from: Option<String>,
    /// The user at the mail server.
    pub user: Option<String>,
    /// That user's password.
    pub password: Option<Secret>,
    /// The lowest severity that the receiver is told of. Default: warning.
    pub min_severity: Option<Severity>,
}

impl ReceiverSpec {
    fn channel(self) -> Result<Channel> {
        if self.user.is_some() != self.password.is_some() {
            return Err(Error::invalid(message!(
                "give both --user and --password-file, or neither"
            )));
        }
        let has_mail_settings = !self.to.is_empty() || self.from.is_some() || self.user.is_some();
        let trimmed = |url: Secret| Secret::new(url.expose().trim().to_owned());
        match (self.webhook, self.heartbeat, self.smtp) {
            (Some(url), None, None) if !has_mail_settings => Ok(Channel::Webhook(trimmed(url))),
            (None, Some(url), None) if !has_mail_settings => Ok(Channel::Heartbeat(trimmed(url))),
            (None, None, Some(server)) if !self.to.is_empty() => Ok(Channel::Mail(Mail {
                server,
                login: self.user.zip(self.password),
                from: self.from.unwrap_or_else(|| self.to[0].clone()),
                to: self.to,
            })),
            _ => Err(Error::invalid(message!(
                "give only --webhook, or only --heartbeat, or --smtp with --to"
            ))),
        }
    }
}

/// The outcome of a test message from one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ReceiverTest {
    /// The node that has sent the message.
    pub node: String,
    /// Why the receiver has not taken the message.
    pub failure: Option<String>,
}

impl Client {
    /// Returns the receivers without their secrets, and the muted findings.
    pub async fn notifications(&self) -> Result<NotifyStatus> {
        self.map_without_volumes()
            .await?
            .require(Feature::Notifications)?;
        self.explain(self.metadata.notifications().await).await
    }

    /// Adds a receiver, which is first told of the causes that are open. Succeeds if it exists with these settings.
    ///
    /// # Errors
    /// `Invalid` for a malformed address. `Refused` if the name is taken, and at the limit of receivers.
    pub async fn add_receiver(&self, name: &str, spec: ReceiverSpec) -> Result<NotifyStatus> {
        validate::name("receiver name", name)?;
        let min_severity = spec.min_severity.unwrap_or(Severity::Warning);
        let channel = spec.channel()?;
        self.change_notifications(NotifyCommand::Add {
            name: name.to_owned(),
            shown: weft_notify::check(&channel).map_err(Error::invalid)?,
            channel,
            min_severity,
        })
        .await
    }

    /// Removes a receiver, and the messages that wait for it.
    pub async fn remove_receiver(&self, name: &str) -> Result<NotifyStatus> {
        self.check_receiver(name).await?;
        let name = name.to_owned();
        self.change_notifications(NotifyCommand::Remove { name }).await
    }

    /// Has each voter that is up send a test message, since each may become the leader.
    pub async fn test_receiver(&self, name: &str) -> Result<Vec<ReceiverTest>> {
        self.check_receiver(name).await?;
        let map = self.map_without_volumes().await?;
        let voters = self.metadata_status().await?.voters;
        let nodes = voters.iter().filter_map(|node| map.nodes.get(node));
        let tests = nodes
            .filter(|node| crate::view::node_is_up(node))
            .map(|node| async move {
                let address = &node.control_address;
                let request = TestReceiverRequest {
                    name: name.to_owned(),
                };
                let sent =
                    async { agent::reply(address, self.admin(address).await?.test_receiver(request).await) };
                let failure = match sent.await {
                    Err(error) if error.is_denial() => return Err(error),
                    Err(error) => Some(error.to_string()),
                    Ok(reply) => reply.failure,
                };
                Ok(ReceiverTest {
                    node: node.name.clone(),
                    failure,
                })
            });
        join_all(Vec::from_iter(tests)).await.into_iter().collect()
    }

    /// Keeps receivers from being told of the findings of `code`, about `subject` or about any, for `duration`.
    ///
    /// # Errors
    /// `NotFound` for an unknown code, and for a subject that health does not name under that code.
    pub async fn mute(&self, code: &str, subject: Option<&str>, duration: Duration) -> Result<NotifyStatus> {
        if Code::ALL.iter().all(|known| known.label() != code) {
            return Err(Error::missing("finding", code)
                .with_hint(message!("`weft health` shows the code of each finding")));
        }
        if let Some(subject) = subject {
            let map = self.map_with(subject).await?;
            let checks = self.assessment().await?.checks;
            let found = checks
                .iter()
                .filter(|check| check.code == code)
                .flat_map(|check| &check.subjects);
            let exists = map.node_named(subject).is_some()
                || map.drive_named(subject).is_some()
                || map.pool_named(subject).is_some()
                || map.volume_named(subject).is_some();
            if !exists && !found.clone().any(|name| name == subject) {
                return Err(Error::not_found("subject", subject, found));
            }
        }
        self.set_mute(code, subject, duration).await
    }

    /// Ends a mute. The receivers are told of the finding if it still exists.
    pub async fn unmute(&self, code: &str, subject: Option<&str>) -> Result<NotifyStatus> {
        let name = |code: &str, subject: Option<&str>| {
            subject.map_or(code.to_owned(), |own| format!("{code} {own}"))
        };
        let mutes = self.notifications().await?.mutes;
        let names = mutes.iter().map(|mute| name(&mute.code, mute.subject.as_deref()));
        let wanted = name(code, subject);
        if !names.clone().any(|known| known == wanted) {
            return Err(Error::not_found("mute", &wanted, names));
        }
        self.set_mute(code, subject, Duration::ZERO).await
    }

    async fn set_mute(&self, code: &str, subject: Option<&str>, duration: Duration) -> Result<NotifyStatus> {
        let now = self.cluster_time().await?;
        let mute = Mute {
            code: code.to_owned(),
            subject: subject.map(str::to_owned),
            until: now.saturating_add(duration.as_secs()),
        };
        self.change_notifications(NotifyCommand::Mute { mute, now }).await
    }

    async fn check_receiver(&self, name: &str) -> Result<()> {
        let receivers = self.notifications().await?.receivers;
        let names = receivers.iter().map(|receiver| &receiver.name);
        if names.clone().any(|known| known == name) {
            return Ok(());
        }
        Err(Error::not_found("receiver", name, names))
    }

    async fn change_notifications(&self, command: NotifyCommand) -> Result<NotifyStatus> {
        // A leader of the previous release could not decode the command.
        self.map_without_volumes()
            .await?
            .require(Feature::Notifications)?;
        self.propose(command.into()).await?;
        self.explain(self.metadata.notifications().await).await
    }
}
