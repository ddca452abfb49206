//! The commands that change the trust list.

use std::collections::{BTreeMap, BTreeSet};

use weft_message::{Message, message};
use weft_proto::id::{NodeId, VolumeId};

use super::{
    ADDRESSES_MAX, AUTHORITIES_MAX, CREDENTIALS_MAX, LIFETIME_SECONDS, NODE_LIFETIME_SECONDS, TOKENS_MAX,
};
use crate::command::NewNode;
use crate::command::security::{
    Authority, Certificate, Grant, Holder, PublicKey, Role, SecurityCommand, Subject,
};
use crate::map::security::{Phase, Summary};
use crate::map::{Node, NodeState, host_part};
use crate::model::Operation;
use crate::replay::OldFeature;
use crate::state::trust::{Token, TrustList};
use crate::{ClusterState, Feature, Refusal, Reply, invalid, names};

/// The size of an uncompressed P-256 point.
const P256_KEY_BYTES: usize = 65;
/// The size of an Ed25519 key.
const TOKEN_KEY_BYTES: usize = 32;

/// The most volumes of a second site's credential. Every agent keeps a copy of the list.
const REPLICATED_MAX: usize = 4096;

impl ClusterState {
    pub(crate) fn change_security(&mut self, command: SecurityCommand) -> Result<Reply, Refusal> {
        if self.security.is_unused() && !matches!(command, SecurityCommand::Enable { .. }) {
            return Err(invalid(
                "cluster",
                message!("it is open to everybody; run `weft security enable` first"),
            ));
        }
        let (mut trust, mut reply) = (self.security.trust.clone(), None);
        let mut new_key = None;
        match command {
            SecurityCommand::Enable {
                authority,
                administrator,
                lifetime_seconds,
                first_node,
            } => {
                if trust.authorities.is_empty() {
                    trust.cluster = self.map.cluster.as_ref().map(|cluster| cluster.id);
                    trust.phase = Phase::Enrolling;
                    trust.node_lifetime_seconds = NODE_LIFETIME_SECONDS;
                    new_key = Some((authority.0.number, authority.1));
                    trust.authorities.push(authority.0);
                }
                self.enable(&mut trust, administrator, lifetime_seconds, first_node)?;
            }
            SecurityCommand::Enroll { node, key } => self.enroll(&mut trust, node, key)?,
            SecurityCommand::Confirm { node, phase } => {
                if phase == trust.phase && phase < Phase::Required && trust.nodes.contains_key(&node) {
                    trust.confirmed.insert(node);
                }
            }
            SecurityCommand::Join {
                token,
                node,
                key,
                now,
            } => reply = Some(Reply::Node(self.join(&mut trust, &token, node, key, now)?)),
            SecurityCommand::Certify {
                subject,
                key,
                certificate,
            } => trust.certify(&subject, &key, certificate)?,
            SecurityCommand::AddCredential { name, grant } => self.add_credential(&mut trust, name, grant)?,
            SecurityCommand::RevokeCredential { name } => {
                trust.revoke_credential(&name)?;
                if trust != self.security.trust {
                    self.disown_hosts(&name);
                }
            }
            SecurityCommand::AddToken { id, key, expires_at } => {
                names::check(self.map.level, "token", &id)?;
                trust.add_token(id, key, expires_at)?;
            }
            SecurityCommand::RemoveTokens(ids) => trust.tokens.retain(|id, _| !ids.contains(id)),
            SecurityCommand::RevokeNode(node) => {
                if self.map.nodes.contains_key(&node) {
                    return Err(invalid(
                        "node",
                        message!("it is in the cluster; run `weft node remove`"),
                    ));
                }
                if trust.nodes.remove(&node).is_some() {
                    trust.confirmed.remove(&node);
                    trust.addresses.remove(&node);
                    trust.readdressed.remove(&node);
                    trust.expose_authorities();
                }
            }
            SecurityCommand::Rotate { authority, now } => {
                if trust.authority() != Some(&authority.0) {
                    new_key = Some((authority.0.number, authority.1));
                    self.rotate(&mut trust, authority.0, now)?;
                }
            }
            SecurityCommand::SetNodeLifetime(seconds) => {
                check_lifetime(seconds)?;
                trust.node_lifetime_seconds = seconds;
            }
            SecurityCommand::SetReplicated {
                name,
                volumes,
                selector,
            } => {
                self.check_replicated(&volumes, selector.is_some())?;
                let grant = trust
                    .credentials
                    .get_mut(&name)
                    .filter(|grant| grant.replicable().is_some());
                let reason = "only a credential with the role replication has volumes";
                let grant = grant.ok_or_else(|| invalid("credential", reason))?;
                grant.replicated = volumes;
                grant.selector = selector;
            }
            SecurityCommand::SetPrivateMetrics(is_private) => trust.has_private_metrics = is_private,
            SecurityCommand::SetAddresses { node, addresses } => trust.set_addresses(node, addresses)?,
            SecurityCommand::ConfirmPrograms => {
                trust.programs_authority = trust.authority().map_or(0, |current| current.number);
            }
        }
        self.advance_phase(&mut trust);
        self.name_new_nodes(&mut trust);
        if trust == self.security.trust {
            return Ok(reply.unwrap_or(Reply::Unchanged));
        }
        trust.version += 1;
        let (phase, version) = (trust.phase, trust.version);
        self.map.security = Summary { phase, version };
        self.map_changed();
        let keys = &mut self.security.keys;
        keys.extend(new_key);
        keys.retain(|number, _| trust.authorities.iter().any(|kept| kept.number == *number));
        self.security.trust = trust;
        Ok(reply.unwrap_or(Reply::Applied))
    }

