//! Drives: local to a node, or namespaces of external NVMe/TCP targets.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Serialize;
use weft_metadata::Status;
use weft_proto::band::DriveClass;
use weft_proto::fabrics::TransportType;
use weft_proto::grpc::admin::add_drive_request::Source;
use weft_proto::grpc::admin::{AddDriveRequest, ExternalNamespace};
use weft_proto::id::{DriveId, IncarnationId};
use weft_proto::media::IndirectionUnit;
use weft_proto::nqn::Nqn;
use weft_state::map::{Drive, DriveCondition, DriveHome, DriveState, Registration};
use weft_state::secrets::{Holder, SecretSet};
use weft_state::{ClusterMap, Command};

use crate::{Client, DriveInfo, Error, Removed, Result, agent, validate, view};

/// A drive to add.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriveSpec {
    /// Where the drive is.
    pub source: DriveSource,
    /// The transport over which an external target is reached.
    pub transport: TransportType,
    /// The drive's media class.
    pub class: DriveClass,
    /// Whether a rotating drive gets the class `hdd` instead of `tlc`.
    pub detects_class: bool,
    /// The drive's indirection unit; `None` for the unit that the drive reports.
    pub indirection_unit: Option<IndirectionUnit>,
    /// Whether to overwrite a drive that holds data or the label of another cluster.
    pub force: bool,
    /// Whether to accept a LUN that cannot be reserved.
    pub allow_unreserved: bool,
    /// The DH-HMAC-CHAP secrets of an external target. Not needed if another drive of the same subsystem has them.
    pub secrets: SecretSet,
}

impl DriveSpec {
    /// Returns the defaults for an empty drive at `source`. The class is `tlc`, or `hdd` if the drive rotates.
    #[must_use]
    pub fn new(source: DriveSource) -> Self {
        Self {
            source,
            transport: TransportType::Tcp,
            class: DriveClass::Tlc,
            detects_class: true,
            indirection_unit: None,
            force: false,
            allow_unreserved: false,
            secrets: SecretSet::new(),
        }
    }
}

/// The location of a drive to add.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DriveSource {
    /// A file or block device on an agent's server.
    Local {
        /// Control address of the agent.
        agent: String,
        /// Absolute path on the agent's server.
        path: PathBuf,
    },
    /// A namespace of an external NVMe-oF target.
    External {
        /// Control address of the agent that tests the drive; `None` for the client's first address.
        agent: Option<String>,
        /// The target's address.
        address: SocketAddr,
        /// The subsystem NQN.
        subnqn: Nqn,
        /// The namespace ID.
        nsid: u32,
        /// Name of the failure domain that the target's drives share; `None` for the target's IP address.
        domain: Option<String>,
    },
    /// As `External`, with the target given by host name.
    ExternalByName {
        /// Control address of the agent that tests the drive; `None` for the client's first address.
        agent: Option<String>,
        /// The target's `HOST:PORT`, which each agent resolves.
        address: String,
        /// The subsystem NQN.
        subnqn: Nqn,
        /// The namespace ID.
        nsid: u32,
        /// Name of the failure domain that the target's drives share; `None` for the target's host name.
        domain: Option<String>,
    },
}

impl DriveSource {
    /// Returns the variant for an external target at `address`, which is `IP:PORT` or `NAME:PORT`.
    #[must_use]
    pub fn external(
        agent: Option<String>,
        address: String,
        subnqn: Nqn,
        nsid: u32,
        domain: Option<String>,
    ) -> Self {
        match address.parse() {
            Ok(address) => Self::External {
                agent,
                address,
                subnqn,
                nsid,
                domain,
            },
            Err(_) => Self::ExternalByName {
                agent,
                address,
                subnqn,
                nsid,
                domain,
            },
        }
    }
}

/// A drive that was added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AddedDrive {
    /// The drive's capacity.
    pub bytes: u64,
    /// The drive's ID.
    pub drive: DriveId,
    /// The name that the agent gave the drive.
    pub name: String,
}

/// The state of a drive, taking the state of its node into account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriveStatus {
    /// The state in the cluster map.
    Recorded(DriveState),
    /// The map has the drive online, but its node is down or the agents cannot use the drive.
    Unreachable,
}

impl DriveStatus {
    pub(crate) fn of(map: &ClusterMap, drive: &Drive) -> Self {
        match drive.state {
            DriveState::Online if !map.in_service(drive) => Self::Unreachable,
            state => Self::Recorded(state),
        }
    }
}

impl fmt::Display for DriveStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Recorded(state) => state.fmt(f),
            Self::Unreachable => f.write_str("unreachable"),
        }
    }
}

