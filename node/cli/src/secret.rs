//! `weft host secret` and `weft drive secret`.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use weft_auth::{Group, Hash};
use weft_client::{RevealedSecrets, SecretSummary, parse, parse_secret, secret_variable};
use weft_proto::nqn::{Nqn, escape};
use weft_state::secrets::{Holder, Kind, Kinds, Secret, SecretChange, SecretSet, list};

use super::exit::Exit;
use super::output::or_dash;
use super::values::one_of;
use super::{Failure, Result, Session};

/// The values of `--hash`.
const HASHES: [(&str, Hash); 3] = [
    ("sha256", Hash::Sha256),
    ("sha384", Hash::Sha384),
    ("sha512", Hash::Sha512),
];

/// `weft host secret …`
#[derive(Debug, Subcommand)]
pub(crate) enum HostSecretCommand {
    /// List the hosts that have secrets, and which kinds.
    List,
    /// Generate the secrets that a host lacks, and print all its secrets; by default a DH-HMAC-CHAP host secret. The host needs
    /// the secrets from its next connect on.
    Generate {
        #[command(flatten)]
        host: HostArg,
        #[command(flatten)]
        kinds: KindArgs,
        /// Hash function of new DH-HMAC-CHAP secrets and of the exchanges that use the secrets.
        #[arg(long, default_value = "sha256", value_parser = one_of(HASHES))]
        hash: Hash,
        #[command(flatten)]
        group: GroupArg,
    },
    /// Store secrets that `nvme gen-dhchap-key` or `nvme gen-tls-key` has made.
    #[command(group(clap::ArgGroup::new("files").required(true).multiple(true)
        .args(["dhchap_secret_file", "dhchap_ctrl_secret_file", "tls_key_file"])))]
    Import {
        #[command(flatten)]
        host: HostArg,
        #[command(flatten)]
        files: ChapFiles,
        /// File with the TLS pre-shared key (NVMeTLSkey-1:…), or - for standard input.
        #[arg(long, value_name = "FILE")]
        tls_key_file: Option<PathBuf>,
        #[command(flatten)]
        mode: ImportMode,
        #[command(flatten)]
        group: GroupArg,
    },
    /// Print a host's secrets.
    Show(HostArg),
    /// Generate new secrets for a host, and print them. The former secrets stay valid until `finish`.
    Rotate(HostArg),
    /// Finish a rotation: the former secrets become invalid.
    Finish(HostArg),
    /// Cancel a rotation: the new secrets become invalid.
    Cancel(HostArg),
    /// Remove a host's secrets, by default all secrets. The host can then connect without those secrets.
    Remove {
        #[command(flatten)]
        host: HostArg,
        #[command(flatten)]
        kinds: KindArgs,
    },
}

/// `weft drive secret …`
#[derive(Debug, Subcommand)]
pub(crate) enum DriveSecretCommand {
    /// List the external targets that have secrets, and which kinds.
    List,
    /// List the host NQNs of the agents. An external target has to allow each, with the same secrets.
    Hosts,
    /// Store the secrets of a drive's target. The secrets apply to all drives of the target's subsystem.
    #[command(group(clap::ArgGroup::new("files").required(true).multiple(true)
        .args(["dhchap_secret_file", "dhchap_ctrl_secret_file"])))]
    Import {
        #[command(flatten)]
        drive: DriveArg,
        #[command(flatten)]
        files: ChapFiles,
        #[command(flatten)]
        mode: ImportMode,
    },
    /// Print the secrets of a drive's target.
    Show(DriveArg),
    /// Finish a rotation: agents no longer try the former secrets.
    Finish(DriveArg),
    /// Cancel a rotation: agents no longer try the new secrets.
    Cancel(DriveArg),
    /// Remove the secrets of a drive's target.
    Remove(DriveArg),
}

#[derive(Debug, Args)]
pub(crate) struct HostArg {
    /// The host's NQN (on Linux: /etc/nvme/hostnqn).
    #[arg(value_name = "NQN")]
    pub(crate) host: String,
}

#[derive(Debug, Args)]
pub(crate) struct DriveArg {
    /// Name of an external drive.
    pub(crate) drive: String,
}

#[derive(Debug, Args)]
pub(crate) struct KindArgs {
    /// DH-HMAC-CHAP, by which the host proves itself.
    #[arg(long)]
    pub(crate) dhchap: bool,
    /// The controller secret of DH-HMAC-CHAP, by which the cluster proves itself too.
    #[arg(long)]
    pub(crate) mutual: bool,
    /// The pre-shared key for TLS.
    #[arg(long)]
    pub(crate) tls: bool,
}

#[derive(Debug, Args)]
pub(crate) struct GroupArg {
    /// The weakest Diffie-Hellman group that the host may use. A new host gets ffdhe2048.
    #[arg(long, value_name = "GROUP", value_parser = one_of(Group::ALL.map(|group| (group.name(), group))))]
    pub(crate) dh_group: Option<Group>,
}