    /// Lets the first certificate of a node name the addresses that the map has. The node's agent adds the others.
    fn name_new_nodes(&self, trust: &mut TrustList) {
        let uncertified = trust
            .nodes
            .iter()
            .filter(|(_, holder)| holder.certificate.is_none());
        for node in uncertified.filter_map(|(node, _)| self.map.nodes.get(node)) {
            if self.map.supports(Feature::CertifiedAddresses) {
                trust.addresses.insert(node.id, certified_addresses(node, []));
            }
        }
    }

    fn enable(
        &self,
        trust: &mut TrustList,
        (name, key): (String, PublicKey),
        lifetime_seconds: u64,
        first_node: Option<(NodeId, PublicKey)>,
    ) -> Result<(), Refusal> {
        if first_node.is_none()
            && trust
                .credentials
                .get(&name)
                .is_some_and(|known| known.holder.key == key)
        {
            return Ok(());
        }
        match first_node {
            // No agent has served yet, so this is `weft init` or a repetition of that command.
            Some((node, key)) if self.map.incarnations.is_empty() && self.map.nodes.keys().eq([&node]) => {
                trust.nodes = BTreeMap::from([(node, new_holder(key)?)]);
                trust.phase = Phase::Required;
                // No scrape job exists yet that this could break.
                trust.has_private_metrics = self.map.supports(Feature::PrivateMetrics);
            }
            None if trust.phase < Phase::Required => {}
            Some(_) if trust.phase < Phase::Required => {
                let reason = message!(
                    "it has served as an open cluster; finish it with `weft init --open`, and then run `weft security enable`"
                );
                return Err(invalid("cluster", reason));
            }
            _ => return Err(invalid("cluster", "it is secure already")),
        }
        trust.credentials.clear();
        trust.tokens.clear();
        let grant = Grant {
            holder: new_holder(key)?,
            role: Role::Administrator,
            lifetime_seconds,
            renews: true,
            replicated: Default::default(),
            selector: None,
        };
        self.add_credential(trust, name, grant)
    }

    fn enroll(&self, trust: &mut TrustList, node: NodeId, key: PublicKey) -> Result<(), Refusal> {
        if !self.map.nodes.contains_key(&node) {
            return Err(Refusal::NoSuchNode(node));
        }
        match trust.nodes.get(&node) {
            Some(known) if known.key == key => Ok(()),
            None if trust.phase == Phase::Enrolling => {
                trust.nodes.insert(node, new_holder(key)?);
                Ok(())
            }
            _ => Err(invalid(
                "key",
                message!(
                    "the cluster has another key for this node; stop its agent, move its data_dir away, start it and \
                 run `weft join`"
                ),
            )),
        }
    }

    /// Adds a node by a join token. Makes all checks before the first change to the map.
    fn join(
        &mut self,
        trust: &mut TrustList,
        token: &PublicKey,
        node: NewNode,
        key: PublicKey,
        now: u64,
    ) -> Result<NodeId, Refusal> {
        let holder = new_holder(key)?;
        let known = self.map.node_named(&node.name);
        let is_repeated = |id: &NodeId| trust.nodes.get(id).is_some_and(|known| known.key == holder.key);
        let repeated = known.map(|known| known.id).filter(is_repeated);
        let usable = trust.token(token, now);
        let Some((token, _)) =
            usable.filter(|(_, token)| token.used_by.is_none_or(|by| Some(by) == repeated))
        else {
            return Err(invalid(
                "token",
                message!("it is unknown, used or expired; get a new one with `weft token create`"),
            ));
        };
        if repeated.is_none() && known.is_some_and(|known| known.state == NodeState::Up) {
            return Err(Refusal::NameTaken(node.name));
        }
        let token = token.to_owned();
        let Reply::Node(id) = self.register_node(node)? else {
            unreachable!("a node that is added has an ID");
        };
        if let Some(token) = trust.tokens.get_mut(&token) {
            token.used_by = Some(id);
        }
        if repeated.is_none() && trust.nodes.insert(id, holder).is_some() {
            // The former data directory may have had the authorities' keys.
            trust.expose_authorities();
        }
        Ok(id)
    }

