//! The agent's configuration: one TOML file, parsed and then validated.
//!
//! Unknown keys are refused with the nearest known name. Every key is documented on its field, and
//! `docs/operating/configuration.md` shows a complete file.

pub mod addresses;
mod api;
mod drive;
mod encryption;
pub mod fabric;
mod guests;
mod limits;
mod paths;
mod peer;
pub mod preflight;
mod text;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use serde::de::IntoDeserializer as _;
use serde::{Deserialize, Deserializer, Serialize};
use weft_block::polling::SPAN_DEFAULT;
use weft_incarnation::bounds::Bounds;
use weft_volume::settings::Settings;

pub use api::{ApiConfig, RepositoryConfig};
pub use drive::DriveConfig;
pub use encryption::EncryptionConfig;
pub use guests::{Account, GuestsConfig};
pub use limits::LimitsConfig;
pub use peer::PeerConfig;

/// The contents of an agent's configuration file.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The node's name, unique in the cluster: up to 128 letters, digits, `-`, `_` and `.`.
    pub name: String,
    /// The rack, a failure domain above the node.
    #[serde(default = "default_rack")]
    pub rack: String,
    /// Directory for the agent's identity, Raft log and reservation tables. One agent per directory.
    pub data_dir: PathBuf,
    /// The gRPC address for cluster traffic, administration and watches. In an open cluster, every client that can
    /// connect is an administrator.
    #[serde(default = "default_control", deserialize_with = "addresses::listen_address")]
    pub control_listen: SocketAddr,
    /// Whether the control port is also served at 127.0.0.1, so that commands on this server need no `--cluster`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub control_on_loopback: bool,
    /// The control address that is advertised to other nodes and clients: `HOST` or `HOST:PORT`. After parsing, the value
    /// has a port, and is also set if `control_listen` was a host name.
    #[serde(default)]
    pub control_advertise: Option<String>,
    /// The NVMe/TCP address for drives and volumes.
    #[serde(default = "default_nvme", deserialize_with = "addresses::listen_address")]
    pub nvme_listen: SocketAddr,
    /// The NVMe/TCP address that is advertised to other nodes and hosts: `HOST` or `HOST:PORT`. After parsing, the value
    /// is `IP:PORT`, because the discovery log cannot hold a host name.
    #[serde(default)]
    pub nvme_advertise: Option<String>,
    /// The address of an RDMA device at which hosts get NVMe over RDMA, with discovery. RDMA is off unless this is set.
    #[serde(
        default,
        deserialize_with = "addresses::optional_listen_address",
        skip_serializing_if = "Option::is_none"
    )]
    pub rdma_listen: Option<SocketAddr>,
    /// The address of the NVMe/TCP discovery subsystem.
    #[serde(default = "default_discovery", deserialize_with = "addresses::listen_address")]
    pub discovery_listen: SocketAddr,
    /// The address for Prometheus metrics over HTTP, at `/metrics`.
    #[serde(default = "default_metrics", deserialize_with = "addresses::listen_address")]
    pub metrics_listen: SocketAddr,
    /// What the metrics port requires of its clients.
    #[serde(default, deserialize_with = "in_any_case", skip_serializing_if = "is_default")]
    pub metrics_security: MetricsSecurity,
    /// The address of the REST API, the web console and Redfish. They are off unless this is set.
    #[serde(
        default,
        deserialize_with = "addresses::optional_listen_address",
        skip_serializing_if = "Option::is_none"
    )]
    pub api_listen: Option<SocketAddr>,
    /// The directories under which a secure cluster accepts files as drives, in addition to the files in `drives`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub drive_directories: Vec<PathBuf>,
    /// The drives of this server.
    #[serde(default, rename = "drive")]
    pub drives: Vec<DriveConfig>,
    /// Settings of this node's volume engines.
    #[serde(default)]
    pub engine: EngineConfig,
    /// Settings of this node's NVMe/TCP associations and data threads.
    #[serde(default)]
    pub fabric: FabricConfig,
    /// How the agent joins a cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub join: JoinConfig,
    /// Limits on the resources that NVMe/TCP peers may use.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: LimitsConfig,
    /// Settings of the guests' vfio-user sockets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub guests: GuestsConfig,
    /// Where the cluster keys for encrypted volumes come from.
    #[serde(default, skip_serializing_if = "is_default")]
    pub encryption: EncryptionConfig,
    /// The certificate and the backup repositories of `api_listen`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub api: ApiConfig,
    /// The other sites of replications.
    #[serde(default, rename = "peer", skip_serializing_if = "is_default")]
    pub peers: Vec<PeerConfig>,
}

