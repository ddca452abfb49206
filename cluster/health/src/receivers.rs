//! The checks of the receivers of notifications.

use weft_message::message;
use weft_state::notifications::Notifications;

use super::check::{Code, Severity};
use super::findings::Findings;

pub(crate) fn check(notifications: &Notifications, found: &mut Findings) {
    for (name, receiver) in &notifications.receivers {
        if let Some(failure) = &receiver.failure {
            let action = message!(
                "repair what the error names, and the cluster tries again by itself; or run `weft notify remove {name}`"
            );
            found.add(Code::ReceiverFailing, Severity::Warning, name, failure, &action);
        }
        if receiver.is_exposed {
            let action = message!(
                "run `weft notify remove {name}`, and add the receiver again with a new URL or password"
            );
            let subject = format!("receiver {name}");
            found.add(Code::SecretExposed, Severity::Warning, &subject, "", &action);
        }
    }
}
