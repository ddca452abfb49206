//! `weft credential` and `weft token`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use serde_json::json;
use weft_client::parse::duration;
use weft_client::{CredentialStore, RoleSpec, format_duration, unix_now};
use weft_common::config::Config;
use weft_message::message;
use weft_security::Credential;
use weft_state::security::Subject;

use super::exit::Exit;
use super::output::or_dash;
use super::{Failure, Result, Session};

/// The values of `--role`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RoleName {
    /// May do everything.
    #[value(alias = "admin")]
    Administrator,
    /// May read the cluster's state and metrics.
    ReadOnly,
    /// May manage the volumes of the pools in --pool, and nothing else.
    VolumeOperator,
    /// May replicate the volumes in --volume and --selector to a second site, and nothing else.
    Replication,
}

/// The volumes that a second site may replicate.
#[derive(Debug, clap::Args)]
pub(crate) struct ReplicatedArgs {
    /// A volume that a second site may replicate. May be repeated.
    #[arg(long, value_delimiter = ',')]
    volume: Vec<String>,
    /// The labels of volumes that a second site may replicate, also later ones, such as app=shop.
    #[arg(long, short = 'l')]
    selector: Option<weft_state::labels::Selector>,
}

impl From<ReplicatedArgs> for weft_client::ReplicatedVolumes {
    fn from(args: ReplicatedArgs) -> Self {
        Self {
            names: args.volume,
            selector: args.selector,
        }
    }
}

/// Returns the volumes and the selector of a second site's credential.
fn replicated_volumes(own: &weft_client::CredentialInfo) -> Vec<String> {
    let selector = own.selector.iter().map(|selector| format!("selector:{selector}"));
    own.volumes.iter().cloned().chain(selector).collect()
}

/// `weft credential …`
#[derive(Debug, Subcommand)]
pub(crate) enum CredentialCommand {
    /// Create a credential for a person or a program, and write it to a file.
    Create {
        /// Credential name. `weft events` records the holder's changes under this name.
        name: String,
        /// What the holder of the credential may do.
        #[arg(long, ignore_case = true)]
        role: RoleName,
        /// A pool whose volumes a volume operator may manage. May be repeated.
        #[arg(long, value_delimiter = ',')]
        pool: Vec<String>,
        #[command(flatten)]
        replicated: ReplicatedArgs,
        /// The file to create. The default is NAME.pem.
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// How long the credential stays valid without being used, from 3s to 3650d.
        #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = duration)]
        lifetime: Duration,
        /// Let the credential expire after --lifetime even if the credential is used.
        #[arg(long)]
        no_renew: bool,
    },
    /// List the credentials.
    List,
    /// Replace the volumes that a second site may replicate with its credential.
    #[command(group(clap::ArgGroup::new("volumes").args(["volume", "selector"]).required(true).multiple(true)))]
    Set {
        /// Credential name.
        name: String,
        #[command(flatten)]
        replicated: ReplicatedArgs,
    },
    /// Revoke a credential, and close its connections.
    Revoke {
        /// Credential name.
        name: String,
    },
    /// Renew the current credential now. Every command renews the credential once half its lifetime has passed.
    Renew,
    /// Print the current credential as a token for the REST API, the console and Redfish. The token is as secret as the
    /// credential's file, and is valid until the credential expires or is revoked.
    Token,
    /// Get an administrator's credential when all such credentials are lost or expired. Run this command on the leader's
    /// server, as root or as the agent's user.
    Rescue {
        /// The configuration file of the agent on this server.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// The name of the new credential.
        #[arg(long, default_value = "rescue")]
        name: String,
    },
}

/// `weft token …`
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Print a token with which one node can join by itself.
    Create {
        /// How long the token is valid, from 3s to 3650d.
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration)]
        lifetime: Duration,
    },
    /// List the tokens that have not expired, without their secrets.
    List,
    /// Revoke a token.
    Revoke {
        /// Token ID.
        id: String,
    },
}

/// Saves an administrator's credential in `directory`, where later commands find it. Returns the file's path.
pub(super) fn store(directory: &Path, credential: &Credential) -> Result<PathBuf> {
    let claims = credential.claims();
    let path = directory.join(match &claims.subject {
        Subject::Credential(name) => format!("{}-{name}.pem", claims.cluster),
        Subject::Node(_) => format!("{}.pem", claims.cluster),
    });
    credential.save(&path).map_err(|error| {
        let message = message!("{error}; get another credential with `weft credential rescue`");
        Failure::new(Exit::Failed, message)
    })?;
    Ok(path)
}

/// Records where the cluster of the credential in use is. A failure is no reason to fail the command.
pub(super) async fn remember_addresses(store: &CredentialStore, client: &weft_client::Client) {
    let client = client.clone().with_timeout(Duration::from_secs(1));
    if let Err(error) = store.remember_addresses(&client).await {
        tracing::debug!("cannot record the cluster's addresses in its credential: {error}");
    }
}

pub(super) fn stored_text(path: Option<&Path>) -> String {
    let text = |path: &Path| {
        format!(
            "the administrator's credential is {}; keep a copy of it\n",
            path.display()
        )
    };
    path.map(text).unwrap_or_default()
}

/// Formats the time that is left until `expires_at`.
pub(super) fn expiry(expires_at: Option<u64>) -> String {
    or_dash(expires_at.map(|at| match at.saturating_sub(unix_now()) {
        0 => "expired".to_owned(),
        left => format!("in {}", format_duration(Duration::from_secs(left))),
    }))
}

fn usage(message: &str) -> Failure {
    Failure::new(Exit::Usage, message)
}