/// How an agent that is in no cluster joins one. A cluster member ignores these settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct JoinConfig {
    /// A file with the secret that callers of `weft init`, `join`, `doctor` and `recover` must prove. Root and the agent's
    /// user on this server need none, and without this file the agent obeys only them.
    pub bootstrap_secret_file: Option<PathBuf>,
    /// A file with a join token, with which the agent joins by itself.
    pub token_file: Option<PathBuf>,
    /// Control addresses of the cluster that the token is for.
    pub cluster: Vec<String>,
}

/// Omits default values from a written file, so that releases that do not know a key still accept the file.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// What the metrics port requires of its clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MetricsSecurity {
    /// As `Credential` beyond loopback, if the cluster's metrics are private. Otherwise as `None`.
    #[default]
    Auto,
    /// HTTP or HTTPS, without authentication.
    None,
    /// HTTPS with the node's certificate, without authentication of clients.
    Tls,
    /// HTTPS, only for administrators and read-only credentials.
    Credential,
}

/// Limits of the volume engines.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EngineConfig {
    /// Limit for the page-map cache of one volume, in MiB. With 0, one volume may take all of `node_cache_mib`.
    #[serde(skip_serializing_if = "is_zero")]
    pub cache_mib: u32,
    /// Limit for the page-map caches of all volumes of this node, in MiB. Above the limit, the largest caches shrink.
    pub node_cache_mib: u32,
    /// Log size at which a volume writes a checkpoint, in MiB.
    pub log_budget_mib: u32,
    /// Limit for the total log size of this node's volumes, in MiB. Above the limit, the volume with the longest log
    /// writes a checkpoint.
    pub node_log_budget_mib: u32,
    /// The time after which a column whose I/O has not completed is skipped, in milliseconds.
    pub stall_ms: u64,
    /// Whether scattered ranges that hosts scan repeatedly are rewritten in order.
    #[serde(skip_serializing_if = "Clone::clone")]
    pub defragment: bool,
    /// Size of the cache for blocks that this node's clones read from their bases, in MiB. 0 disables the cache.
    #[serde(skip_serializing_if = "is_default_base_cache")]
    pub base_cache_mib: u32,
    /// An empty flash drive, or a file, that caches what this node's volumes read from rotating drives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_cache: Option<PathBuf>,
    /// Memory in which a de-duplication pass sorts its fingerprints, in MiB. What does not fit is sorted on the pool's
    /// drives.
    #[serde(skip_serializing_if = "is_default_dedup_memory")]
    pub dedup_memory_mib: u32,
}

impl Default for EngineConfig {
    fn default() -> Self {
        Self {
            cache_mib: 0,
            node_cache_mib: 1024,
            log_budget_mib: 64,
            node_log_budget_mib: 2048,
            stall_ms: 300,
            defragment: true,
            base_cache_mib: BASE_CACHE_MIB,
            read_cache: None,
            dedup_memory_mib: DEDUP_MEMORY_MIB,
        }
    }
}

/// Guessed: about what a Linux guest reads while it boots.
const BASE_CACHE_MIB: u32 = 256;
/// Limited because a data thread frees all cached blocks of a base at once, which must take far less time than a lease
/// lasts.
const BASE_CACHE_MIB_MAX: u32 = 4096;

/// The default is not written, because releases that do not know the key reject it.
fn is_default_base_cache(mib: &u32) -> bool {
    *mib == BASE_CACHE_MIB
}

