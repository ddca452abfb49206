//! The secrets with which hosts authenticate to the cluster, and agents to external targets.

use schemars::JsonSchema;
use serde::Serialize;
use weft_auth::{ChapSecret, Group, Hash, TlsPsk};
use weft_message::Reason;
use weft_proto::nqn::Nqn;
use weft_state::secrets::{
    Held, Holder, Kind, Kinds, Secret, SecretChange, SecretCommand, SecretSet, SecretStatus,
};
use weft_state::{ClusterMap, Command, Feature, Scope};

use crate::drive::drive_named;
use crate::{Client, Error, ErrorKind, Result, view};

/// Which secrets a host or an external target has. It contains none of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SecretSummary {
    /// The NQN of the host, or of the target's subsystem.
    #[schemars(with = "String")]
    pub nqn: Nqn,
    /// The address of a target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Its kinds of secrets.
    pub kinds: Kinds,
    /// The kinds whose former secret is still valid.
    pub rotating: Kinds,
    /// The kinds that were lost in a recovery.
    pub lost: Kinds,
    /// The weakest group that a host with a DH-HMAC-CHAP secret may use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dh_group: Option<&'static str>,
    /// Whether the cluster hands its secrets to anybody who can reach a control address.
    pub readable_by_anybody: bool,
}

/// The secrets of a host or an external target. Serializing this reveals them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct RevealedSecrets {
    /// What is known without them.
    #[serde(flatten)]
    pub summary: SecretSummary,
    /// The newest of each kind.
    pub secrets: SecretSet,
    /// Those that stay valid until the rotation is finished.
    pub previous: SecretSet,
}

/// The host NQN with which a node's agent connects to external targets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct AgentHost {
    /// The node's name.
    pub node: String,
    /// Its host NQN.
    #[schemars(with = "String")]
    pub host: Nqn,
}

/// Checks the format of a secret, and drops white space around it.
///
/// # Errors
/// `Invalid`, with a message that does not quote `text`.
pub fn parse_secret(kind: Kind, text: &str) -> Result<Secret> {
    let (parsed, generator) = match kind {
        Kind::TlsPsk => (text.parse().map(|psk: TlsPsk| psk.expose()), "gen-tls-key"),
        _ => (
            text.parse().map(|secret: ChapSecret| secret.expose()),
            "gen-dhchap-key",
        ),
    };
    parsed.map(Secret::new).map_err(|error| {
        Error::invalid(format!("not a {kind} ({error})"))
            .with_hint(format!("use the output of `nvme {generator}`"))
    })
}

pub(crate) fn generate(kind: Kind, hash: Hash) -> (Kind, Secret) {
    let text = match kind {
        Kind::TlsPsk => TlsPsk::generate().expose(),
        Kind::Host | Kind::Controller => ChapSecret::generate(hash).expose(),
    };
    (kind, Secret::new(text))
}

impl SecretSummary {
    fn new(map: &ClusterMap, holder: &Holder) -> Self {
        let status = map.secrets.get(holder);
        let kinds = |field: fn(&SecretStatus) -> &Kinds| status.map(field).cloned().unwrap_or_default();
        let (nqn, address) = match holder {
            Holder::Host(nqn) => (nqn.clone(), None),
            Holder::Target { address, subnqn } => (subnqn.clone(), Some(address.clone())),
        };
        let required = status.map(|status| &status.required);
        let chap = required.filter(|required| address.is_none() && required.kinds.contains(&Kind::Host));
        Self {
            nqn,
            address,
            kinds: kinds(|status| &status.required.kinds),
            rotating: kinds(|status| &status.rotating),
            lost: kinds(|status| &status.lost),
            dh_group: chap
                .and_then(|required| Group::from_id(required.dh_group))
                .map(Group::name),
            readable_by_anybody: map.security.phase < weft_state::security::Phase::Required,
        }
    }
}

