//! `weft init` and `weft join`.

use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;
use tokio::net::TcpStream;
use weft_client::{Client, CredentialStore, InitSpec, Membership};
use weft_proto::id::NodeId;
use weft_security::{JoinToken, files};
use weft_state::map::{ClusterMap, DriveHome, DriveState};

use super::exit::Exit;
use super::{Failure, Result, Session};

/// How long `init` and `join` wait for an agent that has just been started to listen. Guessed.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Serialize)]
struct Created {
    #[serde(flatten)]
    membership: Membership,
    /// The file with the administrator's credential.
    #[serde(skip_serializing_if = "Option::is_none")]
    credential: Option<PathBuf>,
    /// The agents of `--join`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    joined: Vec<Membership>,
}

impl Session {
    /// With an `administrator` the cluster is secure. `others` are the agents that then join it.
    pub(super) async fn init(
        &self,
        agent: &str,
        spec: InitSpec<'_>,
        administrator: Option<&str>,
        others: &[String],
    ) -> Result<()> {
        let InitSpec {
            name, voters, force, ..
        } = spec;
        wait_until_listening(agent).await;
        let (membership, credential) = match administrator {
            Some(administrator) => {
                let directory = CredentialStore::prepare_directory()?;
                let (membership, credential) = self.client.init_secure(agent, spec, administrator).await?;
                let stored = credential.map(|credential| super::credential::store(&directory, &credential));
                (membership, stored.transpose()?)
            }
            None if spec.if_not_exists => (
                self.client.init_if_not_exists(agent, name, voters, force).await?,
                None,
            ),
            None => (self.client.init(agent, name, voters, force).await?, None),
        };
        let (mut client, mut joined) = (self.client.at([agent])?, Vec::new());
        if credential.is_some() {
            client = client.with_identity(CredentialStore::open(credential.as_deref())?.identity());
        }
        for other in others {
            let failed = |error: weft_client::Error| {
                let message = format!(
                    "the cluster exists, but {other} has not joined it ({error}); repeat this command with --if-not-exists"
                );
                Failure::Error(error.kind().into(), message)
            };
            let member = join_at_own_address(&client, other, force).await.map_err(failed)?;
            if std::iter::once(&membership)
                .chain(&joined)
                .any(|earlier| earlier.node == member.node)
            {
                eprintln!(
                    "weft: warning: {other} is an agent that was named before; if another was meant, add it with `weft join`"
                );
            }
            joined.push(member);
        }
        let is_new_and_open = administrator.is_none() && !membership.already_member;
        self.output.one(
            &Created {
                membership,
                credential,
                joined,
            },
            |created| {
                let (cluster, node) = (&created.membership.cluster, created.membership.node);
                let text = match created.membership.already_member {
                    true => format!("cluster {cluster} exists; this agent is its node {node}\n"),
                    false => format!("cluster {cluster} created; its first node is {node}\n"),
                };
                let joined = others
                    .iter()
                    .zip(&created.joined)
                    .map(|(other, joined)| format!("{other} is its node {}\n", joined.node));
                text + &joined.collect::<String>()
                    + &super::credential::stored_text(created.credential.as_deref())
            },
        );
        if is_new_and_open {
            eprintln!(
                "weft: warning: the cluster is open, so anybody who reaches a node can read and delete all data; \
                 `weft security enable` changes that"
            );
        }
        Ok(())
    }

    pub(super) async fn join(&self, agent: &str, force: bool, token_file: Option<&Path>) -> Result<()> {
        let token = token_file.map(read_token).transpose()?;
        wait_until_listening(agent).await;
        let joined = match &token {
            Some(token) => self.client.join_with_token(agent, force, token).await?,
            None => self.client.join(agent, force).await?,
        };
        self.output.one(&joined, |joined| {
            let (cluster, node) = (&joined.cluster, joined.node);
            if joined.already_member {
                format!("already in cluster {cluster} as node {node}\n")
            } else {
                format!("joined cluster {cluster} as node {node}\n")
            }
        });
        // A join token does not allow reading the map.
        if !joined.already_member
            && token_file.is_none()
            && let Ok(map) = self.client.map().await
        {
            warn_of_former_drives(&map, joined.node);
        }
        Ok(())
    }
}

/// Waits while `agent` refuses connections, for [`START_TIMEOUT`] at most. The request that follows reports any failure.
async fn wait_until_listening(agent: &str) {
    let is_refused = |error: std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
    let listens = async {
        while TcpStream::connect(agent).await.is_err_and(is_refused) {
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(START_TIMEOUT, listens).await;
}

/// Says what has become of the drives of a server that a recovery left out.
fn warn_of_former_drives(map: &ClusterMap, node: NodeId) {
    let own = map
        .drives
        .values()
        .filter(|drive| drive.home == DriveHome::Node(node));
    let is_recovered = map.cluster.as_ref().is_some_and(|cluster| cluster.generation > 0);
    let first_online = own.clone().find(|drive| drive.state == DriveState::Online);
    let former = Vec::from_iter(
        own.take_while(|drive| matches!(drive.state, DriveState::Failed | DriveState::Removed))
            .filter(|drive| drive.state == DriveState::Failed)
            .map(|drive| drive.name.as_str()),
    );
    if is_recovered && first_online.is_some() && !former.is_empty() {
        eprintln!(
            "weft: warning: the recovered cluster does not use this server's former drives ({}), so its devices were added as empty drives; \
             remove the former ones with `weft drive remove` once they are rebuilt",
            former.join(", ")
        );
    }
}

/// Has `other` join the client's cluster. It is told the nodes' own addresses, since the client's may be a loopback one.
async fn join_at_own_address(client: &Client, other: &str, force: bool) -> weft_client::Result<Membership> {
    wait_until_listening(other).await;
    let nodes = client.map().await?.nodes;
    client
        .at(nodes.values().map(|node| &node.control_address))?
        .join(other, force)
        .await
}

fn read_token(path: &Path) -> Result<JoinToken> {
    // An error would print it.
    if path.to_string_lossy().parse::<JoinToken>().is_ok() {
        let message = "--token-file takes a file, or - for standard input, and not the token itself";
        return Err(Failure::Error(Exit::Usage, message.into()));
    }
    let mut bytes = Vec::new();
    if path == Path::new("-") {
        let read = std::io::stdin()
            .take(files::FILE_BYTES_MAX)
            .read_to_end(&mut bytes);
        read.map_err(|error| Failure::Error(Exit::Failed, format!("cannot read standard input: {error}")))?;
    } else {
        bytes = files::read(path)?;
    }
    Ok(String::from_utf8_lossy(&bytes).parse()?)
}
