//! What both services do with a request: checking its fields, one call for each volume, and the codes of errors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use tonic::{Code, Response, Status};
use weft_client::values::{Kind, SecretSet};
use weft_client::{ErrorKind, parse_secret};
use weft_host::filesystem;
use weft_message::Reason;
use weft_proto::nqn::escape;
use weft_proto::units::MIB;

use crate::proto::{Capabilities, Capability, CapabilityType, CapacityRange, Mode, VolumeCapability};

pub(crate) type Result<T> = std::result::Result<T, Status>;
pub(crate) type Reply<T> = Result<Response<T>>;

/// The keys of a publish context.
pub(crate) const SUBNQN: &str = "subnqn";
pub(crate) const ADDRESSES: &str = "addresses";
/// In place of [`ADDRESSES`], so that a node of an earlier release refuses them instead of trying TCP.
pub(crate) const RDMA_ADDRESSES: &str = "rdmaAddresses";
/// The controller has found data or left the blank mark, so the node need not read the whole volume. This key never
/// allows a format: Kubernetes keeps a context for as long as the volume is attached.
pub(crate) const EXAMINED: &str = "examined";
/// The file system needs recovery, and no other node is attached until that is done.
pub(crate) const RECOVER: &str = "recover";

/// The keys of a Kubernetes secret with a host's secrets.
const SECRET_KEYS: [(&str, Kind); 2] = [
    ("dhchap-secret", Kind::Host),
    ("dhchap-ctrl-secret", Kind::Controller),
];

/// Converts an error of the cluster. `refused` is the method's code for a request that the cluster's state forbids.
pub(crate) fn status_with(refused: Code) -> impl Fn(weft_client::Error) -> Status {
    move |error| {
        let code = match error.kind() {
            _ if error.is_denial() => Code::PermissionDenied,
            ErrorKind::Invalid => Code::InvalidArgument,
            ErrorKind::NotFound => Code::NotFound,
            ErrorKind::Refused => refused,
            ErrorKind::Unreachable => Code::Unavailable,
            ErrorKind::Other => Code::Internal,
        };
        match error.reason() {
            // The names of other objects are not for the user who sees this volume's events.
            Reason::NotFound {
                noun: Some(noun),
                name: Some(name),
            } => Status::new(code, format!("{noun} `{name}` not found")),
            _ => Status::new(code, error.to_string()),
        }
    }
}

pub(crate) fn status(error: weft_client::Error) -> Status {
    status_with(Code::FailedPrecondition)(error)
}

/// Turns an object that is gone into success.
pub(crate) fn unless_gone<T>(result: weft_client::Result<T>) -> Result<()> {
    match result {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(status(error)),
        _ => Ok(()),
    }
}

pub(crate) fn invalid(message: impl AsRef<str>) -> Status {
    Status::invalid_argument(weft_message::shorten(&escape(message.as_ref())))
}

/// Converts an error of this machine.
pub(crate) fn failed(error: impl Into<anyhow::Error>) -> Status {
    Status::internal(escape(&format!("{:#}", error.into())))
}

pub(crate) fn required<'a>(field: &str, value: &'a str) -> Result<&'a str> {
    (!value.is_empty())
        .then_some(value)
        .ok_or_else(|| invalid(format!("{field} is missing")))
}