/// A fact about a drive that is independent of its [`DriveStatus`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DriveFlag {
    /// The drive is far slower than its peers.
    Slow,
    /// The cluster no longer waits for the drive, and rebuilds its data on other drives.
    Out,
    /// The drive's data is being moved to other drives.
    Draining,
    /// The drain has finished: the drive holds no data.
    Drained,
    /// The drive's node is in maintenance.
    Maintenance,
}

impl DriveFlag {
    pub(crate) fn of(map: &ClusterMap, status: &Status, drive: &Drive) -> Vec<Self> {
        let node = match drive.home {
            DriveHome::Node(node) => map.nodes.get(&node),
            DriveHome::External { .. } => None,
        };
        let is_empty = data_bytes(status, drive) == 0;
        let flags = [
            (Self::Slow, drive.condition == DriveCondition::Slow),
            (Self::Out, drive.out.is_some()),
            (Self::Draining, drive.draining.is_some() && !is_empty),
            (Self::Drained, drive.draining.is_some() && is_empty),
            (
                Self::Maintenance,
                node.is_some_and(|node| node.maintenance_until.is_some()),
            ),
        ];
        flags
            .into_iter()
            .filter_map(|(flag, applies)| applies.then_some(flag))
            .collect()
    }
}

impl fmt::Display for DriveFlag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Slow => "slow",
            Self::Out => "out",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::Maintenance => "maintenance",
        })
    }
}

/// A drive in a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DriveSummary {
    /// The drive's name.
    #[serde(skip)]
    pub name: String,
    /// The drive's ID.
    #[serde(skip)]
    pub id: DriveId,
    /// The drive's state.
    #[serde(skip)]
    pub state: DriveStatus,
    /// The conditions that apply to the drive in addition to its state.
    #[serde(skip)]
    pub flags: Vec<DriveFlag>,
    /// The number of medium errors and checksum mismatches found on the drive.
    #[serde(skip)]
    pub errors: u64,
    /// The drive's media class.
    #[serde(skip)]
    pub class: DriveClass,
    /// The drive's capacity for chunks.
    #[serde(skip)]
    pub bytes: u64,
    /// Space allocated to chunks, including those in quarantine.
    #[serde(skip)]
    pub allocated_bytes: u64,
    /// The name of the drive's node, or the name and address of its external target.
    #[serde(skip)]
    pub domain: String,
    /// The drive's reservation registrations, as the metadata service has recorded them.
    #[serde(skip)]
    pub registrations: BTreeMap<IncarnationId, Registration>,
    /// The drive in its documented JSON shape.
    pub info: DriveInfo,
}

/// The details of one drive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DriveDetails {
    /// The drive's entry in the cluster map.
    #[serde(skip)]
    pub drive: Drive,
    /// The drive's state, as in [`DriveSummary::state`].
    #[serde(skip)]
    pub status: DriveStatus,
    /// As [`DriveSummary::flags`].
    #[serde(skip)]
    pub flags: Vec<DriveFlag>,
    /// As [`DriveSummary::domain`].
    #[serde(skip)]
    pub domain: String,
    /// As [`DriveSummary::info`].
    pub info: DriveInfo,
}

impl Client {
    /// Lists all drives that have not been removed.
    pub async fn drives(&self) -> Result<Vec<DriveSummary>> {
        let map = self.map_without_volumes().await?;
        let status = self.metadata_status().await?;
        Ok(view::drives(&map)
            .map(|drive| DriveSummary::new(&map, &status, drive))
            .collect())
    }

    /// Returns one drive.
    pub async fn drive(&self, name: &str) -> Result<DriveDetails> {
        let map = self.map_without_volumes().await?;
        let drive = drive_named(&map, name)?;
        Ok(DriveDetails::new(&map, &self.metadata_status().await?, drive))
    }