impl Session {
    pub(super) async fn credential(&self, command: CredentialCommand) -> Result<()> {
        match command {
            CredentialCommand::Create {
                name,
                role,
                pool,
                replicated,
                out,
                lifetime,
                no_renew,
            } => {
                let volume = weft_client::ReplicatedVolumes::from(replicated);
                if (role == RoleName::Replication) == volume.is_empty() {
                    return Err(usage(
                        "--role replication needs --volume or --selector, and no other role has volumes",
                    ));
                }
                let role = match (role, pool.is_empty()) {
                    (RoleName::Replication, true) => RoleSpec::Replication(volume),
                    (RoleName::Administrator, true) => RoleSpec::Administrator,
                    (RoleName::ReadOnly, true) => RoleSpec::ReadOnly,
                    (RoleName::VolumeOperator, false) => RoleSpec::VolumeOperator(pool),
                    (RoleName::VolumeOperator, true) => return Err(usage("a volume operator needs --pool")),
                    (_, false) => return Err(usage("--pool is only for --role volume-operator")),
                };
                weft_client::validate::name("credential name", &name)?;
                let path = out.unwrap_or_else(|| format!("{name}.pem").into());
                self.create_credential(&name, &role, lifetime, !no_renew, &path)
                    .await?;
            }
            CredentialCommand::List => {
                let header = ["NAME", "ROLE", "POOLS", "EXPIRES", "RENEWS", "KEY", "VOLUMES"];
                self.output
                    .rows(&header, &self.client.credentials().await?, |own| {
                        vec![
                            own.name.clone(),
                            own.role.to_owned(),
                            or_dash((!own.pools.is_empty()).then(|| own.pools.join(","))),
                            expiry(own.expires_at),
                            if own.renews { "yes" } else { "no" }.to_owned(),
                            own.fingerprint.clone(),
                            or_dash(Some(replicated_volumes(own).join(",")).filter(|text| !text.is_empty())),
                        ]
                    });
            }
            CredentialCommand::Set { name, replicated } => {
                self.output.one(
                    &self
                        .client
                        .set_credential_volumes(&name, &replicated.into())
                        .await?,
                    |own| {
                        format!(
                            "credential {name} may replicate {}\n",
                            replicated_volumes(own).join(", ")
                        )
                    },
                );
            }
            CredentialCommand::Revoke { name } => {
                let revoked = self.client.revoke_credential(&name).await?;
                self.output
                    .one(&revoked, |own| format!("credential {} revoked\n", own.name));
            }
            CredentialCommand::Renew => {
                let known = self.client.identity().credentials();
                let (path, renewed) = self.credentials.renew(&self.client).await?;
                let expires_at = renewed.claims().expires_at;
                if known.iter().any(|former| former.claims() == renewed.claims())
                    && !self.client.renews(&renewed).await?
                {
                    return Err(Failure::new(
                        Exit::Refused,
                        format!(
                            "{} was created with --no-renew, and still expires {}; create a new credential",
                            path.display(),
                            expiry(Some(expires_at))
                        ),
                    ));
                }
                self.output
                    .one(&json!({ "file": path, "expires_at": expires_at }), |_| {
                        format!(
                            "{} renewed; it expires {}\n",
                            path.display(),
                            expiry(Some(expires_at))
                        )
                    });
            }
            CredentialCommand::Token => {
                let (name, token) = self.credentials.token(&self.client).await?;
                // Print only the token, so that the output can be redirected to a file.
                self.output
                    .one(&json!({ "name": name, "token": token }), |_| format!("{token}\n"));
            }
            CredentialCommand::Rescue { config, name } => {
                let failed = |exit, error: anyhow::Error| Failure::new(exit, format!("{error:#}"));
                let config = Config::load(&config).map_err(|error| failed(Exit::Failed, error))?;
                let directory = CredentialStore::prepare_directory()?;
                let credential = weft_agent::rescue::request(&config.data_dir, &name).await;
                let path = store(
                    &directory,
                    &credential.map_err(|error| failed(Exit::Refused, error))?,
                )?;
                self.output
                    .one(&json!({ "name": name, "credential": path }), |_| {
                        stored_text(Some(&path))
                    });
            }
        }
        Ok(())
    }

    async fn create_credential(
        &self,
        name: &str,
        role: &RoleSpec,
        lifetime: Duration,
        renews: bool,
        path: &Path,
    ) -> Result<()> {
        if path.symlink_metadata().is_ok() {
            let message = format!("{} exists; name another file with --out", path.display());
            return Err(Failure::new(Exit::Failed, message));
        }
        CredentialStore::check_writable(path)?;
        let (info, credential) = self
            .client
            .create_credential(name, role, lifetime, renews)
            .await?;
        credential.save(path)?;
        let mut created = json!(info);
        created["file"] = json!(path);
        self.output.one(&created, |_| {
            format!(
                "credential {name} ({}) written to {}\n",
                info.role,
                path.display()
            )
        });
        Ok(())
    }

    pub(super) async fn token(&self, command: TokenCommand) -> Result<()> {
        match command {
            TokenCommand::Create { lifetime } => {
                let (info, token) = self.client.create_token(lifetime).await?;
                let mut created = json!(info);
                created["token"] = json!(token.reveal());
                // Print only the token, so that the output can be redirected to a file.
                self.output.one(&created, |_| format!("{}\n", token.reveal()));
            }
            TokenCommand::List => {
                self.output.rows(
                    &["ID", "EXPIRES", "USED BY"],
                    &self.client.tokens().await?,
                    |token| {
                        vec![
                            token.id.clone(),
                            expiry(Some(token.expires_at)),
                            or_dash(token.used_by.clone()),
                        ]
                    },
                );
            }
            TokenCommand::Revoke { id } => {
                let revoked = self.client.revoke_token(&id).await?;
                self.output
                    .one(&revoked, |token| format!("token {} revoked\n", token.id));
            }
        }
        Ok(())
    }
}
