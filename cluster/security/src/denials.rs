//! Why a peer is refused, and the log and counter of refusals.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

weft_proto::metrics! {
    ACCESS_DENIED = "weft_access_denied_total", Counter, "", ["port", "reason"],
        "Connections and calls that were refused, by port (control, fabric, nvme, metrics, api, adapter) and reason: \
         no_certificate, unknown_authority, expired, revoked, not_known_yet, wrong_name, forbidden, wrong_secret, \
         handshake.";
}

/// Refusals of one port and reason that are logged within [`LOG_INTERVAL`]. All are counted.
const LOG_BURST: u32 = 10;
const LOG_INTERVAL: Duration = Duration::from_secs(10);

const PORTS: [&str; 5] = ["control", "fabric", "nvme", "metrics", "api"];

/// Why a peer is refused. The message goes to the peer and the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// It has presented none.
    #[error("the cluster is secure, and no credential for it was presented")]
    NoCertificate,
    /// Its certificate is of another cluster, or of none.
    #[error("the certificate is not of this cluster")]
    UnknownAuthority,
    /// Its certificate has expired.
    #[error("the certificate has expired")]
    Expired,
    /// Its key is no longer registered.
    #[error("the certificate has been revoked")]
    Revoked,
    /// Its certificate is newer than this agent's trust list. A later attempt may succeed.
    #[error("this agent has not heard of the certificate yet")]
    NotKnownYet,
    /// A member acts in another's name, or as an operator.
    #[error("{0}")]
    WrongName(String),
    /// Its role does not allow the call.
    #[error("{0}")]
    Forbidden(String),
    /// Its role does not allow an internal call, whose name belongs into the log and means nothing to a user.
    #[error("{peer} may not {call}")]
    ForbiddenCall {
        /// The caller.
        peer: String,
        /// The method or the command.
        call: String,
    },
    /// It lacks the right secret or token.
    #[error("{0}")]
    WrongSecret(String),
    /// The TLS handshake has failed.
    #[error("the TLS handshake failed: {0}")]
    Handshake(String),
}

impl Denial {
    const REASONS: [&str; 9] = [
        "no_certificate",
        "unknown_authority",
        "expired",
        "revoked",
        "not_known_yet",
        "wrong_name",
        "forbidden",
        "wrong_secret",
        "handshake",
    ];

    /// Returns the label in metrics and logs.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        Self::REASONS[match self {
            Self::NoCertificate => 0,
            Self::UnknownAuthority => 1,
            Self::Expired => 2,
            Self::Revoked => 3,
            Self::NotKnownYet => 4,
            Self::WrongName(_) => 5,
            Self::Forbidden(_) | Self::ForbiddenCall { .. } => 6,
            Self::WrongSecret(_) => 7,
            Self::Handshake(_) => 8,
        }]
    }
}

/// Creates all counters, so that the first refusal shows as an increase.
pub fn register() {
    for port in PORTS {
        for reason in Denial::REASONS {
            metrics::counter!(ACCESS_DENIED, "port" => port, "reason" => reason).increment(0);
        }
    }
}

/// Counts a refusal, and logs it unless many like it have just been logged.
pub fn record(port: &'static str, from: impl Display, denial: &Denial) {
    type Windows = BTreeMap<(&'static str, &'static str), (Instant, u32)>;
    static WINDOWS: Mutex<Windows> = Mutex::new(BTreeMap::new());
    let reason = denial.reason();
    metrics::counter!(ACCESS_DENIED, "port" => port, "reason" => reason).increment(1);
    let mut windows = WINDOWS.lock().unwrap_or_else(PoisonError::into_inner);
    let (since, count) = windows.entry((port, reason)).or_insert((Instant::now(), 0));
    if since.elapsed() >= LOG_INTERVAL {
        (*since, *count) = (Instant::now(), 0);
    }
    *count = count.saturating_add(1);
    if *count <= LOG_BURST {
        drop(windows);
        tracing::warn!(port, reason, %from, "access denied: {denial}");
    }
}
