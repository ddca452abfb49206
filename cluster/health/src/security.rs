//! The checks of certificates, and of a cluster that has none.

use std::net::SocketAddr;

use weft_message::message;
use weft_state::ClusterState;
use weft_state::security::{Holder, Phase};

use super::check::{Code, Severity, format_seconds};
use super::findings::Findings;

/// An expiry that is further away is not reported.
const NOTICE_SECONDS: u64 = 30 * 86_400;

pub(crate) fn check(state: &ClusterState, unix_now: u64, found: &mut Findings) {
    let (map, trust) = (&state.map, &state.security.trust);
    for node in map.nodes.values() {
        let name = &node.name;
        if trust.phase == Phase::Open
            && ![&node.control_address, &node.nvme_address]
                .into_iter()
                .all(|address| is_loopback(address))
        {
            let action = message!("run `weft security enable`");
            found.add(Code::ClusterOpen, Severity::Warning, name, "", action);
        }
        if !matches!(trust.phase, Phase::Open | Phase::Required) && !trust.confirmed.contains(&node.id) {
            let action = message!("`weft security status` shows what {name} waits for");
            found.add(
                Code::SecurityUnfinished,
                Severity::Warning,
                name,
                trust.phase.label(),
                &action,
            );
        }
        if let Some(detail) = trust
            .nodes
            .get(&node.id)
            .and_then(|holder| expiry(holder, unix_now))
        {
            let action = "the leader should have renewed the certificate; check the leader's clock and log";
            found.add(
                Code::CertificateExpiring,
                Severity::Warning,
                name,
                &detail,
                action,
            );
        }
    }
    for (name, grant) in &trust.credentials {
        if let Some(detail) = expiry(&grant.holder, unix_now) {
            // One that was meant to end is no fault.
            let severity = if grant.renews {
                Severity::Warning
            } else {
                Severity::Note
            };
            let certificate = grant.holder.certificate.as_ref();
            let revoke = message!("`weft credential revoke {name}`");
            let action = if grant.renews && certificate.is_some_and(|own| !own.is_expired(unix_now)) {
                message!(
                    "while {name} is valid, use its token or run `weft credential renew` with its file; or run {revoke}"
                )
            } else {
                message!(
                    "{name} cannot be renewed; run {revoke}, and give its users a new credential if they need one"
                )
            };
            found.add(Code::CredentialExpiring, severity, name, &detail, &action);
        }
    }
    if let Some(authority) = trust.authority().filter(|authority| authority.is_exposed)
        && let Some(obstacle) = state.rotation_obstacle(unix_now)
    {
        let subject = format!("authority {}", authority.number);
        found.add(Code::AuthorityExposed, Severity::Warning, &subject, "", &obstacle);
    }
}

/// Describes an expiry that is near or past. Renewal is due a third of the lifetime earlier.
fn expiry(holder: &Holder, unix_now: u64) -> Option<String> {
    let certificate = holder.certificate.as_ref()?;
    let left = certificate.expires_at.saturating_sub(unix_now);
    (certificate.has_less_left_than(1, unix_now) && left < NOTICE_SECONDS).then(|| match left {
        0 => "expired".to_owned(),
        left => format!("{} left", format_seconds(left)),
    })
}

fn is_loopback(address: &str) -> bool {
    let parsed = address.parse::<SocketAddr>();
    parsed.map_or(address.starts_with("localhost:"), |parsed| {
        parsed.ip().to_canonical().is_loopback()
    })
}
