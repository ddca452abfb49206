//! Gets the bootstrap secrets of agents that are in no cluster from the operator.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::path::PathBuf;

use weft_client::{Client, CredentialStore, Error};
use weft_message::Reason;
use weft_security::{BootstrapSecret, files};

/// How often the operator is asked for one agent's secret.
const PROMPTS_MAX: usize = 3;

/// A client that gains secrets as agents ask for them.
pub(super) struct Secrets {
    pub(super) client: Client,
    /// How many secrets have been tried on each agent.
    tries: BTreeMap<String, usize>,
    /// What the operator has last pasted for each agent.
    pasted: BTreeMap<String, String>,
}

/// Returns the file in which the secret of `agent` waits between `weft doctor` and `weft init`.
fn kept_file(agent: &str) -> Option<PathBuf> {
    Some(
        CredentialStore::directory()?
            .with_file_name("bootstrap-secrets")
            .join(agent),
    )
}

/// Deletes the kept secret of an agent that has joined a cluster.
pub(super) fn forget(agent: &str) {
    // Usually there is none.
    let _ = kept_file(agent).map(std::fs::remove_file);
}

impl Secrets {
    pub(super) fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            tries: BTreeMap::new(),
            pasted: BTreeMap::new(),
        }
    }

    /// Gets the secret that `agent` needs, if any. Fails only if the agent would not obey: the request that follows reports
    /// other failures.
    pub(super) async fn admit(&mut self, agent: &str) -> Result<(), Error> {
        loop {
            match self.client.check_new_agent(agent).await {
                Err(error) if error.is_denial() => self.remedy(error)?,
                _ => return Ok(()),
            }
        }
    }

    /// Adds a secret for the agent that `error` names, so that the request can be repeated. Otherwise returns `error`.
    pub(super) fn remedy(&mut self, error: Error) -> Result<(), Error> {
        let secret = match error.reason() {
            Reason::NeedsBootstrapSecret { address } => self.next_secret(address),
            _ => None,
        };
        self.client = self.client.clone().with_bootstrap_secret(secret.ok_or(error)?);
        Ok(())
    }

    fn next_secret(&mut self, agent: &str) -> Option<BootstrapSecret> {
        let tries = self.tries.entry(agent.to_owned()).or_default();
        if *tries == 0 {
            *tries += 1;
            if let Some(kept) = kept_file(agent).and_then(|file| BootstrapSecret::load(&file).ok()) {
                return Some(kept);
            }
        }
        let terminal = console::Term::stderr();
        while *tries <= PROMPTS_MAX && std::io::stdin().is_terminal() && terminal.is_term() {
            if self.pasted.remove(agent).is_some() {
                eprintln!("that is not the secret of {agent}");
            }
            *tries += 1;
            eprint!("the bootstrap secret of {agent}, which `weft setup` printed there: ");
            let text = terminal.read_secure_line().ok()?;
            match BootstrapSecret::from_bytes(text.as_bytes(), "that was entered") {
                Ok(secret) => {
                    self.pasted.insert(agent.to_owned(), text);
                    return Some(secret);
                }
                Err(_) => eprintln!("that is too short; it is in /etc/weft/bootstrap-secret on that server"),
            }
        }
        self.pasted.remove(agent);
        None
    }

    /// Stores the secrets that were pasted, so that the next command does not ask again.
    pub(super) fn keep(&self) {
        for (agent, text) in &self.pasted {
            if let Some(Err(error)) =
                kept_file(agent).map(|file| files::write_private(&file, text.as_bytes()))
            {
                eprintln!("weft: warning: the secret of {agent} is not kept for the next command: {error}");
            }
        }
    }
}
