//! `weft host`.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use weft_client::{Authentication, HostAccess, Readmission, parse};
use weft_proto::nqn::Nqn;
use weft_state::hosts::Network;

use super::exit::Exit;
use super::mount::ConnectionArgs;
use super::output::table;
use super::secret::HostSecretCommand;
use super::{Failure, Result, Session};

/// What a host of a secure cluster proves instead of a secret.
#[derive(Debug, Args)]
pub(crate) struct ProofArgs {
    /// Bind the host to its addresses or networks, separated by commas, instead of giving it a secret. For a kernel without NVMe
    /// authentication, such as Debian 12's.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    from: Vec<Network>,
    /// Give the host neither a secret nor addresses, so that any machine can claim its NQN. No effect in an open cluster.
    #[arg(long, conflicts_with = "from")]
    no_authentication: bool,
}

impl ProofArgs {
    pub(super) fn chosen(&self) -> Result<Authentication> {
        Ok(Authentication::chosen(
            self.from.iter().copied(),
            self.no_authentication,
        )?)
    }
}

/// `weft host …`
#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// List host NQNs, the volumes that each may use, and what each has to prove.
    List,
    /// Give a connected host a secret, or a new one, under I/O. The command prints lines to run on the host, and requires the secret
    /// when those have replaced the host's paths. Without an NQN it does all that for this machine's mounts and mappings.
    Secure {
        /// The host's NQN.
        #[arg(value_parser = parse::nqn)]
        nqn: Option<Nqn>,
        #[command(flatten)]
        proof: ProofArgs,
        /// How long to wait for the host.
        #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse::duration)]
        timeout: Duration,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// After `weft recover`, let the hosts whose secrets were lost connect again, from their former addresses.
    /// Exits with 4 if a host is still refused.
    Readmit,
    /// Manage the secrets with which hosts authenticate.
    #[command(subcommand)]
    Secret(HostSecretCommand),
}

const HEADER: [&str; 3] = ["HOST", "VOLUMES", "PROOF"];

fn row(access: &HostAccess) -> Vec<String> {
    vec![
        access.host.to_string(),
        access.volumes.join(","),
        access.proof.to_string(),
    ]
}

fn readmission_text(done: &Readmission) -> String {
    let mut text = match &done.readmitted[..] {
        [] => "no host was readmitted\n".to_owned(),
        hosts => format!(
            "these hosts may connect again; `weft host secure` gives a host a secret again\n{}",
            table(&HEADER, &Vec::from_iter(hosts.iter().map(row)))
        ),
    };
    for access in &done.refused {
        text += &format!(
            "{} is still refused; `weft health` says what to do\n",
            access.host
        );
    }
    text
}

impl Session {
    pub(super) async fn host(&self, command: HostCommand) -> Result<()> {
        match command {
            HostCommand::List => self.output.rows(&HEADER, &self.client.hosts().await?, row),
            HostCommand::Secure {
                nqn,
                proof,
                timeout,
                connection,
            } => match (nqn, proof.chosen()?) {
                (Some(host), authentication) => self.secure_host(&host, authentication, timeout).await?,
                (None, Authentication::Secret) => self.secure_this_machine(&connection).await?,
                (None, _) => return Err(Failure::new(Exit::Usage, "name the host's NQN")),
            },
            HostCommand::Readmit => {
                let done = self.client.readmit_hosts().await?;
                self.output.one(&done, readmission_text);
                if !done.refused.is_empty() {
                    return Err(Failure::Verdict(Exit::Refused.code()));
                }
            }
            HostCommand::Secret(command) => self.host_secret(command).await?,
        }
        Ok(())
    }

    async fn secure_host(&self, host: &Nqn, authentication: Authentication, timeout: Duration) -> Result<()> {
        let proof = match authentication {
            Authentication::From(networks) => self.client.bind_host(host, networks).await?,
            Authentication::Declined => self.client.decline_proof(host).await?,
            Authentication::Secret | Authentication::Unchanged => {
                let securing = self.client.begin_securing(host).await?;
                self.output.one(&securing, |securing| {
                    format!(
                        "# run on {host}, as root, while this command waits:\n{}\n",
                        securing.commands.join("\n")
                    )
                });
                self.client.finish_securing(securing, timeout).await?;
                // Standard output may lead into the host's shell.
                eprintln!("host {host} has to prove its secret from now on");
                return Ok(());
            }
        };
        let mut result = json!(proof);
        result["host"] = json!(host);
        self.output
            .one(&result, |_| format!("the proof of host {host} is now: {proof}\n"));
        Ok(())
    }
}