fn status_of<'a>(map: &'a ClusterMap, holder: &Holder) -> Result<&'a SecretStatus> {
    let missing = || {
        Error::new(ErrorKind::NotFound, format!("{holder} has no secrets")).because(Reason::NotFound {
            noun: Some("secret".into()),
            name: Some(holder.noun_and_name().1),
        })
    };
    map.secrets.get(holder).ok_or_else(missing)
}

fn count_drives(map: &ClusterMap, target: &Holder) -> usize {
    let drives = view::drives(map);
    drives
        .filter(|drive| Holder::of_drive(&drive.home).as_ref() == Some(target))
        .count()
}

impl Client {
    /// Lists the hosts and external targets that have secrets.
    pub async fn secret_holders(&self) -> Result<Vec<SecretSummary>> {
        let map = self.map().await?;
        Ok(map
            .secrets
            .keys()
            .map(|holder| SecretSummary::new(&map, holder))
            .collect())
    }

    async fn map_of_holder(&self, holder: &Holder) -> Result<ClusterMap> {
        match holder {
            Holder::Host(host) => self.map_of(&Scope::default().and_host(host)).await,
            Holder::Target { .. } => self.map_without_volumes().await,
        }
    }

    /// Returns which secrets a host or an external target has, if any.
    pub async fn secret_summary(&self, holder: &Holder) -> Result<SecretSummary> {
        Ok(SecretSummary::new(&self.map_of_holder(holder).await?, holder))
    }

    /// Returns the secrets of a host or an external target.
    pub async fn reveal_secrets(&self, holder: &Holder) -> Result<RevealedSecrets> {
        let map = self.map_of_holder(holder).await?;
        status_of(&map, holder)?;
        let Held {
            current: secrets,
            previous,
            ..
        } = self.held_secrets(&map, holder).await?;
        let summary = SecretSummary::new(&map, holder);
        Ok(RevealedSecrets {
            summary,
            secrets,
            previous,
        })
    }

    /// Fetches the secrets of `holder`. A volume operator gets those of the hosts that it has created.
    pub(crate) async fn held_secrets(&self, map: &ClusterMap, holder: &Holder) -> Result<Held> {
        let volume = match holder {
            Holder::Host(host) if map.supports(Feature::HostProofs) => map.volumes_of(host).next(),
            _ => None,
        };
        let all = match volume {
            Some(volume) => self.metadata.volume_secrets(volume.id).await,
            None => self.metadata.host_secrets().await,
        };
        self.explain(all).await?.remove(holder).ok_or_else(|| {
            Error::denied(
                "forbidden",
                &format!(
                    "only an administrator, or the credential that has created {holder}, may read its secrets"
                ),
            )
        })
    }

    /// Draws those of `kinds` that a host lacks, and those that it has lost. Its other secrets stay as they are.
    pub async fn generate_secrets(
        &self,
        host: &Nqn,
        kinds: &Kinds,
        hash: Hash,
        dh_group: Option<Group>,
    ) -> Result<RevealedSecrets> {
        let holder = Holder::Host(host.clone());
        let had = self.secret_summary(&holder).await?;
        let change = SecretChange::Set {
            secrets: (&(kinds - &had.kinds) | &had.lost)
                .into_iter()
                .map(|kind| generate(kind, hash))
                .collect(),
            replace: false,
            dh_group: dh_group.map(|group| group as u8),
        };
        self.change_secrets(&holder, change).await?;
        self.reveal_secrets(&holder).await
    }

    /// Draws new secrets for a host. The former ones stay valid until [`SecretChange::FinishRotation`].
    ///
    /// # Errors
    /// `Refused` during another rotation.
    pub async fn rotate_secrets(&self, host: &Nqn) -> Result<RevealedSecrets> {
        let holder = Holder::Host(host.clone());
        let RevealedSecrets { summary, secrets, .. } = self.reveal_secrets(&holder).await?;
        let old = secrets
            .get(&Kind::Host)
            .and_then(|secret| secret.expose().parse().ok());
        let hash = old.as_ref().map_or(Hash::Sha256, ChapSecret::matching_hash);
        let new = summary.kinds.into_iter().map(|kind| generate(kind, hash));
        self.change_secrets(&holder, SecretChange::Rotate(new.collect()))
            .await?;
        self.reveal_secrets(&holder).await
    }

