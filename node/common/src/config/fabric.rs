//! The transport and the networks between agents: `fabric.transport`, `fabric.listen` and `fabric.advertise`.

use std::net::SocketAddr;

use anyhow::ensure;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use weft_block::jobs::Policy;
use weft_incarnation::threads::THREADS_MAX;
use weft_state::endpoints::{FabricEndpoints, NETWORKS_MAX};

use super::{Config, FabricConfig, addresses};

/// How the agents of a secure cluster carry NVMe between them. Two nodes with different settings use TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// TLS 1.3 over TCP.
    #[default]
    Tls,
    /// QUIC, with one stream for each queue pair.
    Quic,
    /// Plain TCP after a mutual TLS handshake, for trusted networks.
    Tcp,
    /// Plain RDMA at `rdma_listen`, with a ticket from a mutual TLS handshake. It is used in an open cluster too.
    #[value(skip)]
    Rdma,
}

impl Transport {
    /// The transports that need no RDMA device.
    pub const ALL: [Self; 3] = [Self::Tcp, Self::Tls, Self::Quic];

    /// The name in the configuration.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Tls => "tls",
            Self::Quic => "quic",
            Self::Tcp => "tcp",
            Self::Rdma => "rdma",
        }
    }

    /// A file without the key can also be read by earlier releases.
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// When a data thread hands work to the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HandOver {
    /// While it is saturated.
    #[default]
    Saturated,
    /// Each volume uses one thread.
    Never,
    /// Even what is not worth it, for tests.
    Always,
}

impl HandOver {
    /// A file without the key can also be read by earlier releases.
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl From<HandOver> for Policy {
    fn from(hand_over: HandOver) -> Self {
        match hand_over {
            HandOver::Saturated => Self::Saturated,
            HandOver::Never => Self::Never,
            HandOver::Always => Self::Always,
        }
    }
}

impl FabricConfig {
    /// What this node tells the others.
    pub fn endpoints(&self) -> FabricEndpoints {
        let addresses = match self.advertise.is_empty() {
            true => &self.listen,
            false => &self.advertise,
        };
        FabricEndpoints {
            addresses: addresses.clone(),
            quic: self.transport == Transport::Quic,
            ..FabricEndpoints::default()
        }
    }
}

/// A file without `data_threads` can also be read by earlier releases.
pub(super) fn is_one(count: &usize) -> bool {
    *count == 1
}

/// Deserializes one `HOST:PORT`, or a list of them.
pub(super) fn address_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<SocketAddr>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected \"HOST:PORT\" or a list of them")]
    enum Written {
        One(String),
        List(Vec<String>),
    }
    let texts = match Written::deserialize(deserializer)? {
        Written::One(text) => vec![text],
        Written::List(texts) => texts,
    };
    let resolved = texts.iter().map(|text| Ok(addresses::resolve(text)?[0]));
    resolved
        .collect::<anyhow::Result<_>>()
        .map_err(|error| D::Error::custom(format!("{error:#}")))
}

pub(super) fn check(config: &Config) -> anyhow::Result<()> {
    let FabricConfig {
        listen,
        advertise,
        data_threads,
        transport,
        ..
    } = &config.fabric;
    ensure!(
        (1..=THREADS_MAX).contains(data_threads),
        "fabric.data_threads is {data_threads}, expected 1 to {THREADS_MAX}"
    );
    ensure!(
        *transport != Transport::Rdma || config.rdma_listen.is_some(),
        "fabric.transport = \"rdma\" needs rdma_listen; set that to an address of this server's RDMA interface"
    );
    ensure!(
        listen.len() <= NETWORKS_MAX,
        "fabric.listen has {} addresses, expected at most {NETWORKS_MAX}",
        listen.len()
    );
    ensure!(
        advertise.is_empty() || advertise.len() == listen.len(),
        "fabric.advertise has {} addresses and fabric.listen has {}; give one for each, in the same order",
        advertise.len(),
        listen.len()
    );
    let mut taken = config.listeners();
    for address in listen {
        ensure!(address.port() != 0, "fabric.listen has {address}; choose a port");
        for (key, other) in &taken {
            let is_wildcard = address.ip().is_unspecified() || other.ip().is_unspecified();
            ensure!(
                address.port() != other.port() || (address.ip() != other.ip() && !is_wildcard),
                "fabric.listen has {address} and {key} has {other}, which use the same port; change one"
            );
        }
        taken.push(("fabric.listen", *address));
    }
    let nvme = config.nvme_address().parse::<SocketAddr>();
    let is_local = nvme.is_ok_and(|nvme| nvme.ip().is_loopback());
    for address in config.fabric.endpoints().addresses {
        ensure!(
            !address.ip().is_unspecified() && address.port() != 0,
            "other nodes cannot connect to the fabric address {address}; set fabric.advertise to an address and \
             port of this server that they can reach"
        );
        ensure!(
            is_local || !address.ip().is_loopback(),
            "other nodes cannot connect to the fabric address {address}, which is a loopback address; use an address \
             of this server in the storage network"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(fabric: &str) -> Result<FabricConfig, String> {
        let text = format!("name = 'n'\ndata_dir = '/d'\n[fabric]\n{fabric}");
        let parsed = Config::parse(&text);
        parsed
            .map(|config| config.fabric)
            .map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn data_threads_have_a_limit_and_hand_over_when_saturated() {
        assert_eq!(Policy::from(parse("").unwrap().hand_over), Policy::Saturated);
        assert_eq!(parse("hand_over = 'Never'").unwrap().hand_over, HandOver::Never);
        assert_eq!(parse("").unwrap().data_threads, 1);
        assert_eq!(parse("data_threads = 16").unwrap().data_threads, 16);
        for (fabric, text) in [
            ("data_threads = 0", "is 0, expected 1 to 16"),
            ("data_threads = 17", "is 17, expected 1 to 16"),
            (
                "hand_over = 'yes'",
                "expected one of `saturated`, `never`, `always`",
            ),
        ] {
            weft_message::assert_says!(parse(fabric).unwrap_err(), text);
        }
    }

    #[test]
    fn endpoints_follow_the_configuration() {
        let default = parse("").unwrap();
        assert!(default.endpoints().is_default());
        assert!(!toml::to_string(&default).unwrap().contains("transport"));
        let one = parse("transport = 'quic'\nlisten = '10.0.1.1:4421'").unwrap();
        assert_eq!(one.endpoints().addresses, one.listen);
        assert!(one.endpoints().quic);
        let two =
            parse("listen = ['0.0.0.0:1', '0.0.0.0:2']\nadvertise = ['10.0.1.1:1', '10.0.2.1:2']").unwrap();
        assert_eq!(two.endpoints().addresses, two.advertise);
    }

    #[test]
    fn bad_settings_name_the_key_and_the_way_out() {
        for (fabric, expected) in [
            ("transport = 'udp'", "expected one of `tls`, `quic`, `tcp`"),
            ("listen = 4421", "or a list of them"),
            ("listen = ['10.0.0.1:1', '10.0.0.2:1', '10.0.0.3:1']", "at most 2"),
            ("listen = ['10.0.0.1:1', '10.0.0.1:1']", "use the same port"),
            ("listen = '0.0.0.0:4420'", "nvme_listen has 127.0.0.1:4420"),
            ("listen = '0.0.0.0:4421'", "set fabric.advertise"),
            ("advertise = '10.0.0.1:1'", "give one for each"),
        ] {
            let error = parse(fabric).unwrap_err();
            weft_message::assert_says!(error, expected);
        }
    }
}
