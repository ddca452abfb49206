//! `weft init` and `weft join`.

use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::net::TcpStream;
use weft_client::{Client, CredentialStore, InitSpec, Membership, poll_interval};
use weft_message::{Message, message};
use weft_proto::id::NodeId;
use weft_security::{Identity, JoinToken, files};
use weft_state::map::{ClusterMap, DriveHome, DriveState};

use super::bootstrap::{self, Secrets};
use super::exit::Exit;
use super::{Failure, Result, Session};

/// How long `init` and `join` wait for an agent that has just been started to listen. Guessed.
const START_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// `others` are the agents that then join the cluster.
    pub(super) async fn init(&self, agent: &str, spec: InitSpec<'_>, others: &[String]) -> Result<()> {
        let agents = Vec::from_iter(std::iter::once(agent).chain(others.iter().map(String::as_str)));
        let mut secrets = Secrets::new(&self.client);
        for agent in &agents {
            wait_until_listening(agent).await;
            secrets.admit(agent).await?;
        }
        let is_open = spec.secure == Some(false);
        let directory = (!is_open).then(CredentialStore::prepare_directory).transpose()?;
        let (membership, credential) = secrets.client.init(agent, spec).await?;
        let stored = directory.zip(credential);
        let credential = stored
            .map(|(directory, credential)| super::credential::store(&directory, &credential))
            .transpose()?;
        let mut client = secrets.client.at([agent])?;
        if credential.is_some() {
            client = client.with_identity(CredentialStore::open(credential.as_deref())?.identity());
        } else if is_open && !membership.already_member {
            client = self.open_up(client, &agents).await?;
        }
        let mut joined = Vec::new();
        for other in others {
            let failed = |error: weft_client::Error| {
                let cause = Message::join([error.message()].into_iter().chain(error.hint()), &": ".into());
                let message = message!(
                    "the cluster exists, but {other} has not joined it ({cause}); repeat this command with --if-not-exists"
                );
                weft_client::Error::new(error.kind(), message)
            };
            let member = join_at_own_address(&client, other, spec.force)
                .await
                .map_err(failed)?;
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
        agents.into_iter().for_each(bootstrap::forget);
        let map = client.map_without_volumes().await.ok();
        let is_open = map.as_ref().map_or(is_open, |map| map.security.is_open());
        if credential.is_some() {
            super::credential::remember_addresses(&CredentialStore::open(None)?, &client).await;
        }
        self.output.one(
            &Created {
                membership,
                credential,
                joined,
            },
            |created| {
                let cluster = &created.membership.cluster;
                let node = name_of(map.as_ref(), created.membership.node);
                let text = match created.membership.already_member {
                    true => format!("cluster {cluster} exists; this agent is its node {node}\n"),
                    false => format!("cluster {cluster} created; its first node is {node}\n"),
                };
                let joined = others.iter().zip(&created.joined).map(|(other, joined)| {
                    format!("{other} is its node {}\n", name_of(map.as_ref(), joined.node))
                });
                text + &joined.collect::<String>()
                    + &super::credential::stored_text(created.credential.as_deref())
            },
        );
        if is_open {
            eprintln!(
                "weft: warning: the cluster is open, so anybody who reaches a node can read and delete all data; \
                 `weft security enable` changes that"
            );
        }
        Ok(())
    }

    /// Lets commands call the new open cluster of `agents`, even if a secure cluster had its addresses. Returns `client`
    /// with that change.
    async fn open_up(&self, client: Client, agents: &[&str]) -> Result<Client> {
        let client = client.with_identity(Identity::default());
        let nodes = client.map_without_volumes().await?.nodes.into_values();
        let given = agents.iter().map(|&agent| agent.to_owned());
        let addresses = nodes.map(|node| node.control_address).chain(given);
        self.credentials.forget_addresses(&addresses.collect())?;
        Ok(client)
    }

    pub(super) async fn join(&self, agent: &str, force: bool, token_file: Option<&Path>) -> Result<()> {
        let token = token_file.map(read_token).transpose()?;
        wait_until_listening(agent).await;
        let mut secrets = Secrets::new(&self.client);
        secrets.admit(agent).await?;
        let joined = match &token {
            Some(token) => secrets.client.join_with_token(agent, force, token).await?,
            None => secrets.client.join(agent, force).await?,
        };
        bootstrap::forget(agent);
        // A join token does not allow reading the map.
        let map = match token {
            Some(_) => None,
            None => self.client.map_without_volumes().await.ok(),
        };
        self.output.one(&joined, |joined| {
            let cluster = &joined.cluster;
            let node = name_of(map.as_ref(), joined.node);
            if joined.already_member {
                format!("already in cluster {cluster} as node {node}\n")
            } else {
                format!("joined cluster {cluster} as node {node}\n")
            }
        });
        if let Some(map) = map.filter(|_| !joined.already_member) {
            warn_of_former_drives(&map, joined.node);
        }
        Ok(())
    }
}

/// Returns the name by which other commands know `node`. Without a map only its ID is known.
fn name_of(map: Option<&ClusterMap>, node: NodeId) -> String {
    let known = map.and_then(|map| map.nodes.get(&node));
    known.map_or_else(|| format!("with the ID {node}"), |known| known.name.clone())
}

/// Waits while `agent` refuses connections, for [`START_TIMEOUT`] at most. The request that follows reports any failure.
async fn wait_until_listening(agent: &str) {
    let is_refused = |error: std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
    let started = Instant::now();
    let listens = async {
        while TcpStream::connect(agent).await.is_err_and(is_refused) {
            tokio::time::sleep(poll_interval(started.elapsed())).await;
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
    let nodes = client.map_without_volumes().await?.nodes;
    client
        .at(nodes.values().map(|node| &node.control_address))?
        .join(other, force)
        .await
}

fn read_token(path: &Path) -> Result<JoinToken> {
    // An error would print it.
    if path.to_string_lossy().parse::<JoinToken>().is_ok() {
        let message = "--token-file takes a file, or - for standard input, and not the token itself";
        return Err(Failure::new(Exit::Usage, message));
    }
    let mut bytes = Vec::new();
    if path == Path::new("-") {
        let read = std::io::stdin()
            .take(files::FILE_BYTES_MAX)
            .read_to_end(&mut bytes);
        read.map_err(|error| Failure::new(Exit::Failed, format!("cannot read standard input: {error}")))?;
    } else {
        bytes = files::read(path)?;
    }
    Ok(String::from_utf8_lossy(&bytes).parse()?)
}
