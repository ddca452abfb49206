//! Host names in addresses, and the addresses that an agent advertises.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

use anyhow::{Context as _, ensure};
use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer};

use super::Config;

/// Returns the addresses of `HOST:PORT`, at least one: loopback last, and otherwise IPv4 first. Blocks on the resolver.
pub(crate) fn resolve(text: &str) -> anyhow::Result<Vec<SocketAddr>> {
    weft_client::validate::address(text)?;
    let unresolved = || format!("cannot resolve `{}`", text.escape_debug());
    let mut found: Vec<SocketAddr> = text.to_socket_addrs().with_context(unresolved)?.collect();
    // A total order, so that a name with several addresses gives the same one each time.
    found.sort_by_key(|address| (address.ip().is_loopback(), *address));
    found.dedup();
    ensure!(!found.is_empty(), unresolved());
    Ok(found)
}

/// As `resolve`, on a blocking thread.
pub async fn lookup(text: &str) -> anyhow::Result<Vec<SocketAddr>> {
    if let Ok(address) = text.parse() {
        return Ok(vec![address]);
    }
    let text = text.to_owned();
    tokio::task::spawn_blocking(move || resolve(&text)).await?
}

/// Deserializes the address of a listener.
pub(super) fn listen_address<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    let found = resolve(&String::deserialize(deserializer)?);
    Ok(found.map_err(|error| D::Error::custom(format!("{error:#}")))?[0])
}

/// Deserializes the address of a listener that may be off.
pub(super) fn optional_listen_address<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    listen_address(deserializer).map(Some)
}

/// Checks the advertised addresses, and gives them their final form. `written` is the file's content.
pub(super) fn complete(
    config: &mut Config,
    written: &toml::Table,
    warnings: &mut Vec<String>,
) -> anyhow::Result<()> {
    let control = Advertised::new("control", config.control_listen, written)?;
    let nvme = Advertised::new("nvme", config.nvme_listen, written)?;
    ensure!(
        control.address.ip().is_loopback() == nvme.address.ip().is_loopback(),
        "{}, {}: both addresses are advertised to other nodes and hosts, which cannot reach a loopback address; make \
         both loopback or neither",
        control.setting,
        nvme.setting
    );
    for Advertised {
        setting,
        text,
        address,
    } in [&control, &nvme]
    {
        // Debian and Ubuntu map the machine's own name to 127.0.1.1.
        if is_name(text) && address.ip().is_loopback() && !text.starts_with("localhost:") {
            warnings.push(format!(
                "{setting} resolves to {}, which other servers cannot reach; correct /etc/hosts, or use an IP address",
                address.ip()
            ));
        }
    }
    config.control_advertise = Some(control.text).filter(|text| *text != config.control_listen.to_string());
    config.nvme_advertise = (nvme.address != config.nvme_listen).then(|| nvme.address.to_string());
    Ok(())
}

/// The address under which one listener is known to others.
struct Advertised {
    /// The key and the value that it comes from, for messages.
    setting: String,
    /// `HOST:PORT`.
    text: String,
    /// What `text` resolves to.
    address: SocketAddr,
}

impl Advertised {
    fn new(service: &str, listen: SocketAddr, written: &toml::Table) -> anyhow::Result<Self> {
        let value = |suffix| {
            written
                .get(&format!("{service}_{suffix}"))
                .and_then(toml::Value::as_str)
        };
        let Some(given) = value("advertise") else {
            let name = value("listen").filter(|text| is_name(text));
            let text = name.map_or_else(|| listen.to_string(), str::to_owned);
            let setting = format!("{service}_listen = {text:?}");
            ensure!(
                !listen.ip().is_unspecified(),
                "{setting}: other nodes and hosts cannot connect to a wildcard; set {service}_advertise to an address \
                 or host name of this server that they can reach"
            );
            return Ok(Self {
                setting,
                text,
                address: listen,
            });
        };
        let setting = format!("{service}_advertise = {given:?}");
        let text = with_port(given, listen.port());
        let address = resolve(&text).with_context(|| setting.clone())?[0];
        ensure!(
            !address.ip().is_unspecified() && address.port() != 0,
            "{setting}: other nodes and hosts cannot connect to a wildcard or to port 0; use an address of this server"
        );
        ensure!(
            address.ip().is_loopback() || !listen.ip().is_loopback(),
            "{setting}: {service}_listen is {listen}, which only this machine can reach; set it to \"0.0.0.0:{}\" or \
             to an address of this server",
            listen.port()
        );
        Ok(Self {
            setting,
            text,
            address,
        })
    }
}

fn is_name(address: &str) -> bool {
    address.parse::<SocketAddr>().is_err()
}

/// Appends `port` to a host name or IP address that has none.
fn with_port(text: &str, port: u16) -> String {
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        Err(_) if text.contains(':') => text.to_owned(),
        Err(_) => format!("{text}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(lines: &[&str]) -> Result<Config, String> {
        let text = format!("name = 'n1'\ndata_dir = '/x'\n{}", lines.join("\n"));
        Config::parse(&text).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn a_control_name_is_advertised_as_written_and_an_nvme_name_resolved() {
        let config = parse(&["control_listen = 'localhost:1'", "nvme_listen = 'localhost:2'"]).unwrap();
        assert_eq!(config.control_listen.to_string(), "127.0.0.1:1");
        assert_eq!(
            [config.control_address(), config.nvme_address()],
            ["localhost:1", "127.0.0.1:2"]
        );
    }

    #[test]
    fn a_wildcard_is_advertised_under_another_address() {
        for (given, advertised) in [
            ("192.0.2.1", "192.0.2.1:2"),
            ("192.0.2.1:9", "192.0.2.1:9"),
            ("2001:db8::1", "[2001:db8::1]:2"),
            ("[2001:db8::1]", "[2001:db8::1]:2"),
            ("[2001:db8::1]:9", "[2001:db8::1]:9"),
        ] {
            let control = "control_listen = '0.0.0.0:1'\ncontrol_advertise = '192.0.2.1'";
            let config = parse(&[
                control,
                "nvme_listen = '[::]:2'",
                &format!("nvme_advertise = '{given}'"),
            ])
            .unwrap();
            assert_eq!(
                [config.control_address(), config.nvme_address()],
                ["192.0.2.1:1", advertised]
            );
        }
    }

    #[test]
    fn addresses_that_others_cannot_use_are_refused() {
        for (line, hint) in [
            ("control_listen = '0.0.0.0:1'", "set control_advertise"),
            ("nvme_listen = '[::]:1'", "set nvme_advertise"),
            ("nvme_advertise = '0.0.0.0'", "wildcard"),
            ("nvme_advertise = '192.0.2.1'", "nvme_listen is 127.0.0.1:4420"),
            ("metrics_listen = 'localhost'", "HOST:PORT"),
            (
                "nvme_listen = '0.0.0.0:1'\nnvme_advertise = '192.0.2.1'",
                "both loopback or neither",
            ),
        ] {
            let error = parse(&[line]).unwrap_err();
            weft_message::assert_says!(error, hint);
        }
    }
}
