//! The credential with which an agent calls another site. The operator's file may be read-only, so renewals go to a second file.

use std::path::Path;
use std::time::Duration;

use weft_security::{Credential, Identity};
use weft_state::Scope;

use crate::{Client, Result, agent};

/// The longest pause between two checks whether a renewal is due, which also notice a rotation of the other site's authority.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// The files of a peer's credential.
#[derive(Clone, Copy, Debug)]
pub struct PeerCredential<'a> {
    /// The file that the operator has provided.
    pub given: &'a Path,
    /// The file for the latest certificate of the same key, which need not exist.
    pub renewed: &'a Path,
}

impl PeerCredential<'_> {
    /// Returns the newest certificate for the key of the given file.
    fn load(self) -> Result<Credential> {
        let given = Credential::load(self.given)?;
        let is_newer = |renewed: &Credential| {
            let [old, new] = [given.claims(), renewed.claims()];
            new.key == old.key && (new.issued_at, new.version) > (old.issued_at, old.version)
        };
        Ok(Credential::load(self.renewed)
            .ok()
            .filter(is_newer)
            .unwrap_or(given))
    }

    /// Returns the time after which [`Self::renew_if_due`] should be called again.
    #[must_use]
    pub fn check_interval(self) -> Duration {
        let lifetime = |own: Credential| own.claims().expires_at.saturating_sub(own.claims().issued_at);
        // A file that is missing may be added at any time.
        let seconds = self.load().map_or(60, |own| lifetime(own) / 8);
        Duration::from_secs(seconds.max(1)).min(CHECK_INTERVAL_MAX)
    }

    /// Renews the credential at the cluster with these `addresses`, if it is past half its lifetime or of a former authority.
    pub async fn renew_if_due(self, addresses: &[String]) -> Result<()> {
        let own = self.load()?;
        let client = Client::of_peer(addresses, Some(self))?;
        // The call shows which authority the other site has.
        client.site(Some(&Scope::default())).await?;
        if client.is_renewal_due(&own) {
            client.renew_credential(&own).await?.save(self.renewed)?;
        }
        Ok(())
    }
}

impl Client {
    /// Creates a client of another site, with connections that suit a slow or long link.
    ///
    /// # Errors
    /// `Invalid` for a malformed address, or a file that is no credential.
    pub fn of_peer(addresses: &[String], credential: Option<PeerCredential<'_>>) -> Result<Self> {
        let mut client = Self::new(addresses)?;
        if let Some(credential) = credential {
            client = client.with_identity(Identity::of_credential(credential.load()?));
        }
        client.link = agent::Link::Distant;
        Ok(client)
    }
}
