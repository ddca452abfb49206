//! `weft security`.

use std::time::{Duration, Instant};

use clap::Subcommand;
use serde_json::json;
use weft_client::parse::duration;
use weft_client::{
    CredentialStore, FIRST_ADMINISTRATOR, SecurityChange, SecurityStatus, format_duration, poll_interval,
};
use weft_state::security::Phase;

use super::credential::{expiry, remember_addresses, store, stored_text};
use super::exit::Exit;
use super::output::{or_dash, table};
use super::values::one_of;
use super::{Failure, Result, Session};

/// `weft security …`
#[derive(Debug, Subcommand)]
pub(crate) enum SecurityCommand {
    /// Show whether certificates are required, and show the nodes' certificates.
    Status,
    /// Make an open cluster secure without an interruption, and store its first administrator's credential. Commands without a
    /// credential are refused afterwards. There is no way back.
    Enable {
        /// The name of that credential.
        #[arg(long, value_name = "NAME", default_value = FIRST_ADMINISTRATOR)]
        administrator: String,
        /// How long to wait for the nodes. The nodes go on without this command.
        #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration)]
        timeout: Duration,
    },
    /// Replace the certificate authority. Nodes get new certificates at once, and credentials at their next use.
    Rotate,
    /// Change how long certificates last, and whether hosts and scrapers need a secret.
    #[command(group(clap::ArgGroup::new("setting").required(true).multiple(true)))]
    Set {
        /// The lifetime of nodes' certificates, from 3s to 3650d. A certificate is renewed after a third of its lifetime.
        #[arg(long, value_name = "DURATION", value_parser = duration, group = "setting")]
        node_lifetime: Option<Duration>,
        /// Refuse hosts that have no secret. All attached hosts must have a secret already.
        #[arg(long, value_name = "SWITCH", value_parser = one_of([("on", true), ("off", false)]), group = "setting")]
        require_host_secrets: Option<bool>,
        /// Serve metrics to other machines only with a credential, as a new cluster does. See `weft metrics scrape-job`.
        #[arg(long, value_name = "SWITCH", value_parser = one_of([("on", true), ("off", false)]), group = "setting")]
        private_metrics: Option<bool>,
        /// Confirm that all programs have the present output of `weft security authority`, so that rotations may drop
        /// older authorities.
        #[arg(long, group = "setting")]
        programs_updated: bool,
    },
    /// Print the authority's certificate, for programs such as Prometheus.
    Authority,
}

impl Session {
    pub(super) async fn security(&self, command: SecurityCommand) -> Result<()> {
        let status = match command {
            SecurityCommand::Status => self.client.security_status().await?,
            SecurityCommand::Enable {
                administrator,
                timeout,
            } => return self.enable(&administrator, timeout).await,
            SecurityCommand::Rotate => {
                let status = self.client.rotate_authority().await?;
                self.renew_credential().await;
                status
            }
            SecurityCommand::Set {
                node_lifetime,
                require_host_secrets,
                private_metrics,
                programs_updated,
            } => {
                let change = SecurityChange {
                    node_lifetime,
                    require_host_secrets,
                    private_metrics,
                    programs_updated,
                };
                self.client.change_security(change).await?
            }
            SecurityCommand::Authority => {
                let certificate = self.client.authority_certificate().await?;
                self.output
                    .one(&json!({ "certificate": certificate }), |_| certificate.clone());
                return Ok(());
            }
        };
        self.output.one(&status, status_text);
        Ok(())
    }

    async fn enable(&self, administrator: &str, timeout: Duration) -> Result<()> {
        let (directory, started) = (CredentialStore::prepare_directory()?, Instant::now());
        let (mut client, mut path) = (self.client.clone(), None);
        if let Some(credential) = self.client.enable_security(administrator).await? {
            path = Some(store(&directory, &credential)?);
            self.output.note(&stored_text(path.as_deref()));
            client = client.with_identity(self.client.identity().with_credential(credential));
        } else {
            eprintln!(
                "weft: warning: security was enabled before, so no credential is created; see `weft credential create`"
            );
        }
        while client.map_without_volumes().await?.security.phase < Phase::Required
            && started.elapsed() < timeout
        {
            tokio::time::sleep(poll_interval(started.elapsed())).await;
        }
        let status = client.security_status().await?;
        remember_addresses(&CredentialStore::in_directory(&directory), &client).await;
        let mut result = json!(status);
        result["credential"] = json!(path);
        self.output.one(&result, |_| status_text(&status));
        match status.phase {
            Phase::Required => Ok(()),
            _ => Err(Failure::Verdict(Exit::Refused.code())),
        }
    }

    /// Renews the credential in use. A failure is no reason to fail the command.
    pub(super) async fn renew_credential(&self) {
        let client = self.client.clone().with_timeout(Duration::from_secs(3));
        if let Err(error) = self.credentials.renew(&client).await {
            eprintln!("weft: warning: the credential is due for renewal, which failed: {error}");
        }
    }
}

fn status_text(status: &SecurityStatus) -> String {
    let mut text = match status.phase {
        Phase::Open => {
            return "security   open: anybody is an administrator; run `weft security enable`\n".to_owned();
        }
        Phase::Required => "security   certificates are required\n".to_owned(),
        phase => format!(
            "security   still open, in the phase `{}`; the nodes go on by themselves\n",
            phase.label()
        ),
    };
    let lifetime = status
        .node_lifetime_seconds
        .map(Duration::from_secs)
        .map(format_duration);
    text += &format!(
        "authority  {} ({}); nodes' certificates last {}\n",
        or_dash(status.authority),
        or_dash(status.authority_fingerprint.clone()),
        or_dash(lifetime)
    );
    text += &format!(
        "programs   need the certificate of authority {} or later\nhosts      {}\nmetrics    {}\n\n",
        or_dash(status.oldest_authority),
        if status.requires_host_secrets {
            "need a secret"
        } else {
            "may do without a secret"
        },
        if status.private_metrics {
            "need a credential beyond loopback"
        } else {
            "need no credential, unless an agent is configured so"
        }
    );
    let rows = status.nodes.iter().map(|node| {
        vec![
            node.name.clone(),
            or_dash(node.fingerprint.clone()),
            expiry(node.expires_at),
            or_dash(node.waiting_for.clone()),
        ]
    });
    text + &table(
        &["NODE", "KEY", "EXPIRES", "WAITS FOR"],
        &rows.collect::<Vec<_>>(),
    )
}