    /// Changes the secrets of a host or an external target. When the call succeeds, no connection that has proved a
    /// withdrawn secret of a host can change a volume any more. Other connections stay open.
    ///
    /// # Errors
    /// `Invalid` for a malformed secret. `Refused` for a change that would replace a secret unasked.
    pub async fn change_secrets(&self, holder: &Holder, change: SecretChange) -> Result<SecretSummary> {
        if let SecretChange::Set { secrets, .. } | SecretChange::Rotate(secrets) = &change {
            for (kind, secret) in secrets {
                parse_secret(*kind, secret.expose())?;
            }
        }
        if !matches!(change, SecretChange::Set { .. }) {
            // A mistyped name must not look like success.
            status_of(&self.map_of_holder(holder).await?, holder)?;
        }
        self.propose_secrets(holder, change).await?;
        self.secret_summary(holder).await
    }

    pub(crate) async fn propose_secrets(&self, holder: &Holder, change: SecretChange) -> Result<()> {
        let command = SecretCommand {
            holder: holder.clone(),
            change,
        };
        self.propose(Command::Secret(command)).await?;
        let Holder::Host(host) = holder else { return Ok(()) };
        let map = self.map_of(&Scope::of_host(host)).await?;
        self.wait_for_withdrawals(&map, |volume| volume.allowed_hosts.contains(host))
            .await
    }

    /// Returns the target of an external drive. All namespaces of one subsystem at one address share their secrets.
    ///
    /// # Errors
    /// `Refused` for a local drive.
    pub async fn target_of_drive(&self, name: &str) -> Result<Holder> {
        let map = self.map_without_volumes().await?;
        Holder::of_drive(&drive_named(&map, name)?.home).ok_or_else(|| {
            Error::refused(format!(
                "drive {name} is local, and only external drives have secrets"
            ))
        })
    }

    /// Lists the host NQNs that an external target has to allow.
    pub async fn agent_hosts(&self) -> Result<Vec<AgentHost>> {
        let map = self.map_without_volumes().await?;
        let hosts = map.nodes.values().filter_map(|node| {
            Some(AgentHost {
                node: node.name.clone(),
                host: view::node_host_nqn(map.cluster.as_ref()?.id, &node.name),
            })
        });
        Ok(hosts.collect())
    }

    /// Stores `secrets` for `target`, where the agent looks for them, and then runs `add`. Takes them back if that fails.
    pub(crate) async fn add_with_secrets<T>(
        &self,
        target: &Holder,
        secrets: &SecretSet,
        add: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let map = self.map_without_volumes().await?;
        let (drives, mut added) = (
            count_drives(&map, target),
            Kinds::from_iter(secrets.keys().copied()),
        );
        let had = SecretSummary::new(&map, target).kinds;
        if drives > 0 {
            added = &added - &had;
        } else if !had.is_subset(&added) {
            // An attempt that was interrupted has left them.
            self.propose_secrets(target, SecretChange::Remove(&had - &added))
                .await?;
        }
        let change = SecretChange::Set {
            secrets: secrets.clone(),
            replace: drives == 0,
            dh_group: None,
        };
        self.change_secrets(target, change).await?;
        let result = add.await;
        let has_failed = result
            .as_ref()
            .is_err_and(|error| error.kind() != ErrorKind::Unreachable);
        if has_failed
            && self
                .map_without_volumes()
                .await
                .is_ok_and(|map| count_drives(&map, target) == drives)
        {
            // The error of `add` is the one to report.
            let _ = self.propose_secrets(target, SecretChange::Remove(added)).await;
        }
        result
    }
}
