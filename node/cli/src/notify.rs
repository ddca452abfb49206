//! `weft notify`.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use weft_client::ReceiverSpec;
use weft_proto::nqn::{escape, trim};
use weft_state::notifications::{NotifyStatus, Severity, TEXT_BYTES_MAX};
use weft_state::secrets::Secret;

use super::exit::Exit;
use super::output::{or_dash, table, timestamp};
use super::values::{one_of, parse_duration};
use super::{Failure, Result, Session};

/// `weft notify …`
#[derive(Debug, Subcommand)]
pub(crate) enum NotifyCommand {
    /// Add a receiver. It gets one message for each cause that health finds, and one for the cause's end.
    Add {
        /// The receiver's name.
        name: String,
        #[command(flatten)]
        receiver: ReceiverArgs,
    },
    /// List the receivers, without their secrets, and the muted findings.
    List,
    /// Send a test message from each voter. Exits with 1 if one is not delivered.
    Test {
        /// The receiver's name.
        name: String,
    },
    /// Remove a receiver.
    Remove {
        /// The receiver's name.
        name: String,
    },
    /// Tell no receiver of a finding for a time. Health and the history still show the finding.
    Mute {
        #[command(flatten)]
        finding: FindingArgs,
        /// How long the finding is muted, up to 366d.
        #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
        duration: Duration,
    },
    /// End a mute.
    Unmute(FindingArgs),
}

/// A finding.
#[derive(Debug, Args)]
pub(crate) struct FindingArgs {
    /// The code that `weft health` shows, such as pool_overcommitted.
    code: String,
    /// One volume, pool, node or drive. Default: all.
    subject: Option<String>,
}

/// Where the messages go.
#[derive(Debug, Args)]
pub(crate) struct ReceiverArgs {
    /// Post messages to this URL, such as a webhook of Slack or Mattermost, or a topic of ntfy. With - the URL is read from standard input.
    #[arg(long, value_name = "URL", required_unless_present_any = ["heartbeat", "smtp"])]
    #[arg(conflicts_with_all = ["heartbeat", "smtp"])]
    webhook: Option<String>,
    /// Fetch this URL every minute, for a service that raises an alarm when the requests stop. With - the URL is read from standard input.
    #[arg(long, value_name = "URL", conflicts_with_all = ["smtp", "min_severity"])]
    heartbeat: Option<String>,
    /// Send mail through smtp://HOST (STARTTLS, port 587), smtps://HOST (TLS, port 465) or smtp+plain://HOST (port 25). A :PORT may follow.
    #[arg(long, value_name = "URL", requires = "to")]
    smtp: Option<String>,
    /// The recipients, separated by commas.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    to: Vec<String>,
    /// The sender. Default: the first recipient.
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// The user at the mail server.
    #[arg(long, requires = "password_file")]
    user: Option<String>,
    /// A file with that user's password, or - for standard input.
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<PathBuf>,
    /// The lowest severity that the receiver is told of. Default: warning.
    #[arg(long, value_name = "SEVERITY")]
    #[arg(value_parser = one_of([("note", Severity::Note), ("warning", Severity::Warning), ("error", Severity::Error)]))]
    min_severity: Option<Severity>,
}

/// Reads a URL or a password. The error does not name the file, since that may be the secret itself.
fn read_secret(path: &Path) -> Result<Secret> {
    let path = if path == Path::new("-") {
        Path::new("/dev/stdin")
    } else {
        path
    };
    let mut text = String::new();
    let limit = 2 * TEXT_BYTES_MAX as u64;
    let read = std::fs::File::open(path).and_then(|file| file.take(limit).read_to_string(&mut text));
    read.map_err(|error| {
        Failure::new(
            Exit::Failed,
            format!("cannot read the URL or the password: {error}"),
        )
    })?;
    Ok(Secret::new(trim(&text).to_owned()))
}

impl ReceiverArgs {
    fn spec(self) -> Result<ReceiverSpec> {
        let url = |text: String| match &*text {
            "-" => read_secret(Path::new("-")),
            _ => Ok(Secret::new(text)),
        };
        Ok(ReceiverSpec {
            webhook: self.webhook.map(url).transpose()?,
            heartbeat: self.heartbeat.map(url).transpose()?,
            smtp: self.smtp,
            to: self.to.iter().map(|address| address.trim().to_owned()).collect(),
            from: self.from,
            user: self.user,
            password: self.password_file.as_deref().map(read_secret).transpose()?,
            min_severity: self.min_severity,
        })
    }
}

impl Session {
    pub(super) async fn notify(&self, command: NotifyCommand) -> Result<()> {
        let client = &self.client;
        let (status, text) = match command {
            NotifyCommand::Add { name, receiver } => (
                client.add_receiver(&name, receiver.spec()?).await?,
                format!("receiver {name} added; try it with `weft notify test {name}`\n"),
            ),
            NotifyCommand::List => {
                let status = client.notifications().await?;
                let text = status_text(&status);
                (status, text)
            }
            NotifyCommand::Test { name } => return self.test_receiver(&name).await,
            NotifyCommand::Remove { name } => (
                client.remove_receiver(&name).await?,
                format!("receiver {name} removed\n"),
            ),
            NotifyCommand::Mute { finding, duration } => (
                client
                    .mute(&finding.code, finding.subject.as_deref(), duration)
                    .await?,
                format!(
                    "{} is muted for {}\n",
                    finding.code,
                    weft_client::format_duration(duration)
                ),
            ),
            NotifyCommand::Unmute(finding) => (
                client.unmute(&finding.code, finding.subject.as_deref()).await?,
                format!("{} is no longer muted\n", finding.code),
            ),
        };
        self.output.one(&status, |_| text.clone());
        Ok(())
    }

    async fn test_receiver(&self, name: &str) -> Result<()> {
        let tests = self.client.test_receiver(name).await?;
        self.output.one(&tests, |tests| {
            let lines = tests.iter().map(|test| match &test.failure {
                Some(failure) => format!("from {}: failed: {}\n", test.node, escape(failure)),
                None => format!("from {}: delivered\n", test.node),
            });
            lines.collect()
        });
        if tests.is_empty() || tests.iter().any(|test| test.failure.is_some()) {
            return Err(Failure::Verdict(Exit::Failed.code()));
        }
        Ok(())
    }
}

fn status_text(status: &NotifyStatus) -> String {
    let receivers = status.receivers.iter().map(|receiver| {
        vec![
            receiver.name.clone(),
            receiver.kind.clone(),
            receiver.address.clone(),
            receiver.min_severity.label().to_owned(),
            receiver.waiting.to_string(),
            or_dash(receiver.failure.as_ref()),
        ]
    });
    let header = [
        "RECEIVER",
        "KIND",
        "ADDRESS",
        "MIN SEVERITY",
        "WAITING",
        "FAILURE",
    ];
    let mut text = table(&header, &Vec::from_iter(receivers));
    if !status.mutes.is_empty() {
        let mutes = status.mutes.iter();
        let mutes = mutes.map(|mute| {
            vec![
                mute.code.clone(),
                or_dash(mute.subject.as_ref()),
                timestamp(mute.until),
            ]
        });
        text += &format!(
            "\n{}",
            table(&["MUTED", "SUBJECT", "UNTIL"], &Vec::from_iter(mutes))
        );
    }
    text
}
