//! The client's handle, and its calls to the metadata service.

use std::time::Duration;

use crate::upgrade::{MIGRATION_TIMEOUT, check_floor};
use futures_util::future::join_all;
use tokio::time::Instant;
use weft_metadata::client::{ClientError, MetadataClient};
use weft_metadata::{Status, VolumeCounts};
use weft_security::{Bootstrap, BootstrapSecret, Identity};
use weft_state::{ClusterMap, Command, Reply, Scope};

use crate::IN_NO_CLUSTER;
use crate::agent::Link;
use crate::{Error, ErrorKind, Result, events, poll_interval, refusal, validate};

/// The longest pause between two polls of a scoped map. Such a poll costs the leader little, and hosts may wait for the caller.
const SCOPED_POLL_MAX: Duration = Duration::from_millis(50);

/// Default for [`Client::with_timeout`].
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);

/// Time to search for a leader before checking whether the first agent belongs to a cluster at all.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// A client of one cluster: the first one that replies to it.
///
/// It is cheap to clone; clones share connections and the leader's address. Connections are opened on first use, and
/// belong to the tokio runtime on which the client was created.
///
/// Any operation can fail with [`Unreachable`](crate::ErrorKind::Unreachable), and any that takes the name of an
/// existing object with [`NotFound`](crate::ErrorKind::NotFound). Each method lists its other errors.
#[derive(Clone, Debug)]
pub struct Client {
    /// The control addresses given by the caller; never empty.
    pub(crate) seeds: Vec<String>,
    pub(crate) metadata: MetadataClient,
    pub(crate) timeout: Duration,
    actor: String,
    /// Whether the caller consents to changes that lower the protection or the retention of volumes.
    pub(crate) allows_less_protection: bool,
    bootstrap: Bootstrap,
    pub(crate) link: Link,
}

impl Client {
    /// Creates a client from the control addresses (`HOST:PORT`) of agents. The leader need not be among them.
    ///
    /// # Errors
    /// `Invalid` if there is no address or one is malformed.
    pub fn new(addresses: impl IntoIterator<Item = impl Into<String>>) -> Result<Self> {
        let seeds: Vec<String> = addresses.into_iter().map(Into::into).collect();
        if seeds.is_empty() {
            return Err(Error::invalid("at least one agent address is required"));
        }
        seeds.iter().try_for_each(|address| validate::address(address))?;
        Ok(Self {
            metadata: MetadataClient::new(seeds.clone())
                .with_deadline(DEFAULT_TIMEOUT)
                .with_actor(&events::local_actor()),
            seeds,
            timeout: DEFAULT_TIMEOUT,
            actor: events::local_actor(),
            allows_less_protection: false,
            bootstrap: Bootstrap::default(),
            link: Link::Local,
        })
    }

    /// Sets the credentials that the client presents, such as [`CredentialStore::identity`](crate::CredentialStore).
    /// Without any it can call only open clusters.
    #[must_use]
    pub fn with_identity(mut self, identity: Identity) -> Self {
        self.metadata = MetadataClient::new(self.seeds.clone())
            .with_identity(identity)
            .with_deadline(self.timeout)
            .with_actor(&self.actor);
        self
    }

    /// Adds a secret to try on agents that are in no cluster.
    #[must_use]
    pub fn with_bootstrap_secret(mut self, secret: BootstrapSecret) -> Self {
        self.bootstrap.secrets.push(secret);
        self
    }

    /// Sets whether the client works for a caller on the network. An agent in no cluster obeys root and its own user on
    /// its machine, and such a client does not use those rights.
    #[must_use]
    pub fn as_proxy(mut self, is_proxy: bool) -> Self {
        self.bootstrap.is_proxy = is_proxy;
        self
    }

    /// Returns a client with the same settings that begins at other addresses.
    pub fn at(&self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Result<Self> {
        let seeds = Self::new(addresses)?.seeds;
        Ok(Self {
            seeds,
            ..self.clone()
        }
        .with_identity(self.identity().clone()))
    }

    /// Returns the credentials that the client presents.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        self.metadata.identity()
    }

    /// Returns the identity for an agent that may be in no cluster. It does without TLS where [`Self::identity`] does.
    #[must_use]
    pub fn identity_for_any_agent(&self) -> Identity {
        self.bootstrap_identity(self.identity().is_tls_optional() || !self.identity().dials_tls())
    }

