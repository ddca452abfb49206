//! This machine's copy of its own secrets, for a credential that may not read secrets.

use std::path::Path;

use anyhow::{Context as _, ensure};
use serde::Deserialize;
use weft_common::state_file;
use weft_proto::nqn::Nqn;
use weft_state::secrets::SecretSet;

const PATH: &str = "/etc/weft/host-secrets.json";

/// The output of `weft host secret show --json`.
#[derive(Deserialize)]
struct Shown {
    nqn: Nqn,
    secrets: SecretSet,
}

/// Whether an administrator has stored secrets for `host`.
pub(super) fn is_for(host: &Nqn) -> bool {
    state_file::read::<Shown>(Path::new(PATH))
        .is_ok_and(|shown| shown.is_some_and(|shown| shown.nqn == *host))
}

pub(super) fn read(host: &Nqn) -> anyhow::Result<SecretSet> {
    let advice = format!(
        "have an administrator store `weft host secret show {host} --json` in {PATH}, with mode 0600"
    );
    let shown: Shown = state_file::read(Path::new(PATH))?
        .with_context(|| format!("this host has a secret, which the credential may not read, or which a recovery has lost; see `weft health`, or {advice}"))?;
    ensure!(
        shown.nqn == *host,
        "the stored secrets belong to {}; {advice}",
        shown.nqn
    );
    Ok(shown.secrets)
}
