//! The clients' TCP connections, and how a new server ends those of the former server.

use std::collections::BTreeSet;
use std::net::{SocketAddr, SocketAddrV4};

use rustix::net::{self, AddressFamily, SendFlags, SocketFlags, SocketType, ipproto};
use weft_host::tools;

/// Returns the far ends of the connections to `endpoint`.
pub(crate) fn connected(endpoint: SocketAddrV4) -> anyhow::Result<BTreeSet<SocketAddrV4>> {
    let own = endpoint.to_string();
    let table = tools::run("ss", &[&"-Htn", &"state", &"established", &"src", &own])?;
    let peers = table.lines().filter_map(|line| {
        let peer: SocketAddr = line.split_whitespace().nth(3)?.parse().ok()?;
        // NFS-Ganesha listens on an IPv6 socket.
        let std::net::IpAddr::V4(address) = peer.ip().to_canonical() else {
            return None;
        };
        Some(SocketAddrV4::new(address, peer.port()))
    });
    Ok(peers.collect())
}

/// Makes each of `peers` find out at once that its connection to `endpoint` has ended.
///
/// A peer replies to an acknowledgement out of sequence, and this machine's kernel replies to that with a reset. Otherwise an idle
/// client would notice at its next renewal, and a busy client at its next retransmission.
pub(crate) fn wake(endpoint: SocketAddrV4, peers: &BTreeSet<SocketAddrV4>) -> std::io::Result<()> {
    let socket = net::socket_with(
        AddressFamily::INET,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(ipproto::TCP),
    )?;
    net::bind(&socket, &SocketAddrV4::new(*endpoint.ip(), 0))?;
    for peer in peers {
        let to = SocketAddrV4::new(*peer.ip(), 0);
        // A peer without a route does not hold the others up.
        let _ = net::sendto(
            &socket,
            &acknowledgement(endpoint, *peer),
            SendFlags::DONTWAIT,
            &to,
        );
    }
    Ok(())
}

/// Returns a TCP header with only the flag ACK, and 0 for both numbers.
fn acknowledgement(from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
    let mut header: [u16; 10] = [from.port(), to.port(), 0, 0, 0, 0, 0x5010, 1024, 0, 0];
    let addresses = [from, to].map(|end| u64::from(end.ip().to_bits()));
    // The pseudo header has the addresses, the protocol and the length. A sum in ones' complement is a sum modulo 0xffff.
    let sum = addresses.iter().sum::<u64>() + 6 + 20 + header.map(u64::from).iter().sum::<u64>();
    header[8] = !((sum % 0xffff) as u16);
    header.into_iter().flat_map(u16::to_be_bytes).collect()
}

/// Closes this machine's connections to `endpoint`, so that its NFS client connects again.
pub(crate) fn disconnect_from(endpoint: SocketAddrV4) -> anyhow::Result<()> {
    tools::run(
        "ss",
        &[
            &"-Htn",
            &"--kill",
            &"state",
            &"established",
            &"dst",
            &endpoint.to_string(),
        ],
    )
    .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acknowledgement_has_a_valid_checksum() {
        let header = acknowledgement(
            "192.0.2.50:2049".parse().unwrap(),
            "192.0.2.100:700".parse().unwrap(),
        );
        let words = header
            .chunks(2)
            .map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]])));
        let sum = words.sum::<u32>() + 0xc000 + 0x0232 + 0xc000 + 0x0264 + 6 + 20;
        assert_eq!((header.len(), (sum & 0xffff) + (sum >> 16)), (20, 0xffff));
    }
}
