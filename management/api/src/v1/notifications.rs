//! The receivers of notifications, and muted findings.

use schemars::JsonSchema;
use serde::Deserialize;
use weft_client::ReceiverSpec;
use weft_client::values::{MUTE_SECONDS_MAX, Secret, Severity};

use crate::operation::{Json, Nothing, Operation};
use crate::values::{Bounded, Name};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "GET /notifications",
            "getNotifications",
            &["notify list"],
            "The receivers without their secrets, and the muted findings",
            async |call, _: Nothing| Ok(Json(call.client().notifications().await?)),
        ),
        Operation::new(
            "POST /receivers",
            "addReceiver",
            &["notify add"],
            "Add a receiver of notifications",
            async |call, new: NewReceiver| {
                let spec = ReceiverSpec {
                    webhook: new.webhook,
                    heartbeat: new.heartbeat,
                    smtp: new.smtp,
                    to: new.to,
                    from: new.from,
                    user: new.user,
                    password: new.password,
                    min_severity: new.min_severity,
                };
                Ok(Json(call.client().add_receiver(&new.name.0, spec).await?))
            },
        ),
        Operation::new(
            "DELETE /receivers/{receiver}",
            "removeReceiver",
            &["notify remove"],
            "Remove a receiver",
            async |call, _: Nothing| Ok(Json(call.client().remove_receiver(&call["receiver"]).await?)),
        ),
        Operation::new(
            "POST /receivers/{receiver}/test",
            "testReceiver",
            &["notify test"],
            "Send a test message from each voter",
            async |call, _: Nothing| Ok(Json(call.client().test_receiver(&call["receiver"]).await?)),
        ),
        Operation::new(
            "POST /mutes/{code}",
            "muteFinding",
            &["notify mute"],
            "Tell no receiver of a finding for a time",
            async |call, new: NewMute| {
                let duration = new.for_seconds.seconds();
                Ok(Json(
                    call.client()
                        .mute(&call["code"], new.subject.as_deref(), duration)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "DELETE /mutes/{code}",
            "unmuteFinding",
            &["notify unmute"],
            "End a mute",
            async |call, given: Subject| {
                Ok(Json(
                    call.client()
                        .unmute(&call["code"], given.subject.as_deref())
                        .await?,
                ))
            },
        ),
    ]
}

/// A receiver has one of `webhook`, `heartbeat` and `smtp`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewReceiver {
    /// The receiver's name.
    name: Name,
    /// The URL to which messages are posted.
    webhook: Option<Secret>,
    /// The URL that the leader fetches every minute.
    heartbeat: Option<Secret>,
    /// A mail server: `smtp://HOST` (STARTTLS), `smtps://HOST` or `smtp+plain://HOST`, each with an optional port.
    smtp: Option<String>,
    /// The recipients of the mails.
    #[serde(default)]
    to: Vec<String>,
    /// The sender of the mails. Default: the first recipient.
    from: Option<String>,
    /// The user at the mail server.
    user: Option<String>,
    /// That user's password.
    password: Option<Secret>,
    /// The lowest severity that the receiver is told of. Default: `warning`.
    min_severity: Option<Severity>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewMute {
    /// One volume, pool, node or drive. Default: all.
    subject: Option<String>,
    /// How long the finding is muted.
    for_seconds: Bounded<1, MUTE_SECONDS_MAX>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Subject {
    /// The subject with which the finding was muted.
    subject: Option<String>,
}