/// Calculated: enough to sort the fingerprints of 2 TiB with one merge.
const DEDUP_MEMORY_MIB: u32 = 256;
/// With less memory, a merge would have too few inputs.
const DEDUP_MEMORY_MIB_MIN: u32 = 4;

fn is_default_dedup_memory(mib: &u32) -> bool {
    *mib == DEDUP_MEMORY_MIB
}

impl EngineConfig {
    /// The memory for the lists of one pass of de-duplication.
    #[must_use]
    pub fn dedup_memory_bytes(&self) -> usize {
        bytes(self.dedup_memory_mib)
    }

    /// The settings for each engine of this node.
    #[must_use]
    pub fn settings(&self) -> Settings {
        let stall = Duration::from_millis(self.stall_ms);
        let mut settings = Settings {
            stall,
            read_stall: stall,
            log_budget_bytes: u64::from(self.log_budget_mib) << 20,
            bands_ahead_max: 8,
            starts_with_one_band: true,
            rewrites_scanned: self.defragment,
            ..Settings::default()
        };
        settings.map.cache_bytes = bytes(match self.cache_mib {
            0 => self.node_cache_mib,
            limit => limit,
        });
        settings
    }

    /// The size of this node's cache for the bases of clones.
    #[must_use]
    pub fn base_cache_bytes(&self) -> usize {
        bytes(self.base_cache_mib)
    }

    /// The limits for all engines of this node together.
    #[must_use]
    pub fn bounds(&self) -> Bounds {
        Bounds {
            log_bytes: u64::from(self.node_log_budget_mib) << 20,
            cache_bytes: bytes(self.node_cache_mib),
            // Enough volumes open concurrently to fill the time that each opening waits for Raft.
            openings: 16,
        }
    }
}

fn is_zero(value: &u32) -> bool {
    *value == 0
}

fn bytes(mib: u32) -> usize {
    usize::try_from(mib).unwrap_or(usize::MAX >> 20) << 20
}

/// Settings of this node's NVMe/TCP associations and data threads.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FabricConfig {
    /// Keep-alive timeout of an association with a drive, in milliseconds. Either side closes the association when it
    /// expires.
    pub keep_alive_ms: u64,
    /// How long the data thread polls for more work before it sleeps, in microseconds. 0 disables polling.
    pub polling_us: u64,
    /// The number of threads that serve volumes and drives.
    #[serde(skip_serializing_if = "fabric::is_one")]
    pub data_threads: usize,
    /// When a data thread hands work to the other data threads.
    #[serde(
        deserialize_with = "in_any_case",
        skip_serializing_if = "fabric::HandOver::is_default"
    )]
    pub hand_over: fabric::HandOver,
    /// The Linux number of the CPU to pin the first data thread to. The other data threads get the following CPUs. By
    /// default no thread is pinned.
    pub data_cpu: Option<usize>,
    /// The transport for NVMe between the nodes of a secure cluster.
    #[serde(
        deserialize_with = "in_any_case",
        skip_serializing_if = "fabric::Transport::is_default"
    )]
    pub transport: fabric::Transport,
    /// Whether this node's connections without TLS or QUIC have header and data digests.
    #[serde(skip_serializing_if = "Clone::clone")]
    pub digests: bool,
    /// One or two addresses to which other nodes connect, the preferred address first. The default is `nvme_listen`.
    #[serde(
        deserialize_with = "fabric::address_list",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub listen: Vec<SocketAddr>,
    /// The addresses that are advertised to other nodes, one in place of each address of `listen`.
    #[serde(
        deserialize_with = "fabric::address_list",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub advertise: Vec<SocketAddr>,
}

impl Default for FabricConfig {
    fn default() -> Self {
        Self {
            keep_alive_ms: 1000,
            polling_us: SPAN_DEFAULT.as_micros() as u64,
            data_threads: 1,
            hand_over: fabric::HandOver::default(),
            data_cpu: None,
            transport: fabric::Transport::default(),
            digests: true,
            listen: Vec::new(),
            advertise: Vec::new(),
        }
    }
}

