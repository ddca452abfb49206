//! `weft security`, `weft credential` and `weft token`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use weft_client::FIRST_ADMINISTRATOR;
use weft_client::parse::duration;

/// `weft security …`
#[derive(Debug, Subcommand)]
pub(crate) enum SecurityCommand {
    /// Show whether certificates are required, and those of the nodes.
    Status,
    /// Make an open cluster secure while it serves, and store its first administrator's credential. Commands without a
    /// credential are refused afterwards. There is no way back.
    Enable {
        /// The name of that credential.
        #[arg(long, value_name = "NAME", default_value = FIRST_ADMINISTRATOR)]
        administrator: String,
        /// How long to wait for the nodes. They go on without this command.
        #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration)]
        timeout: Duration,
    },
    /// Replace the certificate authority. Nodes get new certificates at once, and credentials when they are next used.
    Rotate,
    /// Change how long certificates last.
    Set {
        /// The lifetime of nodes' certificates, from 3s to 3650d. They are renewed after a third of it.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        node_lifetime: Duration,
    },
    /// Print the authority's certificate, for programs such as Prometheus.
    Authority,
}

/// What a credential may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RoleName {
    /// Everything.
    #[value(alias = "admin")]
    Administrator,
    /// Read the cluster's state and metrics.
    ReadOnly,
    /// Manage the volumes of the pools in --pool, and nothing else.
    VolumeOperator,
}

/// `weft credential …`
#[derive(Debug, Subcommand)]
pub(crate) enum CredentialCommand {
    /// Create a credential for a person or a program, and write it to a file.
    Create {
        /// Its name, under which `weft events` records its changes.
        name: String,
        /// What it may do.
        #[arg(long, ignore_case = true)]
        role: RoleName,
        /// A pool of a volume operator. May be repeated.
        #[arg(long, value_delimiter = ',')]
        pool: Vec<String>,
        /// The file to create. The default is NAME.pem.
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// How long it lasts if it is not used, from 3s to 3650d.
        #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = duration)]
        lifetime: Duration,
        /// Let it expire after --lifetime even if it is used.
        #[arg(long)]
        no_renew: bool,
    },
    /// List the credentials.
    List,
    /// Revoke a credential, and close its connections.
    Revoke {
        /// Its name.
        name: String,
    },
    /// Renew the credential in use now. Every command does that once half its lifetime has passed.
    Renew,
    /// Print the credential in use as a token for the REST API, the console and Redfish. It is as secret as the
    /// credential's file, and valid until that expires or is revoked.
    Token,
    /// Get an administrator's credential when all are lost or expired. Run it on the leader's server, as root or as the
    /// agent's user.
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
        /// How long it can be used, from 3s to 3650d.
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration)]
        lifetime: Duration,
    },
    /// List the tokens that have not expired, without their secrets.
    List,
    /// Revoke a token.
    Revoke {
        /// Its ID.
        id: String,
    },
}