pub(crate) fn capabilities(types: &[i32]) -> Reply<Capabilities> {
    let capabilities = types.iter().map(|kind| Capability {
        rpc: Some(CapabilityType { r#type: *kind }),
    });
    Ok(Response::new(Capabilities {
        capabilities: capabilities.collect(),
    }))
}

/// A way to use a volume that the driver supports.
pub(crate) struct Usage {
    /// The type and the mount options of its file system; `None` for a raw device. The type is empty for any.
    pub(crate) filesystem: Option<(String, Vec<String>)>,
    pub(crate) is_multi_node: bool,
    pub(crate) is_read_only: bool,
    /// Only one pod may use it: `ReadWriteOncePod`.
    pub(crate) is_exclusive: bool,
}

impl Usage {
    pub(crate) fn of(capability: Option<&VolumeCapability>) -> Result<Self> {
        let capability = capability.ok_or_else(|| invalid("the volume capability is missing"))?;
        let mode = capability
            .access_mode
            .map_or(Mode::Unknown, |access| access.mode());
        let (is_multi_node, is_read_only) = match mode {
            Mode::Unknown => return Err(invalid("the access mode is missing or unknown")),
            Mode::SingleNodeWriter | Mode::SingleNodeSingleWriter | Mode::SingleNodeMultiWriter => {
                (false, false)
            }
            Mode::SingleNodeReaderOnly => (false, true),
            Mode::MultiNodeReaderOnly => (true, true),
            Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => (true, false),
        };
        let filesystem = match (&capability.block, &capability.mount) {
            (Some(_), None) => None,
            (None, Some(mount))
                if mount.fs_type.is_empty() || filesystem::TYPES.contains(&&*mount.fs_type) =>
            {
                Some((mount.fs_type.clone(), mount.mount_flags.clone()))
            }
            (None, Some(mount)) => {
                return Err(invalid(format!(
                    "file system `{}` is not supported; use {}",
                    mount.fs_type,
                    filesystem::TYPES.join(" or ")
                )));
            }
            _ => return Err(invalid("the access type is missing")),
        };
        Ok(Self {
            filesystem,
            is_multi_node,
            is_read_only,
            is_exclusive: mode == Mode::SingleNodeSingleWriter,
        })
    }

    /// Whether several nodes write the file system, which therefore has to be a share.
    pub(crate) fn needs_share(&self) -> bool {
        self.filesystem.is_some() && self.is_multi_node && !self.is_read_only
    }

    /// Whether several nodes read the file system, and expect its journal to have been replayed.
    pub(crate) fn shares_recovered_filesystem(&self) -> bool {
        self.filesystem.as_ref().is_some_and(|(_, options)| {
            let is_declined = ["norecovery", "noload"]
                .iter()
                .any(|option| filesystem::has_option(options, option));
            self.is_multi_node && !is_declined
        })
    }

    pub(crate) fn check_all(capabilities: &[VolumeCapability]) -> Result<()> {
        capabilities
            .iter()
            .try_for_each(|capability| Self::of(Some(capability)).map(drop))
    }
}

/// The sizes that a request accepts.
pub(crate) struct Sizes(pub(crate) std::ops::RangeInclusive<u64>);

impl Sizes {
    pub(crate) fn of(range: Option<CapacityRange>) -> Result<Self> {
        let range = range.unwrap_or_default();
        match (
            u64::try_from(range.required_bytes),
            u64::try_from(range.limit_bytes),
        ) {
            (Ok(least), Ok(0)) => Ok(Self(least..=i64::MAX as u64)),
            (Ok(least), Ok(most)) if least <= most => Ok(Self(least..=most)),
            _ => Err(invalid("the capacity range is negative or empty")),
        }
    }

    /// Returns the smallest size of a volume in the range that has at least `least` bytes.
    pub(crate) fn smallest(&self, least: u64) -> Result<u64> {
        let size = least.max(*self.0.start()).max(1).next_multiple_of(MIB);
        let message = || {
            format!(
                "the volume needs {size} bytes, a multiple of 1 MiB, and the limit is {}",
                self.0.end()
            )
        };
        self.0
            .contains(&size)
            .then_some(size)
            .ok_or_else(|| Status::out_of_range(message()))
    }
}

/// Returns the key after which a page starts.
pub(crate) fn page_start(token: &str) -> Option<String> {
    token.strip_prefix("after:").map(str::to_owned)
}

/// Returns the page of `all` that a request selects, and the token of the next.
pub(crate) fn page<T>(
    mut all: Vec<T>,
    key: impl Fn(&T) -> String,
    max_entries: i32,
    token: &str,
) -> Result<(Vec<T>, String)> {
    let limit = usize::try_from(max_entries).map_err(|_| invalid("max_entries is negative"))?;
    if !token.is_empty() {
        let after =
            page_start(token).ok_or_else(|| Status::aborted("the starting token is not of this driver"))?;
        all.retain(|item| *key(item) > *after);
    }
    all.sort_by_cached_key(&key);
    if limit == 0 || all.len() <= limit {
        return Ok((all, String::new()));
    }
    all.truncate(limit);
    let next = format!("after:{}", key(&all[limit - 1]));
    Ok((all, next))
}

/// Returns the host's secrets among those of a request. Errors do not quote them.
pub(crate) fn host_secrets(given: &BTreeMap<String, String>) -> Result<SecretSet> {
    let found = SECRET_KEYS
        .into_iter()
        .filter_map(|(key, kind)| Some((kind, given.get(key)?)));
    found
        .map(|(kind, text)| Ok((kind, parse_secret(kind, text).map_err(status)?)))
        .collect()
}

/// The volumes and snapshots that calls are working on.
#[derive(Clone, Default)]
pub(crate) struct Busy(Arc<Mutex<BTreeSet<String>>>);

/// Keeps other calls from one of them until it is dropped.
pub(crate) struct Claim(Busy, String);

impl Busy {
    pub(crate) fn claim(&self, id: &str) -> Result<Claim> {
        match self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(id.to_owned())
        {
            true => Ok(Claim(self.clone(), id.to_owned())),
            false => Err(Status::aborted(format!(
                "another operation on {} is in progress",
                escape(id)
            ))),
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.0
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_rounded_up_within_its_limit() {
        let size = |required_bytes, limit_bytes, least| {
            let sizes = Sizes::of(Some(CapacityRange {
                required_bytes,
                limit_bytes,
            }));
            sizes
                .and_then(|sizes| sizes.smallest(least))
                .map_err(|status| status.code())
        };
        assert_eq!(size(1_000_000_000, 0, 0), Ok(954 << 20));
        assert_eq!(size(1, 0, 8 << 20), Ok(8 << 20));
        assert_eq!(size(1_000_000_000, 1_000_000_000, 0), Err(Code::OutOfRange));
        assert_eq!(size(i64::MAX, 0, 0), Err(Code::OutOfRange));
        assert_eq!(size(2, 1, 0), Err(Code::InvalidArgument));
        assert_eq!(size(-1, 0, 0), Err(Code::InvalidArgument));
    }
}
