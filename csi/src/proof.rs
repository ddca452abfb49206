//! How a node proves who it is (`docs/design/kubernetes.md`).
//!
//! The node service has no credential, and all that the controller tells it is stored in Kubernetes' API. So each node has a
//! private key. Its ID is the public name of a host NQN with that key, and ends with what the node can prove: `:to-KEY` for a
//! secret that is sealed to `KEY`, or `:at-ADDRESS+ADDRESS` for a kernel without authentication. Before that end, `:on-ADDRESS`
//! states the address from which the node mounts shares.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Context as _;
use tonic::Status;
use weft_client::values::{Kind, NETWORKS_MAX, Network};
use weft_client::{Authentication, HostAttachment};
use weft_proto::nqn::Nqn;
use weft_security::sealing::{SealingKey, seal};
use weft_security::{BootstrapSecret, files};

use crate::request::{Result, invalid};

const SEALED_TO: &str = ":to-";
const BOUND_AT: &str = ":at-";
const MOUNTS_FROM: &str = ":on-";

/// The key, in a publish context, of the host's public name. Without it the node connects under its plain name.
const HOST: &str = "hostnqn";

/// The keys, in a publish context, of the sealed secrets.
const SEALED: [(Kind, &str); 2] = [
    (Kind::Host, "sealedSecret"),
    (Kind::Controller, "sealedControllerSecret"),
];

/// A node's names and its private key.
pub(crate) struct NodeIdentity {
    plain: Nqn,
    seed: Vec<u8>,
    id: Nqn,
}

/// The name and the secrets with which a node connects one volume.
pub(crate) struct Access {
    pub(crate) host: Nqn,
    pub(crate) secrets: BTreeMap<Kind, String>,
}

impl NodeIdentity {
    /// Reads the node's key from `key_file`, or makes one. A node that cannot prove a secret has its `addresses`.
    pub(crate) fn load(
        plain: Nqn,
        key_file: &Path,
        addresses: Option<Vec<Network>>,
        share_address: Option<Ipv4Addr>,
    ) -> anyhow::Result<Self> {
        if !key_file
            .try_exists()
            .with_context(|| format!("cannot read {}", key_file.display()))?
        {
            files::write_private(key_file, BootstrapSecret::generate().as_bytes())?;
        }
        let seed = files::read(key_file)?;
        anyhow::ensure!(
            !seed.is_empty(),
            "{} is empty; delete it, and then drain this node",
            key_file.display()
        );
        let suffixes = match addresses {
            None => vec![format!("{SEALED_TO}{}", SealingKey::derive(&seed).public())],
            Some(addresses) => {
                let texts = Vec::from_iter(addresses.iter().take(NETWORKS_MAX).map(Network::to_string));
                (1..=texts.len())
                    .rev()
                    .map(|count| format!("{BOUND_AT}{}", texts[..count].join("+")))
                    .collect()
            }
        };
        // An NQN has 223 bytes. Beside a very long name there is room only for the key.
        let on = share_address
            .map(|address| format!("{MOUNTS_FROM}{address}"))
            .unwrap_or_default();
        let with_address = suffixes.iter().map(|proof| format!("{on}{proof}"));
        let mut names = with_address
            .chain(suffixes.iter().cloned())
            .chain([on.clone(), String::new()])
            .map(|suffix| plain.with_key(&seed, &suffix));
        let id = names
            .find_map(std::result::Result::ok)
            .context("the node's name is too long")?
            .public();
        Ok(Self { plain, seed, id })
    }

    pub(crate) fn id(&self) -> &Nqn {
        &self.id
    }

    /// Returns how to connect the volume that was published with `context`.
    pub(crate) fn access(&self, context: &BTreeMap<String, String>) -> Result<Access> {
        let mut access = Access {
            host: self.plain.clone(),
            secrets: BTreeMap::new(),
        };
        let Some(public) = context.get(HOST) else {
            return Ok(access);
        };
        let public: Nqn = public
            .parse()
            .map_err(|_| invalid("the publish context has a malformed host NQN"))?;
        let other_key = || {
            Status::failed_precondition(format!(
                "the volume was published to {public}, whose key this node no longer has; move its pod to another node"
            ))
        };
        // The node's addresses or its kernel may have changed since.
        let own = public
            .keyed_suffix()
            .and_then(|suffix| self.plain.with_key(&self.seed, suffix).ok());
        access.host = own.filter(|own| own.public() == public).ok_or_else(other_key)?;
        for (kind, key) in SEALED {
            if let Some(sealed) = context.get(key) {
                access.secrets.insert(
                    kind,
                    SealingKey::derive(&self.seed)
                        .open(sealed)
                        .ok_or_else(other_key)?,
                );
            }
        }
        Ok(access)
    }
}