fn default_rack() -> String {
    "rack1".to_owned()
}

/// Deserializes an enum whose variant names are in lower case, and accepts any letter case.
fn in_any_case<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::deserialize(
        String::deserialize(deserializer)?
            .to_ascii_lowercase()
            .into_deserializer(),
    )
}

const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::V4(std::net::SocketAddrV4::new(std::net::Ipv4Addr::LOCALHOST, port))
}

fn default_control() -> SocketAddr {
    loopback(DEFAULT_CONTROL_PORT)
}

fn default_nvme() -> SocketAddr {
    loopback(4420)
}

fn default_discovery() -> SocketAddr {
    loopback(8009)
}

fn default_metrics() -> SocketAddr {
    loopback(9420)
}

/// The default port of `control_listen` and of `--cluster`.
pub const DEFAULT_CONTROL_PORT: u16 = 7420;

/// The port of `api_listen` that `weft setup` and the demo use.
pub const DEFAULT_API_PORT: u16 = 8420;

/// Maximum length of a node, pool or volume name in bytes. Every NQN built from such a name fits its limit.
pub const NAME_BYTES_MAX: usize = weft_client::validate::NAME_BYTES_MAX;

/// The known keys of each table. The error for an unknown key suggests the nearest known key.
const KEYS: &[(&str, &[&str])] = &[
    (
        "",
        &[
            "name",
            "rack",
            "data_dir",
            "control_listen",
            "control_on_loopback",
            "control_advertise",
            "nvme_listen",
            "nvme_advertise",
            "rdma_listen",
            "discovery_listen",
            "metrics_listen",
            "metrics_security",
            "api_listen",
            "drive_directories",
            "drive",
            "engine",
            "fabric",
            "join",
            "limits",
            "guests",
            "encryption",
            "api",
            "peer",
        ],
    ),
    ("drive", DriveConfig::KEYS),
    ("join", &["bootstrap_secret_file", "token_file", "cluster"]),
    (
        "engine",
        &[
            "cache_mib",
            "node_cache_mib",
            "log_budget_mib",
            "node_log_budget_mib",
            "stall_ms",
            "defragment",
            "base_cache_mib",
            "dedup_memory_mib",
            "read_cache",
        ],
    ),
    (
        "fabric",
        &[
            "keep_alive_ms",
            "polling_us",
            "data_threads",
            "hand_over",
            "data_cpu",
            "transport",
            "digests",
            "listen",
            "advertise",
        ],
    ),
    ("limits", LimitsConfig::KEYS),
    ("guests", GuestsConfig::KEYS),
    ("encryption", EncryptionConfig::KEYS),
    ("api", ApiConfig::KEYS),
    ("repository", RepositoryConfig::KEYS),
    ("peer", PeerConfig::KEYS),
];