/// Files with DH-HMAC-CHAP secrets. A secret is never an argument, which other users could see.
#[derive(Debug, Args)]
pub(crate) struct ChapFiles {
    /// File with the DH-HMAC-CHAP host secret (DHHC-1:…), or - for standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) dhchap_secret_file: Option<PathBuf>,
    /// File with the controller secret for mutual authentication, or - for standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) dhchap_ctrl_secret_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct ImportMode {
    /// Replace existing secrets, and keep the former secrets valid until `finish`.
    #[arg(long)]
    pub(crate) rotate: bool,
    /// Replace existing secrets, which become invalid at once.
    #[arg(long, conflicts_with = "rotate")]
    pub(crate) replace: bool,
}

/// How much of a file is read. A secret has about 100 bytes, and the file may be endless.
const FILE_BYTES_MAX: u64 = 4096;

const ALL_KINDS: [Kind; 3] = [Kind::Host, Kind::Controller, Kind::TlsPsk];

impl Session {
    pub(super) async fn host_secret(&self, command: HostSecretCommand) -> Result<()> {
        let (host, change) = match command {
            HostSecretCommand::List => return self.list_secrets(false).await,
            HostSecretCommand::Generate {
                host,
                kinds,
                hash,
                group,
            } => {
                let KindArgs { dhchap, mutual, tls } = kinds;
                let kinds = chosen([dhchap || mutual || !tls, mutual, tls]);
                let generated = self
                    .client
                    .generate_secrets(&nqn(&host)?, &kinds, hash, group.dh_group)
                    .await;
                return self.reveal(&generated?);
            }
            HostSecretCommand::Show(host) => {
                return self.reveal(&self.client.reveal_secrets(&Holder::Host(nqn(&host)?)).await?);
            }
            HostSecretCommand::Rotate(host) => {
                return self.reveal(&self.client.rotate_secrets(&nqn(&host)?).await?);
            }
            HostSecretCommand::Import {
                host,
                files,
                tls_key_file,
                mode,
                group,
            } => (
                host,
                import(read_secrets(files, tls_key_file)?, &mode, group.dh_group)?,
            ),
            HostSecretCommand::Finish(host) => (host, SecretChange::FinishRotation),
            HostSecretCommand::Cancel(host) => (host, SecretChange::CancelRotation),
            HostSecretCommand::Remove { host, kinds } => {
                let KindArgs { dhchap, mutual, tls } = kinds;
                let kinds = Some(chosen([dhchap, dhchap || mutual, tls])).filter(|kinds| !kinds.is_empty());
                (host, SecretChange::Remove(kinds.unwrap_or(ALL_KINDS.into())))
            }
        };
        self.change_secrets(&Holder::Host(nqn(&host)?), change).await
    }

    pub(super) async fn drive_secret(&self, command: DriveSecretCommand) -> Result<()> {
        let (drive, change) = match command {
            DriveSecretCommand::List => return self.list_secrets(true).await,
            DriveSecretCommand::Hosts => {
                let hosts = self.client.agent_hosts().await?;
                self.output.rows(&["NODE", "HOST"], &hosts, |agent| {
                    vec![agent.node.clone(), agent.host.to_string()]
                });
                return Ok(());
            }
            DriveSecretCommand::Show(drive) => {
                let target = self.client.target_of_drive(&drive.drive).await?;
                return self.reveal(&self.client.reveal_secrets(&target).await?);
            }
            DriveSecretCommand::Import { drive, files, mode } => {
                (drive, import(read_secrets(files, None)?, &mode, None)?)
            }
            DriveSecretCommand::Finish(drive) => (drive, SecretChange::FinishRotation),
            DriveSecretCommand::Cancel(drive) => (drive, SecretChange::CancelRotation),
            DriveSecretCommand::Remove(drive) => (drive, SecretChange::Remove(ALL_KINDS.into())),
        };
        self.change_secrets(&self.client.target_of_drive(&drive.drive).await?, change)
            .await
    }

    async fn list_secrets(&self, of_targets: bool) -> Result<()> {
        let mut holders = self.client.secret_holders().await?;
        holders.retain(|holder| holder.address.is_some() == of_targets);
        let [first, second] = if of_targets {
            ["SUBSYSTEM", "ADDRESS"]
        } else {
            ["HOST", "DH GROUP"]
        };
        self.output.rows(
            &[first, second, "SECRETS", "ROTATING", "LOST"],
            &holders,
            |holder| {
                let kinds = |kinds: &Kinds| or_dash((!kinds.is_empty()).then(|| list(kinds)));
                let second = or_dash(holder.address.as_deref().or(holder.dh_group));
                vec![
                    holder.nqn.to_string(),
                    second,
                    kinds(&holder.kinds),
                    kinds(&holder.rotating),
                    kinds(&holder.lost),
                ]
            },
        );
        Ok(())
    }

