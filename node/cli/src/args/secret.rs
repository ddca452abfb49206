//! The arguments of `weft host secret` and `weft drive secret`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_auth::{Group, Hash};

use super::values::one_of;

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
    /// Generate the secrets that a host lacks, and print them all; by default a DH-HMAC-CHAP host secret. The host needs
    /// them from its next connect on.
    Generate {
        #[command(flatten)]
        host: HostArg,
        #[command(flatten)]
        kinds: KindArgs,
        /// Hash function of new DH-HMAC-CHAP secrets and of the exchanges with them.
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
    /// Generate new secrets for a host, and print them. The former ones stay valid until `finish`.
    Rotate(HostArg),
    /// Finish a rotation: the former secrets become invalid.
    Finish(HostArg),
    /// Cancel a rotation: the new secrets become invalid.
    Cancel(HostArg),
    /// Remove a host's secrets, by default all of them. It can then connect without them.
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
    /// Store the secrets of a drive's target. They apply to all drives of its subsystem.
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
    /// Replace existing secrets, and keep them valid until `finish`.
    #[arg(long)]
    pub(crate) rotate: bool,
    /// Replace existing secrets, which become invalid at once.
    #[arg(long, conflicts_with = "rotate")]
    pub(crate) replace: bool,
}