impl Config {
    /// Reads and checks a configuration file, resolves its host names, and makes its paths absolute. Logs any warnings.
    ///
    /// # Errors
    /// The file cannot be read or is invalid. The error names the file, the key and the remedy.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let (config, warnings) = Self::load_with_warnings(path)?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        Ok(config)
    }

    fn load_with_warnings(path: &Path) -> anyhow::Result<(Self, Vec<String>)> {
        let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let load = || {
            // UTF-16 without a byte order mark can be valid UTF-8.
            let text = std::str::from_utf8(&bytes)
                .ok()
                .filter(|text| !text.contains('\0'));
            let mut warnings = Vec::new();
            let text = text.context("the file is not UTF-8 text; save it as UTF-8")?;
            let mut config = Self::parse_with_warnings(text, &mut warnings)?;
            paths::Bases::of(path)?.resolve(&mut config, &mut warnings)?;
            // Check again: two different spellings may have resolved to the same path.
            config.check()?;
            anyhow::Ok((config, warnings))
        };
        load().with_context(|| format!("configuration {}", path.display()))
    }

    /// Parses and checks the text of a configuration, and resolves its host names. Paths stay as they are written.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        Self::parse_with_warnings(text, &mut Vec::new())
    }

    fn parse_with_warnings(text: &str, warnings: &mut Vec<String>) -> anyhow::Result<Self> {
        let table: toml::Table = text.parse().map_err(|error| text::explain(text, &error))?;
        let lookalikes = text::lookalikes(&table);
        let config = Self::from_table(text, &table, warnings).map_err(|error| match lookalikes.first() {
            Some(lookalike) => anyhow!("{error:#}; also, {lookalike}"),
            None => error,
        })?;
        warnings.extend(lookalikes);
        Ok(config)
    }

    /// `table` is the parsed `text`. Only the text has the line numbers for errors.
    fn from_table(text: &str, table: &toml::Table, warnings: &mut Vec<String>) -> anyhow::Result<Self> {
        refuse_unknown_keys("", table)?;
        let mut config: Self = toml::from_str(text).map_err(|error| text::explain(text, &error))?;
        addresses::complete(&mut config, table, warnings)?;
        config.check()?;
        Ok(config)
    }

    /// The control address that other nodes and clients use, `HOST:PORT`.
    #[must_use]
    pub fn control_address(&self) -> String {
        self.control_advertise
            .clone()
            .unwrap_or_else(|| self.control_listen.to_string())
    }

    /// The NVMe/TCP address that other nodes and hosts use, `IP:PORT`.
    #[must_use]
    pub fn nvme_address(&self) -> String {
        self.nvme_advertise
            .clone()
            .unwrap_or_else(|| self.nvme_listen.to_string())
    }

    /// Checks that this machine can serve RDMA at `rdma_listen`, if that key is set.
    ///
    /// # Errors
    /// The RDMA library or device is missing, or the limit on locked memory is too low.
    pub fn check_rdma(&self) -> anyhow::Result<()> {
        let Some(address) = self.rdma_listen else {
            return Ok(());
        };
        weft_rdma::Verbs::check(Some(address.ip())).with_context(|| format!("rdma_listen = \"{address}\""))
    }

    /// Returns the address that `control_on_loopback` adds, unless `control_listen` covers it.
    #[must_use]
    pub fn control_loopback(&self) -> Option<SocketAddr> {
        let added = loopback(self.control_listen.port());
        let is_covered = self.control_listen == added || self.control_listen.ip().is_unspecified();
        (self.control_on_loopback && !is_covered).then_some(added)
    }

    /// Returns the TCP listeners that have a top-level key, each with the name of that key.
    pub(crate) fn listeners(&self) -> Vec<(&'static str, SocketAddr)> {
        let always = [
            ("control_listen", self.control_listen),
            ("nvme_listen", self.nvme_listen),
            ("discovery_listen", self.discovery_listen),
            ("metrics_listen", self.metrics_listen),
        ];
        always
            .into_iter()
            .chain(
                self.control_loopback()
                    .map(|address| ("control_on_loopback", address)),
            )
            .chain(self.api_listen.map(|address| ("api_listen", address)))
            .collect()
    }

    fn check(&self) -> anyhow::Result<()> {
        check_name("name", &self.name)?;
        check_name("rack", &self.rack)?;
        ensure!(
            self.join.token_file.is_some() != self.join.cluster.is_empty(),
            "join.token_file and join.cluster belong together; set both or neither"
        );
        for address in &self.join.cluster {
            weft_client::validate::address(address).context("join.cluster")?;
        }
        if let Some(address) = self.rdma_listen {
            ensure!(
                !address.ip().is_unspecified() && address.port() != 0,
                "rdma_listen = \"{address}\": hosts are told this address; give the IP address of the RDMA \
                 interface and a port, such as 4420"
            );
        }
        self.limits.check()?;
        self.guests.mode()?;
        for (index, drive) in self.drives.iter().enumerate() {
            if self.drives[..index]
                .iter()
                .any(|earlier| earlier.path == drive.path)
            {
                bail!(
                    "drive {} is listed twice; remove one [[drive]] entry",
                    drive.path.display()
                );
            }
        }
        if let Some(drive) = self
            .drives
            .iter()
            .find(|drive| self.engine.read_cache.as_ref() == Some(&drive.path))
        {
            bail!(
                "{} is both a drive and engine.read_cache; give the cache a drive or a partition of its own",
                drive.path.display()
            );
        }
        ensure!(
            self.engine.node_cache_mib >= 1,
            "engine.node_cache_mib is 0, expected at least 1"
        );
        ensure!(
            self.engine.node_cache_mib >= self.engine.cache_mib,
            "engine.node_cache_mib is {}, expected at least engine.cache_mib, which is {}",
            self.engine.node_cache_mib,
            self.engine.cache_mib
        );
        ensure!(
            self.engine.log_budget_mib >= 1,
            "engine.log_budget_mib is 0, expected at least 1"
        );
        ensure!(
            self.engine.node_log_budget_mib >= 1,
            "engine.node_log_budget_mib is 0, expected at least 1"
        );
        ensure!(
            (20..=10_000).contains(&self.engine.stall_ms),
            "engine.stall_ms is {}, expected 20 to 10000",
            self.engine.stall_ms
        );
        ensure!(
            self.engine.base_cache_mib <= BASE_CACHE_MIB_MAX,
            "engine.base_cache_mib is {}, expected 0 to {BASE_CACHE_MIB_MAX}",
            self.engine.base_cache_mib
        );
        ensure!(
            self.engine.dedup_memory_mib >= DEDUP_MEMORY_MIB_MIN,
            "engine.dedup_memory_mib is {}, expected at least {DEDUP_MEMORY_MIB_MIN}",
            self.engine.dedup_memory_mib
        );
        ensure!(
            (200..=60_000).contains(&self.fabric.keep_alive_ms),
            "fabric.keep_alive_ms is {}, expected 200 to 60000",
            self.fabric.keep_alive_ms
        );
        ensure!(
            self.fabric.polling_us <= 1_000_000,
            "fabric.polling_us is {}, expected 0 (no polling) to 1000000",
            self.fabric.polling_us
        );
        self.encryption.check(&self.data_dir)?;
        self.api.check()?;
        peer::check(&self.peers)?;
        fabric::check(self)
    }
}

