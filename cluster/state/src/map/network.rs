//! The addresses to which a host is bound.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// An IP address, or a network such as `10.0.0.0/24`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network(IpNet);

impl Network {
    /// Names networks in a message.
    pub fn list<'a>(networks: impl IntoIterator<Item = &'a Self>) -> String {
        Vec::from_iter(networks.into_iter().map(Network::to_string)).join(", ")
    }

    /// Whether a connection from `address` comes from this network.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }

    /// Returns the lowest address of the network.
    #[must_use]
    pub fn first_address(self) -> IpAddr {
        self.0.network()
    }

    /// Returns the number of leading bits that the network's addresses share.
    #[must_use]
    pub fn prefix_len(self) -> u8 {
        self.0.prefix_len()
    }

    /// Whether all addresses of `other` are in this network.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.0.contains(&other.0)
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Self {
        Self(address.to_canonical().into())
    }
}

impl From<IpNet> for Network {
    fn from(interface: IpNet) -> Self {
        Self(interface.trunc())
    }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let shown = weft_proto::nqn::escape(text);
        let text = text.trim();
        let parsed = text
            .parse::<IpAddr>()
            .map(Self::from)
            .or_else(|_| text.parse().map(Self));
        let Self(network) = parsed.map_err(|_| {
            format!("`{shown}` is neither an IP address nor a network; use the form 10.0.0.5 or 10.0.0.0/24")
        })?;
        if network.prefix_len() == 0 || network.addr().is_unspecified() {
            return Err(format!(
                "`{shown}` stands for any address, which proves nothing; give the host's addresses"
            ));
        }
        // `ip address` prints a host's address in this form, and its whole network would be let in.
        if network != network.trunc() {
            return Err(format!(
                "`{shown}` is ambiguous; use {} for the host alone, or {} for its network",
                network.addr(),
                network.trunc()
            ));
        }
        Ok(Self(network))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.prefix_len() == self.0.max_prefix_len() {
            return self.0.addr().fmt(f);
        }
        self.0.fmt(f)
    }
}

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_networks_are_read_and_vague_ones_refused() {
        let has = |network: &str, address: &str| {
            network
                .parse::<Network>()
                .unwrap()
                .contains(address.parse().unwrap())
        };
        assert!(
            has(" 10.0.0.5 ", "10.0.0.5")
                && has("10.0.0.5", "::ffff:10.0.0.5")
                && has("fd00::/64", "fd00::9")
        );
        assert!(
            !has("10.0.0.5", "10.0.0.6") && !has("10.0.0.0/24", "10.0.1.1") && !has("10.0.0.0/8", "fd00::1")
        );
        for text in ["10.0.0.5", "10.0.0.0/24", "fd00::1"] {
            assert_eq!(text.parse::<Network>().unwrap().to_string(), text);
        }
        for (text, named) in [
            ("0.0.0.0/0", "any address"),
            ("::", "any address"),
            ("10.0.0.5/24", "10.0.0.0/24"),
            ("host1", "10.0.0.5"),
            ("10.0.0.5:4420", "10.0.0.5"),
        ] {
            weft_message::assert_says!(text.parse::<Network>().unwrap_err(), named);
        }
    }
}