/// Splits the end of an ID into the address from which the node mounts shares, and what the node can prove.
fn split_suffix(id: &Nqn) -> (Option<Ipv4Addr>, &str) {
    let suffix = id.keyed_suffix().unwrap_or_default();
    let Some(rest) = suffix.strip_prefix(MOUNTS_FROM) else {
        return (None, suffix);
    };
    let (address, proof) = rest.split_at(rest.find(':').unwrap_or(rest.len()));
    (address.parse().ok(), proof)
}

/// Returns the address from which the node with the ID `id` mounts shares.
pub(crate) fn address_of(id: &Nqn) -> Option<Ipv4Addr> {
    split_suffix(id).0
}

/// Returns what the node with the ID `id` can prove.
pub(crate) fn authentication(id: &Nqn) -> Authentication {
    let (_, suffix) = split_suffix(id);
    if suffix.starts_with(SEALED_TO) {
        return Authentication::Secret;
    }
    let addresses = suffix
        .strip_prefix(BOUND_AT)
        .into_iter()
        .flat_map(|list| list.split('+'));
    let networks = BTreeSet::from_iter(addresses.filter_map(|address| address.parse().ok()));
    if networks.is_empty() {
        Authentication::Declined
    } else {
        Authentication::From(networks)
    }
}

/// Adds to a publish context how the node connects under the name with its key.
pub(crate) fn add_to_context(
    attached: &HostAttachment,
    context: &mut BTreeMap<String, String>,
) -> Result<()> {
    let host = &attached.host;
    let recipient = split_suffix(host).1.strip_prefix(SEALED_TO);
    context.insert(HOST.to_owned(), host.as_str().to_owned());
    for (kind, key) in SEALED
        .into_iter()
        .filter(|(kind, _)| attached.secrets.contains(kind))
    {
        let sealed = attached
            .revealed
            .get(&kind)
            .zip(recipient)
            .and_then(|(secret, to)| seal(secret.expose(), to));
        let sealed = sealed.ok_or_else(|| {
            Status::failed_precondition(format!(
                "the {kind} of {host} cannot be passed to its node; after a recovery run `weft host readmit`, and \
                 otherwise drain the node"
            ))
        })?;
        context.insert(key.to_owned(), sealed);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names;

    #[test]
    fn an_id_says_what_its_node_can_prove_and_stays_over_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let load = |name: &str, file: &str, addresses: Option<&[&str]>| {
            let addresses = addresses.map(|texts| texts.iter().map(|text| text.parse().unwrap()).collect());
            NodeIdentity::load(
                names::host(name),
                &directory.path().join(file),
                addresses,
                Some(Ipv4Addr::new(10, 0, 0, 9)),
            )
            .unwrap()
        };
        let node = load("n1", "key", None);
        assert_eq!(authentication(node.id()), Authentication::Secret);
        assert_eq!(address_of(node.id()), Some(Ipv4Addr::new(10, 0, 0, 9)));
        assert_eq!(load("n1", "key", None).id(), node.id());
        assert_eq!(names::host_of_id(node.id().as_str()), Some(node.id().clone()));

        let bound = load("n1", "key", Some(&["10.0.0.1", "fd00::1"]));
        let expected = ["10.0.0.1", "fd00::1"].map(|text| text.parse().unwrap());
        assert_eq!(authentication(bound.id()), Authentication::From(expected.into()));
        assert_eq!(
            authentication(load(&"n".repeat(128), "key", None).id()),
            Authentication::Declined
        );

        // A volume that was published before the kernel changed connects as it did then.
        let context = BTreeMap::from([(HOST.to_owned(), bound.id().to_string())]);
        assert_eq!(node.access(&context).unwrap().host.public(), *bound.id());
        assert!(load("n1", "other", None).access(&context).is_err());
        assert_eq!(node.access(&BTreeMap::new()).unwrap().host, names::host("n1"));
    }
}