/// Checks a name that becomes part of NQNs and metric labels.
///
/// # Errors
/// The name is invalid. The error contains `what`, the name and what is allowed.
pub fn check_name(what: &str, name: &str) -> anyhow::Result<()> {
    Ok(weft_client::validate::name(what, name)?)
}

fn refuse_unknown_keys(table_name: &str, table: &toml::Table) -> anyhow::Result<()> {
    let Some((_, known)) = KEYS.iter().find(|(name, _)| *name == table_name) else {
        return Ok(());
    };
    for (key, value) in table {
        if !known.contains(&key.as_str()) {
            let shown = if table_name.is_empty() {
                key.clone()
            } else {
                format!("{table_name}.{key}")
            };
            let nearest = known
                .iter()
                .map(|name| (strsim::damerau_levenshtein(name, key), *name))
                .min()
                .filter(|(distance, name)| *distance <= name.len() / 2)
                .map_or_else(
                    || format!("known keys: {}", known.join(", ")),
                    |(_, name)| format!("did you mean `{name}`?"),
                );
            bail!("unknown key `{}`; {nearest}", shown.escape_default());
        }
        let tables: Vec<&toml::Table> = match value {
            toml::Value::Table(inner) => vec![inner],
            toml::Value::Array(items) => items.iter().filter_map(toml::Value::as_table).collect(),
            _ => Vec::new(),
        };
        for inner in tables {
            refuse_unknown_keys(key, inner)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use weft_message::assert_says;

    use super::*;

    const SMALLEST: &str = "name = \"n1\"\ndata_dir = \"/var/lib/weft\"\n";

    #[test]
    fn the_smallest_configuration_listens_on_loopback_only() {
        let config = Config::parse(SMALLEST).unwrap();
        for address in [
            config.control_listen,
            config.nvme_listen,
            config.discovery_listen,
            config.metrics_listen,
        ] {
            assert!(address.ip().is_loopback());
        }
    }

    #[test]
    fn an_unknown_key_is_refused_with_the_nearest_name() {
        let error = Config::parse(&format!("{SMALLEST}nvme_listne = \"127.0.0.1:1\"\n")).unwrap_err();
        assert_says!(error, "^unknown key `nvme_listne`; did you mean `nvme_listen`?$");
        let error = Config::parse(&format!("{SMALLEST}[[drive]]\npaht = \"/x\"\n")).unwrap_err();
        assert_says!(error, "^unknown key `drive.paht`; did you mean `path`?$");
        let error = Config::parse(&format!("{SMALLEST}zzz = 1\n")).unwrap_err();
        assert_says!(error, "^unknown key `zzz`; known keys: name, rack");
    }

    #[test]
    fn the_documented_file_has_every_key_and_no_other() {
        let page = include_str!("../../../docs/operating/configuration.md");
        let (_, example) = page.split_once("```toml\n").unwrap();
        let (example, _) = example.split_once("```").unwrap();
        let mut config = Config::parse(example).unwrap();
        // Default values are not serialized, so give these keys other values.
        config.fabric.data_threads = 2;
        config.fabric.hand_over = fabric::HandOver::Never;
        config.engine.base_cache_mib = 0;
        config.engine.cache_mib = 64;
        config.engine.dedup_memory_mib = 4;
        config.engine.defragment = false;
        config.fabric.digests = false;
        config.drives[0].allow_unreserved = true;
        config.api.repositories[0].no_encrypt = true;
        config.api.repositories[0].append_only = true;
        config.guests.adapter_socket = "/run/other.sock".into();
        config.control_advertise = Some("server1:7420".to_owned());
        let documented: toml::Table = example.parse().unwrap();
        let fields = toml::Table::try_from(&config).unwrap();
        for (table, known) in KEYS {
            let known: BTreeSet<&str> = known.iter().copied().collect();
            for whole in [&documented, &fields] {
                let within = match whole.get(*table).or(whole["api"].get(*table)) {
                    None => whole,
                    Some(toml::Value::Array(list)) => list[0].as_table().unwrap(),
                    Some(value) => value.as_table().unwrap(),
                };
                let keys: BTreeSet<&str> = within.keys().map(String::as_str).collect();
                assert_eq!(keys, known, "[{table}]");
            }
        }
    }

    #[test]
    fn the_base_cache_has_a_limit_and_its_default_is_not_written() {
        let written = toml::to_string(&Config::parse(SMALLEST).unwrap()).unwrap();
        assert!(!written.contains("base_cache_mib"), "{written}");
        let error = Config::parse(&format!("{SMALLEST}[engine]\nbase_cache_mib = 4097\n")).unwrap_err();
        assert_says!(error, "^engine.base_cache_mib is 4097, expected 0 to 4096$");
    }

    #[test]
    fn a_class_may_have_any_letter_case() {
        let config =
            Config::parse(&format!("{SMALLEST}[[drive]]\npath = \"/d\"\nclass = \"QLC\"\n")).unwrap();
        assert_eq!(config.drives[0].class, weft_proto::band::DriveClass::Qlc);
    }

    #[test]
    fn bad_values_name_the_key_the_value_and_what_is_allowed() {
        let error = Config::parse("name = \"N 1\"\ndata_dir = \"/x\"\n")
            .unwrap_err()
            .to_string();
        assert_says!(error, "`N 1`", "letters, digits");
        let error = Config::parse(&format!("{SMALLEST}control_listen = \"10.0.0.1:7420\"\n"))
            .unwrap_err()
            .to_string();
        assert_says!(error, "nvme_listen = \"127.0.0.1:4420\"");
        let error = Config::parse(&format!("{SMALLEST}[[drive]]\npath = \"/d\"\nclass = \"ssd\"\n"))
            .unwrap_err()
            .to_string();
        assert_says!(error, "`ssd`", "`scm`, `tlc`, `qlc`");
    }
}