    fn add_credential(&self, trust: &mut TrustList, name: String, grant: Grant) -> Result<(), Refusal> {
        names::check(self.map.level, "name", &name)?;
        check_lifetime(grant.lifetime_seconds)?;
        let holder = new_holder(grant.holder.key.clone())?;
        if grant.replicable().is_some() {
            self.check_replicated(&grant.replicated, grant.selector.is_some())?;
            if grant.role != Role::VolumeOperator(BTreeSet::new()) {
                return Err(invalid(
                    "role",
                    "a credential for replication has no other rights",
                ));
            }
        } else if let Role::VolumeOperator(pools) = &grant.role {
            if pools.is_empty() {
                return Err(invalid("pools", "a volume operator needs at least one"));
            }
            if let Some(unknown) = pools.iter().find(|pool| !self.map.pools.contains_key(pool)) {
                return Err(Refusal::NoSuchPool(*unknown));
            }
        }
        match trust.credentials.get(&name) {
            Some(known) if known.holder.key == holder.key && known.role == grant.role => return Ok(()),
            Some(_) => return Err(Refusal::NameTaken(name)),
            None if trust.credentials.len() >= CREDENTIALS_MAX => {
                let reason =
                    format!("the cluster has {CREDENTIALS_MAX}, which is the limit; revoke one first");
                return Err(invalid("credential", &reason));
            }
            None => {}
        }
        trust.credentials.insert(name, Grant { holder, ..grant });
        Ok(())
    }

    fn check_replicated(&self, volumes: &BTreeSet<VolumeId>, has_selector: bool) -> Result<(), Refusal> {
        if volumes.len() > REPLICATED_MAX || volumes.is_empty() && !has_selector {
            return Err(invalid(
                "volumes",
                format!("1 to {REPLICATED_MAX} for one credential"),
            ));
        }
        volumes
            .iter()
            .try_for_each(|id| self.volume_for(*id, Operation::Replicate).map(drop))
    }

    fn rotate(&self, trust: &mut TrustList, authority: Authority, now: u64) -> Result<(), Refusal> {
        if trust.authority().map(|current| current.number + 1) != Some(authority.number) {
            return Err(invalid("authority", "it has been rotated meanwhile"));
        }
        if let Some(reason) = self.rotation_obstacle(now) {
            return Err(invalid("authority", &reason));
        }
        if trust.authorities.len() >= AUTHORITIES_MAX {
            trust.authorities.remove(0);
        }
        trust.expose_authorities();
        trust.authorities.push(authority);
        Ok(())
    }

    /// Returns why the authority cannot be rotated now: a rotation would drop the oldest authority, on which a credential, a
    /// program or a node that is down may still depend.
    #[must_use]
    pub fn rotation_obstacle(&self, unix_now: u64) -> Option<Message> {
        let trust = &self.security.trust;
        if trust.authorities.len() < AUTHORITIES_MAX {
            return None;
        }
        let oldest = trust.authorities[0].number;
        let uses_oldest = |grant: &Grant| {
            let certificate = grant.holder.certificate.as_ref();
            certificate.is_some_and(|own| own.authority == oldest && unix_now < own.expires_at)
        };
        if let Some((name, _)) = trust.credentials.iter().find(|(_, grant)| uses_oldest(grant)) {
            return Some(message!(
                "credential `{name}` depends on the oldest of {AUTHORITIES_MAX} authorities; run `weft credential \
                 renew` with it, or revoke it"
            ));
        }
        if self.map.has(OldFeature::ProgramsAuthority) && trust.programs_authority <= oldest {
            return Some(message!(
                "programs may hold the certificate of the oldest of {AUTHORITIES_MAX} authorities, and would be \
                 locked out; give them the output of `weft security authority`, then run `weft security set \
                 --programs-updated`"
            ));
        }
        let down = self
            .map
            .nodes
            .values()
            .find(|node| node.state == NodeState::Down)?;
        Some(message!(
            "node {} is down and may know only the oldest of {AUTHORITIES_MAX} authorities; start or remove it",
            down.name
        ))
    }

