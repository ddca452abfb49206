//! Argument checks. The operations apply them; a front end may call them earlier to report an error at its source.
//!
//! Every function here returns [`ErrorKind::Invalid`](crate::ErrorKind::Invalid), with the value and what is allowed.

use std::num::IntErrorKind;
use std::path::Path;

use weft_proto::band::{DATA_SHARDS_MAX, Geometry, PARITY_SHARDS_MAX};

use crate::{Error, Result, VolumeOptions, parse};

/// Maximum length of a node, rack, pool or volume name, in bytes. Every NQN built from such a name fits its limit.
pub const NAME_BYTES_MAX: usize = weft_state::names::NAME_BYTES_MAX;

/// Checks a name that becomes part of NQNs and metric labels. `what` describes it in the error, as in "volume name".
pub fn name(what: &str, name: &str) -> Result<()> {
    parse::name(what, name, NAME_BYTES_MAX).map_err(Error::invalid)
}

/// Checks a cluster's name. Its limit is lower, because a cluster is named before its level is raised.
pub fn cluster_name(name: &str) -> Result<()> {
    parse::name("cluster name", name, weft_state::names::SHORT_NAME_BYTES_MAX).map_err(Error::invalid)
}

/// Checks that an agent's control address has the form `HOST:PORT`.
pub fn address(address: &str) -> Result<()> {
    match address.rsplit_once(':').map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(_)) if is_host_and_port(address) => Ok(()),
        Some(Ok(_)) => Err(Error::invalid(format!(
            "`{address}` is not an address: use NAME:PORT, IP:PORT or [IPV6]:PORT, such as 10.0.0.1:7420"
        ))),
        Some(Err(error)) if *error.kind() == IntErrorKind::PosOverflow => Err(Error::invalid(format!(
            "the port of `{address}` is out of range: use 0 to 65535"
        ))),
        _ => Err(Error::invalid(format!(
            "`{address}` has no port: use HOST:PORT, such as {address}:7420"
        ))),
    }
}

/// Whether the part before the port is a host name, an IPv4 address or an IPv6 address in brackets.
fn is_host_and_port(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or("", |(host, _)| host);
    let is_bracketed = host.starts_with('[') && host.ends_with(']');
    is_bracketed || !host.is_empty() && host.chars().all(weft_state::names::is_name_character)
}

/// Checks a logical block size.
pub fn block_size(bytes: u32) -> Result<()> {
    options(|options| options.block_bytes = Some(bytes))
}

/// Checks the settings of a volume that `set` chooses.
pub(crate) fn options(set: impl FnOnce(&mut VolumeOptions)) -> Result<()> {
    let mut options = VolumeOptions::default();
    set(&mut options);
    options.check().map_err(Error::invalid)
}

/// Checks the number of Raft voters.
pub fn voters(count: u32) -> Result<()> {
    match count {
        1 | 3 | 5 => Ok(()),
        _ => Err(Error::invalid(format!(
            "a voter count of {count} is invalid: use 1, 3 or 5"
        ))),
    }
}

/// Checks an erasure code. The fields of [`Geometry`] are public, so a value can be out of range.
pub fn geometry(geometry: Geometry) -> Result<()> {
    match Geometry::new(geometry.k, geometry.m) {
        Some(_) => Ok(()),
        None => Err(Error::invalid(format!(
            "erasure code {geometry} is invalid: use 1 to {DATA_SHARDS_MAX} data and 1 to {PARITY_SHARDS_MAX} parity \
             shards"
        ))),
    }
}

/// Checks a volume's erasure code. `K+0` is valid only with `no_redundancy`, by which the user accepts its risk.
pub fn volume_geometry(geometry: Geometry, no_redundancy: bool) -> Result<()> {
    options(|options| {
        options.geometry = Some(geometry);
        options.no_redundancy = no_redundancy;
    })
}

/// Returns a path as text. gRPC and JSON carry only UTF-8.
pub fn path(path: &Path) -> Result<&str> {
    path.to_str()
        .ok_or_else(|| Error::invalid(format!("path {} is not valid UTF-8", path.display())))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;

    use weft_message::assert_says;
    use weft_proto::units::MIB;

    use super::*;

    #[test]
    fn names_of_other_systems_are_accepted() {
        for good in [
            "a",
            "vm_1",
            "0",
            "pvc-0b9c1f0e-6f0c-4a51-9d55-2f4c1f0e6f0c",
            "Node1.example.org",
            &"x".repeat(NAME_BYTES_MAX),
        ] {
            assert_eq!(name("name", good), Ok(()));
        }
        for bad in [
            "",
            "-a",
            "..",
            "a b",
            "a/b",
            "a:b",
            "é",
            &"x".repeat(NAME_BYTES_MAX + 1),
        ] {
            let error = name("volume name", bad).unwrap_err();
            assert_says!(error.message(), format!("^volume name `{bad}`"));
        }
        assert!(cluster_name(&"x".repeat(64)).is_ok() && cluster_name(&"x".repeat(65)).is_err());
    }

    #[test]
    fn an_address_needs_a_port() {
        for good in ["127.0.0.1:7420", "[::1]:1", "server:7420"] {
            assert_eq!(address(good), Ok(()));
        }
        for bad in [":7420", "::1", "http://server:7420", "a b:1"] {
            assert_says!(address(bad).unwrap_err().message(), "[IPV6]:PORT");
        }
        assert_says!(address("server").unwrap_err().message(), "server:7420");
        assert_says!(address("server:65536").unwrap_err().message(), "range");
    }

    #[test]
    fn numbers_out_of_range_are_rejected() {
        let volume_size = |bytes| options(|options| options.size_bytes = Some(bytes));
        assert!(volume_size(MIB).is_ok() && volume_size(0).is_err() && volume_size(MIB + 4096).is_err());
        assert!(block_size(512).is_ok() && block_size(4096).is_ok() && block_size(1024).is_err());
        assert!(voters(5).is_ok() && voters(0).is_err() && voters(2).is_err());
        assert!(geometry(Geometry { k: 16, m: 4 }).is_ok());
        assert!(geometry(Geometry { k: 255, m: 2 }).is_err() && geometry(Geometry { k: 4, m: 0 }).is_err());
    }

    #[test]
    fn a_path_must_be_utf8() {
        assert_eq!(path(Path::new("/run/a")), Ok("/run/a"));
        assert!(path(Path::new(OsStr::from_bytes(b"/run/\xff"))).is_err());
    }
}
