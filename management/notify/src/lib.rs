//! Delivers a cluster's notices to webhooks and mail servers (`docs/operating/notifications.md`).
//!
//! This crate knows no cluster, and repeats nothing. No error that it returns contains a secret or a server's page.

mod mail;
mod webhook;

use std::time::{Duration, UNIX_EPOCH};

use weft_message::Message;
use weft_state::notifications::{Channel, Notice};

/// The time that a server has for a request, or for one step of a mail's delivery.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The longest text of a message. ntfy takes 4,096 bytes, and Slack advises 4,000 characters.
const TEXT_BYTES_MAX: usize = 3500;

/// Checks the addresses of `channel`, and returns its address without secrets.
///
/// # Errors
/// What is wrong, without any part that may be secret.
pub fn check(channel: &Channel) -> Result<String, Message> {
    match channel {
        Channel::Webhook(url) | Channel::Heartbeat(url) => webhook::check(url),
        Channel::Mail(settings) => mail::check(settings),
    }
}

/// A notice as people read it.
#[derive(Clone, Debug)]
pub struct Letter {
    cluster: String,
    notice: Notice,
}

impl Letter {
    /// Words a `notice` of the cluster with this name.
    #[must_use]
    pub fn new(cluster: &str, notice: Notice) -> Self {
        Self {
            cluster: cluster.to_owned(),
            notice,
        }
    }

    fn title(&self) -> String {
        let Notice { code, subjects, .. } = &self.notice;
        let state = if self.notice.is_end {
            "ended"
        } else {
            self.notice.severity.label()
        };
        let title = format!("Weft {}: {state}: {code} {}", self.cluster, subjects.join(", "));
        one_line(title[..title.floor_char_boundary(200)].trim_end())
    }

    fn time(&self) -> String {
        // The end of the year 9999, beyond which the formatter fails.
        let seconds = self.notice.time.min(253_402_300_799);
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
    }

    fn text(&self) -> String {
        let lines = &self.notice.lines;
        // Each line is cut by itself, so that the advice stays.
        let share = TEXT_BYTES_MAX / lines.len().max(1);
        let is_too_long = lines.iter().map(|line| line.len() + 1).sum::<usize>() > TEXT_BYTES_MAX;
        let shortened = lines.iter().map(|line| {
            let end = if is_too_long {
                line.floor_char_boundary(share)
            } else {
                line.len()
            };
            one_line(&line[..end]) + "\n"
        });
        shortened.chain([self.time()]).collect()
    }
}

fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Why a letter has not arrived.
#[derive(Debug)]
pub struct Failure {
    /// The reason, for people.
    pub reason: String,
    /// Whether the server has taken the letter for some recipients. A repetition would reach those twice.
    pub is_partial: bool,
}

impl<T: Into<String>> From<T> for Failure {
    fn from(reason: T) -> Self {
        Self {
            reason: reason.into(),
            is_partial: false,
        }
    }
}

/// Delivers letters, and keeps its HTTP connections.
#[derive(Debug, Default)]
pub struct Courier {
    http: webhook::Http,
}

impl Courier {
    /// Delivers `letter`. A heartbeat's URL is only fetched.
    ///
    /// # Errors
    /// Why the server has not taken the letter.
    pub async fn deliver(&self, channel: &Channel, letter: &Letter) -> Result<(), Failure> {
        match channel {
            Channel::Webhook(url) => Ok(self.http.post(url, letter).await?),
            Channel::Heartbeat(url) => Ok(self.http.fetch(url).await?),
            Channel::Mail(settings) => {
                let settings = settings.clone();
                let letter = letter.clone();
                let sent = tokio::task::spawn_blocking(move || mail::send(&settings, &letter));
                // A server that sends one byte at a time meets no timeout of a single step.
                match tokio::time::timeout(6 * TIMEOUT, sent).await {
                    Ok(sent) => sent.map_err(|error| error.to_string())?,
                    Err(_) => Err("the server has not finished within a minute".into()),
                }
            }
        }
    }
}

/// Returns the last cause of `error`. The errors around that cause only name the step.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |error| error.source());
    chain.last().unwrap_or(error).to_string()
}

#[cfg(test)]
mod tests;