    fn advance_phase(&self, trust: &mut TrustList) {
        if !self.map.nodes.keys().all(|node| trust.confirmed.contains(node)) {
            return;
        }
        trust.confirmed.clear();
        trust.phase = match trust.phase {
            Phase::Open | Phase::Enrolling => Phase::Checking,
            Phase::Checking => Phase::Switching,
            Phase::Switching | Phase::Required => Phase::Required,
        };
    }
}

impl TrustList {
    fn certify(
        &mut self,
        subject: &Subject,
        key: &PublicKey,
        certificate: Certificate,
    ) -> Result<(), Refusal> {
        let is_current = self.authority().map(|current| current.number) == Some(certificate.authority);
        let holder = match subject {
            Subject::Node(node) => self.nodes.get_mut(node),
            Subject::Credential(name) => self.credentials.get_mut(name).map(|grant| &mut grant.holder),
        };
        let holder = holder.filter(|holder| is_current && holder.key == *key);
        let holder =
            holder.ok_or_else(|| invalid("certificate", "its key or authority has changed; try again"))?;
        holder.certificate = Some(certificate);
        if let Subject::Node(node) = subject {
            self.readdressed.remove(node);
        }
        Ok(())
    }

    fn set_addresses(&mut self, node: NodeId, addresses: BTreeSet<String>) -> Result<(), Refusal> {
        if !self.nodes.contains_key(&node) {
            return Err(Refusal::NoSuchNode(node));
        }
        if addresses.len() > ADDRESSES_MAX || !addresses.iter().all(|address| is_certifiable(address)) {
            return Err(invalid(
                "addresses",
                format!("at most {ADDRESSES_MAX} IP addresses or host names"),
            ));
        }
        if self.addresses.insert(node, addresses.clone()) != Some(addresses) {
            self.readdressed.insert(node);
        }
        Ok(())
    }

    fn revoke_credential(&mut self, name: &str) -> Result<(), Refusal> {
        self.credentials.remove(name);
        let mut roles = self.credentials.values().map(|grant| &grant.role);
        if roles.any(|role| *role == Role::Administrator) {
            return Ok(());
        }
        let reason = format!("`{name}` is the last administrator; create another one first");
        Err(invalid("credential", &reason))
    }

    fn add_token(&mut self, id: String, key: PublicKey, expires_at: u64) -> Result<(), Refusal> {
        if key.0.len() != TOKEN_KEY_BYTES {
            return Err(invalid("key", "an Ed25519 public key"));
        }
        match self.tokens.get(&id) {
            Some(known) if known.key == key => return Ok(()),
            Some(_) => return Err(Refusal::NameTaken(id)),
            None if self.tokens.len() >= TOKENS_MAX => {
                let reason = format!("the cluster has {TOKENS_MAX}, which is the limit; revoke one first");
                return Err(invalid("token", &reason));
            }
            None => {}
        }
        let token = Token {
            key,
            expires_at,
            used_by: None,
        };
        self.tokens.insert(id, token);
        Ok(())
    }

    fn expose_authorities(&mut self) {
        for authority in &mut self.authorities {
            authority.is_exposed = true;
        }
    }
}

/// Returns what the certificate of `node` should name: its name, its addresses, loopback, and as many of `others` as fit.
pub fn certified_addresses(node: &Node, others: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    let [control, nvme] = [&node.control_address, &node.nvme_address].map(|address| host_part(address));
    let own = [control, nvme, &node.name, "localhost", "127.0.0.1", "::1"].map(str::to_owned);
    own.into_iter()
        .chain(others)
        .filter(|address| is_certifiable(address))
        .take(ADDRESSES_MAX)
        .collect()
}

/// Whether a certificate can name `address`, as an IP address or as a host name.
fn is_certifiable(address: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    // Verifiers reject a whole certificate for a name that is malformed.
    let is_name = address.len() <= 253
        && address.split('.').all(is_label)
        && !address
            .rsplit('.')
            .take(1)
            .all(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    is_name || address.parse::<std::net::IpAddr>().is_ok()
}

fn new_holder(key: PublicKey) -> Result<Holder, Refusal> {
    if key.0.len() != P256_KEY_BYTES {
        return Err(invalid("key", "an uncompressed P-256 public key"));
    }
    Ok(Holder {
        key,
        certificate: None,
    })
}

/// Checks the lifetime of a certificate or token.
pub fn check_lifetime(seconds: u64) -> Result<(), Refusal> {
    match LIFETIME_SECONDS.contains(&seconds) {
        true => Ok(()),
        false => Err(invalid(
            "lifetime",
            format!("{seconds} s; expected 3 s to 3650 days"),
        )),
    }
}
