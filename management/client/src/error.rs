//! The error of every operation.

use std::fmt;

use schemars::JsonSchema;
use serde::Serialize;
use weft_message::{Message, Part, Reason, message, shorten};
use weft_proto::nqn::escape;
use weft_security::Denial;

use crate::format_names;

/// The result of an operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The class of an [`Error`], for mapping it to an exit code or an HTTP or gRPC status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// An argument is malformed. Nothing was changed.
    Invalid,
    /// The named object does not exist.
    NotFound,
    /// The cluster or an agent rejected the request in its current state, or a move or a deletion is still in progress
    /// at the timeout.
    Refused,
    /// No agent or no leader replied. The request may or may not have taken effect.
    Unreachable,
    /// Any other failure.
    Other,
}

/// A failed operation. It is displayed as its message, followed by its hint if it has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    kind: ErrorKind,
    message: Message,
    hint: Option<Message>,
    is_denial: bool,
}

/// What a program can rely on in an error. `--json` and REST have the same fields.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ErrorData {
    /// The cause, as a stable code. The manual's page on errors lists the codes.
    pub code: String,
    /// The values that belong to the code.
    pub values: serde_json::Map<String, serde_json::Value>,
    /// The way out, as words and operations that a front end renders in its own terms.
    pub advice: Vec<Part>,
}

impl Error {
    /// The class of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The cause of the error, with its values.
    #[must_use]
    pub fn reason(&self) -> &Reason {
        self.message.reason().unwrap_or(match self.kind {
            ErrorKind::Invalid => &Reason::Invalid,
            ErrorKind::NotFound => &Reason::NotFound {
                noun: None,
                name: None,
            },
            ErrorKind::Refused => &Reason::Refused,
            ErrorKind::Unreachable => &Reason::Unreachable,
            ErrorKind::Other => &Reason::Failed,
        })
    }

    /// What went wrong. An agent's message is passed on unchanged.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// The way out, unless the message has it.
    #[must_use]
    pub fn hint(&self) -> Option<&Message> {
        self.hint.as_ref()
    }

    /// Returns what went wrong, and all the advice of the message and the hint.
    #[must_use]
    pub fn statement_and_advice(&self) -> (Message, Message) {
        let (statement, advice) = self.message.split_advice();
        let all = [&advice].into_iter().chain(&self.hint);
        let all = all.filter(|advice| !advice.parts().is_empty());
        (statement, Message::join(all, &message!("; ")))
    }

    /// Returns the cause and the advice, as users' programs get them.
    #[must_use]
    pub fn data(&self) -> ErrorData {
        let (code, values) = self.reason().code_and_values();
        ErrorData {
            code,
            values,
            advice: self.statement_and_advice().1.parts().to_vec(),
        }
    }

    /// Whether the request was refused because of the caller's credential or role.
    #[must_use]
    pub fn is_denial(&self) -> bool {
        self.is_denial
    }

    /// Creates an error. Control characters in `message` are escaped, and very long input is shortened.
    pub fn new(kind: ErrorKind, message: impl Into<Message>) -> Self {
        Self {
            kind,
            message: printable(&message.into()),
            hint: None,
            is_denial: false,
        }
    }

    /// Sets the cause.
    #[must_use]
    pub fn because(mut self, reason: Reason) -> Self {
        self.message = printable(&self.message.because(reason));
        self
    }

    /// Makes a denial name the user's request: its `command` without `weft`, and its `spelling` in the front end.
    #[must_use]
    pub fn of_request(self, command: Option<&str>, spelling: &str) -> Self {
        if !matches!(self.reason(), Reason::Forbidden { .. }) {
            return self;
        }
        let command = command.map(str::to_owned);
        let message = message!("{} (`{spelling}`)", self.message).because(Reason::Forbidden { command });
        Self { message, ..self }
    }

