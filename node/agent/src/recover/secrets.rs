//! The secrets of external targets in a recovery. They were lost with the metadata, so the operator supplies them.

use std::collections::BTreeMap;

use weft_proto::nqn::escape;
use weft_state::Command;
use weft_state::recovery::Catalog;
use weft_state::secrets::{Holder, Kind, Secret, SecretChange, SecretCommand, SecretSet, list};

use super::Error;

/// Secrets by the name of a drive. Those under `None` are for every target that had such a secret.
#[derive(Default)]
pub struct GivenSecrets(BTreeMap<Option<String>, SecretSet>);

impl GivenSecrets {
    /// Adds a secret for the named drive, or without a name for all.
    pub fn insert(&mut self, drive: Option<&str>, kind: Kind, secret: Secret) {
        self.0
            .entry(drive.map(str::to_owned))
            .or_default()
            .insert(kind, secret);
    }

    /// Assigns the secrets to the targets of `catalog`.
    ///
    /// # Errors
    /// A name is not that of an external drive, or a controller secret lacks its host secret.
    pub(super) fn by_target(&self, catalog: &Catalog) -> Result<BTreeMap<Holder, SecretSet>, Error> {
        let mut targets: BTreeMap<Holder, SecretSet> = BTreeMap::new();
        // `None` comes first, so that a named drive overrides it.
        for (name, secrets) in &self.0 {
            let Some(name) = name else {
                let required = catalog.authentication.iter();
                for (target, required) in
                    required.filter(|(holder, _)| matches!(holder, Holder::Target { .. }))
                {
                    let mut secrets = secrets.clone();
                    secrets.retain(|kind, _| required.kinds.contains(kind));
                    targets.insert(target.clone(), secrets);
                }
                continue;
            };
            let drive = catalog.drives.iter().find(|drive| drive.name == *name);
            let target = drive.and_then(|drive| Holder::of_drive(&drive.home)).ok_or_else(|| {
                Error::Refused(format!("a secret is given for `{}`, which is not an external drive; `weft recover --dry-run` names them", escape(name)))
            })?;
            targets.entry(target).or_default().extend(secrets.clone());
        }
        targets.retain(|_, secrets| !secrets.is_empty());
        match targets
            .iter()
            .find(|(_, secrets)| !secrets.contains_key(&Kind::Host))
        {
            Some((target, secrets)) => Err(Error::Refused(format!(
                "{target} is given only a {}; add --dhchap-secret-file",
                list(secrets.keys())
            ))),
            None => Ok(targets),
        }
    }
}

/// Returns the commands that store `secrets` in the new generation.
pub(super) fn commands(secrets: &BTreeMap<Holder, SecretSet>) -> impl Iterator<Item = Command> {
    secrets.iter().map(|(target, secrets)| {
        let change = SecretChange::Set {
            secrets: secrets.clone(),
            replace: true,
            dh_group: None,
        };
        let holder = target.clone();
        Command::Secret(SecretCommand { holder, change })
    })
}