    async fn change_secrets(&self, holder: &Holder, change: SecretChange) -> Result<()> {
        let ends_rotation = matches!(
            change,
            SecretChange::FinishRotation | SecretChange::CancelRotation
        );
        let before = self.client.secret_summary(holder).await?;
        let is_idle = !before.kinds.is_empty() && before.rotating.is_empty();
        let summary = self.client.change_secrets(holder, change).await?;
        if ends_rotation && is_idle {
            eprintln!("weft: warning: {holder} was in no rotation, so its secrets are unchanged");
        }
        self.output
            .one(&summary, |summary| match summary.kinds.is_empty() {
                true => format!("{holder} has no secrets\n"),
                false => format!("{holder} has: {}\n", list(&summary.kinds)),
            });
        warn(&summary);
        Ok(())
    }

    /// Prints the secrets as assignments for a shell, and everything else to standard error.
    fn reveal(&self, revealed: &RevealedSecrets) -> Result<()> {
        self.output.one(revealed, |revealed| {
            let sets = [("", &revealed.secrets), ("PREVIOUS_", &revealed.previous)];
            let lines = sets.into_iter().flat_map(|(prefix, set)| {
                set.iter().map(move |(kind, secret)| {
                    format!("{prefix}{}={}\n", secret_variable(*kind), secret.expose())
                })
            });
            lines.collect()
        });
        warn(&revealed.summary);
        Ok(())
    }
}

/// Tells the operator what is left to do about a holder's secrets.
pub(super) fn warn(summary: &SecretSummary) {
    let (noun, peer) = if summary.address.is_some() {
        ("drive", "target")
    } else {
        ("host", "host")
    };
    if !summary.rotating.is_empty() {
        eprintln!(
            "note: both sets are valid; give the {peer} the new secrets, then run `weft {noun} secret finish`"
        );
    }
    if !summary.lost.is_empty() {
        let lost = list(&summary.lost);
        eprintln!(
            "warning: connections fail until `weft {noun} secret import` has stored these again: {lost}"
        );
    }
    if summary.readable_by_anybody && !summary.kinds.is_empty() {
        eprintln!(
            "warning: the cluster is open, so anybody who reaches a control address can read and change these \
             secrets; run `weft security enable`, and rotate them afterwards"
        );
    }
}

fn chosen(flags: [bool; 3]) -> Kinds {
    let kinds = ALL_KINDS.into_iter().zip(flags);
    kinds
        .filter_map(|(kind, is_chosen)| is_chosen.then_some(kind))
        .collect()
}

fn usage(message: impl Into<weft_client::Message>) -> Failure {
    Failure::new(Exit::Usage, message)
}

fn looks_like_a_secret(text: &str) -> bool {
    text.contains("DHHC-1:") || text.contains("NVMeTLSkey-1:")
}

fn nqn(argument: &HostArg) -> Result<Nqn> {
    if looks_like_a_secret(&argument.host) {
        return Err(usage("the host's NQN is expected, and this is a secret"));
    }
    parse::nqn(&argument.host).map_err(usage)
}

fn import(secrets: SecretSet, mode: &ImportMode, dh_group: Option<Group>) -> Result<SecretChange> {
    match (mode.rotate, dh_group) {
        (true, Some(_)) => Err(usage(
            "--dh-group cannot be combined with --rotate; set it in a command of its own",
        )),
        (true, None) => Ok(SecretChange::Rotate(secrets)),
        (false, _) => Ok(SecretChange::Set {
            secrets,
            replace: mode.replace,
            dh_group: dh_group.map(|group| group as u8),
        }),
    }
}

/// Reads the secrets from the files that were named.
pub(super) fn read_secrets(files: ChapFiles, tls_key_file: Option<PathBuf>) -> Result<SecretSet> {
    let paths = [
        files.dhchap_secret_file,
        files.dhchap_ctrl_secret_file,
        tls_key_file,
    ];
    if paths
        .iter()
        .flatten()
        .filter(|path| path.as_os_str() == "-")
        .count()
        > 1
    {
        return Err(usage(
            "only one secret can come from standard input; put the others into files",
        ));
    }
    let named = ALL_KINDS
        .into_iter()
        .zip(paths)
        .filter_map(|(kind, path)| Some((kind, path?)));
    named
        .map(|(kind, path)| Ok((kind, read_secret(kind, &path)?)))
        .collect()
}

/// Reads one secret from a file, or from standard input for `-`.
pub(super) fn read_secret(kind: Kind, path: &Path) -> Result<Secret> {
    let mut name = escape(&path.to_string_lossy());
    if looks_like_a_secret(&name) {
        return Err(usage(format!(
            "the {kind} was given as an argument, which other users can see; give a file, or - for standard input"
        )));
    }
    let mut bytes = Vec::new();
    let read = if name == "-" {
        name = "standard input".into();
        std::io::stdin().take(FILE_BYTES_MAX).read_to_end(&mut bytes)
    } else {
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
    };
    let failed = |message: String| Failure::new(Exit::Failed, format!("{name}: {message}"));
    read.map_err(|error| failed(format!("cannot read the {kind}: {error}")))?;
    parse_secret(kind, &String::from_utf8_lossy(&bytes)).map_err(|error| failed(error.to_string()))
}
