//! The checks of the secrets of hosts and external targets.

use super::check::{Code, Findings, Severity};
use crate::ClusterMap;
use crate::secrets::{Holder, list};

pub(super) fn check(map: &ClusterMap, found: &mut Findings) {
    for (holder, status) in &map.secrets {
        let (_, name) = holder.noun_and_name();
        let command = match holder {
            Holder::Host(_) => "weft host secret",
            Holder::Target { .. } => "weft drive secret",
        };
        if !status.lost.is_empty() {
            let action =
                format!("store them again with `{command} import`, or drop them with `{command} remove`");
            found.add(
                Code::SecretLost,
                Severity::Error,
                &name,
                &list(&status.lost),
                &action,
            );
        }
        if !status.rotating.is_empty() {
            let action = format!("give it the new secrets, then run `{command} finish`");
            found.add(Code::SecretRotating, Severity::Note, &name, "", &action);
        }
    }
}