    /// Labels a drive and adds it to the cluster.
    ///
    /// # Errors
    /// `Invalid` for a malformed address or path. `Refused` if the agent finds the drive unusable or not empty.
    pub async fn add_drive(&self, spec: &DriveSpec) -> Result<AddedDrive> {
        let rdma = spec.transport == TransportType::Rdma;
        let (agent, source) = match &spec.source {
            DriveSource::Local { .. } if rdma => {
                return Err(Error::invalid("only an external drive has a transport"));
            }
            DriveSource::Local { agent, path } => (
                Some(agent.as_str()),
                Source::Path(validate::path(path)?.to_owned()),
            ),
            DriveSource::External {
                agent,
                address,
                subnqn,
                nsid,
                domain,
            } => {
                let target = ExternalNamespace {
                    rdma,
                    address: address.to_string(),
                    subnqn: subnqn.to_string(),
                    nsid: *nsid,
                    // A name cannot contain the colons of an IPv6 address.
                    target_name: domain
                        .clone()
                        .unwrap_or_else(|| address.ip().to_string().replace(':', "-")),
                };
                (agent.as_deref(), Source::External(target))
            }
            DriveSource::ExternalByName {
                agent,
                address,
                subnqn,
                nsid,
                domain,
            } => {
                validate::address(address)?;
                let host = address.rsplit_once(':').map_or("", |(host, _)| host);
                let target = ExternalNamespace {
                    rdma,
                    address: address.clone(),
                    subnqn: subnqn.to_string(),
                    nsid: *nsid,
                    target_name: domain.clone().unwrap_or_else(|| host.to_ascii_lowercase()),
                };
                (agent.as_deref(), Source::External(target))
            }
        };
        let agent = self.agent_or_first(agent)?;
        let target = match &spec.source {
            _ if spec.secrets.is_empty() => None,
            DriveSource::Local { .. } => {
                return Err(Error::invalid("only an external drive can have secrets"));
            }
            DriveSource::External { address, subnqn, .. } => {
                Some(Holder::target(&address.to_string(), subnqn))
            }
            DriveSource::ExternalByName { address, subnqn, .. } => Some(Holder::target(address, subnqn)),
        };
        let request = AddDriveRequest {
            class: spec.class.to_string(),
            detect_class: spec.detects_class && spec.class == DriveClass::Tlc,
            indirection_unit_bytes: spec.indirection_unit.map_or(0, IndirectionUnit::bytes),
            force: spec.force,
            allow_unreserved: spec.allow_unreserved,
            source: Some(source),
        };
        let add = async { agent::reply(agent, self.admin(agent).await?.add_drive(request).await) };
        let reply = match target {
            Some(target) => self.add_with_secrets(&target, &spec.secrets, add).await?,
            None => add.await?,
        };
        Ok(AddedDrive {
            bytes: reply.bytes,
            drive: DriveId(reply.drive_id),
            name: reply.name,
        })
    }

    /// Removes a drive from the cluster.
    ///
    /// # Errors
    /// `Refused` if the drive holds data.
    pub async fn remove_drive(&self, name: &str) -> Result<Removed> {
        let drive = drive_named(&self.map_without_volumes().await?, name)?.id;
        let state = DriveState::Removed;
        self.propose(Command::SetDriveState { drive, state }).await?;
        Ok(Removed {
            name: name.to_owned(),
        })
    }
}

impl DriveSummary {
    pub(crate) fn new(map: &ClusterMap, status: &Status, drive: &Drive) -> Self {
        let usage = status.drives.get(&drive.id);
        Self {
            name: drive.name.clone(),
            id: drive.id,
            state: DriveStatus::of(map, drive),
            flags: DriveFlag::of(map, status, drive),
            errors: drive.errors,
            class: drive.media().class,
            bytes: drive.capacity_mib() << 20,
            allocated_bytes: usage.map_or(0, |usage| usage.allocated_mib << 20),
            domain: domain(map, drive),
            registrations: drive.registrations.clone(),
            info: DriveInfo::new(map, status, drive),
        }
    }
}

impl DriveDetails {
    pub(crate) fn new(map: &ClusterMap, status: &Status, drive: &Drive) -> Self {
        Self {
            drive: drive.clone(),
            status: DriveStatus::of(map, drive),
            flags: DriveFlag::of(map, status, drive),
            domain: domain(map, drive),
            info: DriveInfo::new(map, status, drive),
        }
    }
}

pub(crate) fn registered_nodes(map: &ClusterMap, drive: &Drive) -> Vec<String> {
    let registered = map.nodes.values().filter(|node| {
        node.incarnation.and_then(|id| drive.registrations.get(&id)) == Some(&Registration::Registered)
    });
    registered.map(|node| node.name.clone()).collect()
}

pub(crate) fn drive_named<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a Drive> {
    map.drive_named(name)
        .ok_or_else(|| Error::not_found("drive", name, view::drives(map).map(|drive| &drive.name)))
}

/// Returns the size of a drive's chunks that belong to bands. Chunks in quarantine hold no data.
pub(crate) fn data_bytes(status: &Status, drive: &Drive) -> u64 {
    let usage = status.drives.get(&drive.id);
    usage.map_or(0, |usage| (usage.allocated_mib - usage.quarantined_mib) << 20)
}

fn domain(map: &ClusterMap, drive: &Drive) -> String {
    match &drive.home {
        DriveHome::Node(node) => view::node_name(map, *node),
        // This text is a released JSON value, so it says "third party" for an external target.
        DriveHome::External {
            address, target_name, ..
        } => format!("{target_name} (third party at {address})"),
    }
}