    pub(crate) fn bootstrap_identity(&self, is_tls_optional: bool) -> Identity {
        self.identity()
            .with_bootstrap(self.bootstrap.clone(), is_tls_optional)
    }

    /// Fails if agents refuse this client, and none lets it in.
    pub(crate) async fn check_access(&self) -> Result<()> {
        let replies = join_all(self.seeds.iter().map(|address| self.inspect(address))).await;
        let is_any_open = replies.iter().any(Result::is_ok);
        let mut denied = replies.into_iter().filter_map(Result::err);
        denied
            .find(|error| !is_any_open && error.kind() == ErrorKind::Refused)
            .map_or(Ok(()), Err)
    }

    /// Sets how long each request searches for a leader, and how long a move or a deletion is waited for. The default
    /// is 15 s.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.metadata = self.metadata.with_deadline(timeout);
        self.timeout = timeout;
        self
    }

    /// Sets the name under which the cluster's history records this client's changes. The default is `user@host` of
    /// this process. A secure cluster records the name of the credential instead.
    #[must_use]
    pub fn with_actor(mut self, actor: &str) -> Self {
        self.metadata = self.metadata.with_actor(actor);
        actor.clone_into(&mut self.actor);
        self
    }

    /// Returns a client that consents, or does not consent, to changes that make a volume survive fewer failures or keep
    /// fewer backups than the change itself asks for. Without consent a cluster refuses them.
    #[must_use]
    pub fn allowing_less_protection(&self, is_allowed: bool) -> Self {
        Self {
            allows_less_protection: is_allowed,
            ..self.clone()
        }
    }

    /// Reads the current cluster map. That of an open cluster has its authentication key, so do not pass it on to users.
    ///
    /// # Errors
    /// `Refused` if the cluster is below [`Level::FLOOR`](weft_state::Level::FLOOR).
    pub async fn map(&self) -> Result<ClusterMap> {
        self.read_map(None).await
    }

    /// Like [`Self::map`], for a caller that needs only the volumes of `scope`. The map may have others too.
    pub async fn map_of(&self, scope: &Scope) -> Result<ClusterMap> {
        self.read_map(Some(scope)).await
    }

    /// Reads a map that has the volume that `VOLUME` or `VOLUME@SNAPSHOT` names, if that exists.
    pub async fn map_with(&self, name: &str) -> Result<ClusterMap> {
        self.map_of(&Scope::named(name)).await
    }

    /// Reads a map that may lack the volumes, which can be thousands.
    pub async fn map_without_volumes(&self) -> Result<ClusterMap> {
        self.map_of(&Scope::default()).await
    }

    /// Like [`Self::map_without_volumes`], with the numbers of volumes.
    pub(crate) async fn map_and_counts(&self) -> Result<(ClusterMap, VolumeCounts)> {
        let map = self.map_without_volumes().await?;
        Ok((map, self.explain(self.metadata.volume_counts().await).await?))
    }

    pub(crate) async fn read_map(&self, scope: Option<&Scope>) -> Result<ClusterMap> {
        let start = Instant::now();
        loop {
            let map = self.map_at_any_level(scope).await?;
            match check_floor(&map) {
                Err(_) if start.elapsed() < MIGRATION_TIMEOUT.min(self.timeout) => {
                    tokio::time::sleep(poll_interval(start.elapsed())).await;
                }
                checked => return checked.map(|()| map),
            }
        }
    }

    /// Reads the map, even of a cluster that this release cannot manage.
    pub(crate) async fn map_at_any_level(&self, scope: Option<&Scope>) -> Result<ClusterMap> {
        let read = |metadata: MetadataClient| async move {
            match scope {
                Some(scope) => metadata.map_of(scope).await,
                None => metadata.map().await,
            }
        };
        let first_attempt = FIRST_ATTEMPT_TIMEOUT.min(self.timeout);
        match read(self.metadata.clone().with_deadline(first_attempt)).await {
            Ok(map) => return Ok(map),
            Err(ClientError::Denied { reason, message }) => return Err(Error::denied(&reason, &message)),
            Err(_) => {}
        }
        let address = &self.seeds[0];
        match self.inspect(address).await {
            Ok(agent) if agent.state() == Some(IN_NO_CLUSTER) => return Err(Error::in_no_cluster(address)),
            Err(error) if error.is_denial() => self.check_access().await?,
            _ => {}
        }
        self.explain(read(self.metadata.clone()).await).await
    }

    /// Reads the Raft membership and the space usage.
    pub(crate) async fn metadata_status(&self) -> Result<Status> {
        self.explain(self.metadata.status().await).await
    }

    /// Like [`Self::metadata_status`], after the leader has tested which voters can persist an entry.
    pub(crate) async fn voter_status(&self) -> Result<Status> {
        self.explain(self.metadata.probed_status().await).await
    }

    /// Returns the cluster time, in seconds since 1970. Under a leader of an older release it is this machine's.
    pub async fn cluster_time(&self) -> Result<u64> {
        Ok(self.metadata_status().await?.time.unwrap_or_else(crate::unix_now))
    }

    /// Proposes a command and waits until it is applied.
    pub(crate) async fn propose(&self, command: Command) -> Result<Reply> {
        self.explain(self.metadata.propose(command).await).await
    }

    /// Proposes commands as one log entry, and returns whether any has changed the state. A refusal does not undo the
    /// other commands.
    pub(crate) async fn propose_all(&self, commands: Vec<Command>) -> Result<bool> {
        if commands.is_empty() {
            return Ok(false);
        }
        let Reply::Batch(replies) = self.propose(Command::Batch(commands)).await? else {
            return self.explain(Err(ClientError::Unexpected)).await;
        };
        let mut changed = false;
        for reply in replies {
            changed |= self.explain(reply.accepted().map_err(Into::into)).await? != Reply::Unchanged;
        }
        Ok(changed)
    }

    /// Polls the map of `scope`, or the whole map, until `condition` holds or the timeout passes. Returns whether it holds, and the
    /// last map.
    pub(crate) async fn wait_until(
        &self,
        scope: Option<&Scope>,
        condition: impl Fn(&ClusterMap) -> bool,
    ) -> Result<(bool, ClusterMap)> {
        let start = Instant::now();
        loop {
            let map = self.read_map(scope).await?;
            let holds = condition(&map);
            if holds || start.elapsed() > self.timeout {
                return Ok((holds, map));
            }
            let pause = poll_interval(start.elapsed());
            tokio::time::sleep(scope.map_or(pause, |_| pause.min(SCOPED_POLL_MAX))).await;
        }
    }

    /// Returns the given agent address after checking it, or else the first seed.
    pub(crate) fn agent_or_first<'a>(&'a self, agent: Option<&'a str>) -> Result<&'a str> {
        let address = agent.unwrap_or(&self.seeds[0]);
        validate::address(address)?;
        Ok(address)
    }

    /// Converts an error of the metadata service into one that names the objects and the way out.
    pub(crate) async fn explain<T>(&self, result: Result<T, ClientError>) -> Result<T> {
        match result {
            Ok(value) => Ok(value),
            Err(ClientError::Refused(refusal)) => {
                // Without a map, the message has IDs in place of names.
                let map = if refusal::names_volumes(&refusal) {
                    self.metadata.map().await
                } else {
                    self.metadata.map_without_volumes().await
                };
                Err(refusal::to_error(&refusal, &map.unwrap_or_default()))
            }
            Err(ClientError::Denied { reason, message }) => Err(Error::denied(&reason, &message)),
            Err(error) => Err(self.diagnose(&error).await),
        }
    }

    /// Finds out why no leader replied. Any reachable agent knows which other agents should be running.
    async fn diagnose(&self, error: &ClientError) -> Error {
        if let Err(denied) = self.check_access().await {
            return denied;
        }
        for address in &self.seeds {
            let Ok(agent) = self.inspect(address).await else {
                continue;
            };
            let probes = agent.nodes().into_iter().map(|(name, address)| async move {
                let is_down = self.inspect(&address).await.is_err();
                is_down.then(|| format!("{name} ({address})"))
            });
            let down: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
            if !down.is_empty() {
                return Error::too_few_voters(&down);
            }
        }
        Error::no_agent(format!(
            "{error}; tried {} for {} s",
            self.seeds.join(", "),
            self.timeout.as_secs()
        ))
    }
}
