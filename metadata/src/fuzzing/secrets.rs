//! The fuzzer's commands that change secrets.

use weft_state::Command;
use weft_state::secrets::{Holder, Kind, Secret, SecretChange, SecretCommand, SecretSet};

/// One command of each kind, for a host and for a target.
pub(super) fn commands() -> Vec<Command> {
    let nqn = "nqn.holder".parse().expect("an NQN");
    let set = |name| SecretSet::from([(Kind::Host, Secret::new(format!("DHHC-1:00:{name}:")))]);
    let changes = [
        SecretChange::Set {
            secrets: set("old"),
            replace: false,
            dh_group: Some(2),
        },
        SecretChange::Rotate(set("new")),
        SecretChange::FinishRotation,
        SecretChange::CancelRotation,
        SecretChange::Remove([Kind::Host].into()),
    ];
    let mut commands = Vec::new();
    for holder in [Holder::target("10.0.0.9:4420", &nqn), Holder::Host(nqn)] {
        let of_holder = changes.clone().map(|change| {
            let holder = holder.clone();
            Command::Secret(SecretCommand { holder, change })
        });
        commands.push(Command::Batch(of_holder.to_vec()));
        commands.extend(of_holder);
    }
    commands
}
