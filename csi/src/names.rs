//! The names in the cluster of what Kubernetes asks for. They are the driver's only record, and must never change.

use sha2::{Digest as _, Sha256};
use weft_client::validate;
use weft_client::values::CSI_PREFIX;
use weft_proto::nqn::Nqn;

/// An ID of the CSI has at most 128 bytes, and that of a snapshot is two names and `@`.
const NAME_BYTES_MAX: usize = 63;

/// What the name of a volume ends with that is deleted, and kept for its snapshots.
const KEPT_SUFFIX: &str = ".csi-deleted";

/// What the name of a snapshot begins with that only exists for a clone of its volume.
pub(crate) const BASE_PREFIX: &str = "csi-base-";

/// What the name of a snapshot begins with that belongs to a group.
pub(crate) const GROUP_PREFIX: &str = "csi-group-";

fn hash(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..16])
}

/// Returns the name of the volume or snapshot that is requested under `name`, which may be any text.
pub(crate) fn of_request(name: &str) -> String {
    let is_own = name.starts_with("csi-") || name.ends_with(KEPT_SUFFIX);
    match name.len() <= NAME_BYTES_MAX && !is_own && validate::name("name", name).is_ok() {
        true => name.to_owned(),
        false => format!("csi-{}", hash(name)),
    }
}

pub(crate) fn kept(volume: &str) -> String {
    format!("{volume}{KEPT_SUFFIX}")
}

/// Returns the ID that a volume had, if it is only kept for its snapshots.
pub(crate) fn before_deletion(volume: &str) -> Option<&str> {
    volume.strip_suffix(KEPT_SUFFIX)
}

/// Returns the name of the snapshot that the volume `clone` is made from, if its source is a volume.
pub(crate) fn base(clone: &str) -> String {
    format!("{BASE_PREFIX}{}", hash(clone))
}

/// Returns the name of the snapshots of the group that is requested under `name`.
pub(crate) fn group(name: &str) -> String {
    format!("{GROUP_PREFIX}{}", hash(name))
}

/// Returns the plain host NQN of a node. It is also the ID of a node service of release 0.3.
pub(crate) fn host(node: &str) -> Nqn {
    let name = if validate::name("name", node).is_ok() {
        node.to_owned()
    } else {
        hash(node)
    };
    format!("{CSI_PREFIX}{name}").parse().expect("a short name")
}

/// Returns the host NQN that is the ID of a node.
pub(crate) fn host_of_id(id: &str) -> Option<Nqn> {
    let id: Nqn = id
        .parse()
        .ok()
        .filter(|id: &Nqn| id.public() == *id && id.to_string() == id.as_str())?;
    let plain = id.plain();
    (host(plain.as_str().strip_prefix(CSI_PREFIX)?) == plain).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_as_they_were() {
        assert_eq!(of_request("pvc-1"), "pvc-1");
        // The start of the SHA-256 of "a b", from sha256sum.
        assert_eq!(of_request("a b"), "csi-c8687a08aa5d6ed2044328fa6a697ab8");
        assert_eq!(base("a b"), "csi-base-c8687a08aa5d6ed2044328fa6a697ab8");
        assert_eq!(group("a b"), "csi-group-c8687a08aa5d6ed2044328fa6a697ab8");
        assert_eq!(kept("pvc-1"), "pvc-1.csi-deleted");
        assert_eq!(host("n1").as_str(), "nqn.2026-11.io.weft:csi:n1");
        for own in [kept("a"), base("a"), of_request("a b"), "a".repeat(64)] {
            assert_ne!(of_request(&own), own);
        }
        assert_eq!(host_of_id(host("a b").as_str()), Some(host("a b")));
        assert_eq!(
            host_of_id("nqn.2026-11.io.weft:csi:a,b").or(host_of_id("n1")),
            None
        );
    }
}