    /// Creates an error of the kind [`ErrorKind::Invalid`].
    pub fn invalid(message: impl Into<Message>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    /// Creates an error of the kind [`ErrorKind::Refused`].
    pub fn refused(message: impl Into<Message>) -> Self {
        Self::new(ErrorKind::Refused, message)
    }

    pub(crate) fn unreachable(message: impl Into<Message>) -> Self {
        Self::new(ErrorKind::Unreachable, message)
    }

    /// Creates the error for a caller whose credential does not suffice. `reason` is a [`Denial::reason`].
    #[must_use]
    pub fn denied(reason: &str, message: &str) -> Self {
        let error = Self {
            is_denial: true,
            ..Self::refused(format!("access denied: {message}")).because(cause_of_denial(reason))
        };
        match reason {
            "no_certificate" => error.with_hint(
                message!("pass one with --credential FILE or WEFT_CREDENTIAL, or put it into ~/.config/weft/credentials"),
            ),
            "expired" | "revoked" | "unknown_authority" => error.with_hint(
                message!("get a new credential from an administrator, or run `weft credential rescue` on the leader's server"),
            ),
            _ => error,
        }
    }

    /// Creates the error of a connection to `address` that was not made because of `denial`.
    #[must_use]
    pub fn not_admitted(address: &str, denial: &Denial) -> Self {
        let message = match denial {
            Denial::WrongName(message) => message.clone(),
            _ => format!("access denied at {address}: {denial}"),
        };
        let error = Self {
            is_denial: true,
            ..Self::refused(message).because(cause_of_denial(denial.reason()))
        };
        match denial {
            Denial::WrongSecret(_) => error
                .because(Reason::NeedsBootstrapSecret {
                    address: address.to_owned(),
                })
                .with_hint(message!(
                    "pass it with --bootstrap-secret-file, or run the command on that server with sudo"
                )),
            _ => error,
        }
    }

    pub(crate) fn in_no_cluster(address: &str) -> Self {
        Self::unreachable(format!("the agent at {address} is in no cluster yet"))
            .because(Reason::InNoCluster {
                address: address.to_owned(),
            })
            .with_hint(message!(
                "run `weft init` or `weft join`; if a whole cluster has lost its metadata, run `weft recover`"
            ))
    }

    pub(crate) fn no_agent(message: impl Into<Message>) -> Self {
        Self::unreachable(message)
            .because(Reason::NoAgent)
            .with_hint(message!(
                "give the addresses of running agents with --cluster HOST:PORT,... or WEFT_CLUSTER"
            ))
    }

    pub(crate) fn too_few_voters(down: &[String]) -> Self {
        Self::unreachable(format!(
            "the cluster has no leader because too few voters are reachable; start the agents of {}",
            down.join(", ")
        ))
        .because(Reason::NoLeader)
    }

    /// Names the missing object.
    pub fn missing(noun: &str, name: &str) -> Self {
        Self::new(ErrorKind::NotFound, format!("{noun} `{name}` not found")).because(Reason::NotFound {
            noun: Some(noun.to_owned()),
            name: Some(name.to_owned()),
        })
    }

    /// Names the missing object, and the first few existing objects of its kind.
    pub(crate) fn not_found(noun: &str, name: &str, existing: impl Iterator<Item = impl AsRef<str>>) -> Self {
        let existing = Vec::from_iter(existing);
        let existing = if existing.is_empty() {
            "none".to_owned()
        } else {
            format_names(&existing)
        };
        let plural = match noun.strip_suffix("ry") {
            Some(stem) => format!("{stem}ries"),
            None => format!("{noun}s"),
        };
        Self::missing(noun, name).with_detail(format!("{plural}: {existing}"))
    }

    /// Adds a clause to what the message states, before its advice.
    pub(crate) fn with_detail(mut self, detail: impl Into<Message>) -> Self {
        let (statement, advice) = self.message.split_advice();
        let clauses = [statement, printable(&detail.into()), advice];
        let message = Message::join(
            clauses.iter().filter(|clause| !clause.is_empty()),
            &message!("; "),
        );
        self.message = match self.message.reason() {
            Some(reason) => message.because(reason.clone()),
            None => message,
        };
        self
    }

    /// Adds the way out.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<Message>) -> Self {
        self.hint = Some(printable(&hint.into()));
        self
    }
}

/// Messages quote what users have typed and what agents have sent.
fn printable(message: &Message) -> Message {
    message.map_text(|text| shorten(&escape(text)))
}

fn cause_of_denial(reason: &str) -> Reason {
    match reason {
        "forbidden" | "wrong_name" => Reason::Forbidden { command: None },
        _ => Reason::Unauthenticated,
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message.as_str())?;
        self.hint
            .iter()
            .try_for_each(|hint| write!(f, ": {}", hint.as_str()))
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_found_lists_the_existing_objects() {
        let error = Error::not_found("volume", "c", ["a", "b"].iter());
        assert_eq!(error.kind(), ErrorKind::NotFound);
        weft_message::assert_says!(error, "^volume `c` not found; volumes: a, b$");
        let error = Error::not_found("pool", "p", std::iter::empty::<&str>());
        weft_message::assert_says!(error, "^pool `p` not found; pools: none$");
    }

    #[test]
    fn the_hint_is_displayed_but_is_not_part_of_the_message() {
        let error = Error::refused("volume v is in use").with_hint("use --force");
        weft_message::assert_says!(error.message(), "^volume v is in use$");
        weft_message::assert_says!(error, "^volume v is in use: use --force$");
    }
}
