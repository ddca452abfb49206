//! Shares, for the drives and for the Raft log. No share service runs, so the drives hold no file system.

use std::net::IpAddr;

use weft_node::local_cluster::Agents;
use weft_proto::id::{NodeId, VolumeId};
use weft_proto::nqn::Nqn;
use weft_state::Command;
use weft_state::command::NewVolume;
use weft_state::hosts::{Network, Proof};
use weft_state::shares::{SERVER_PREFIX, SHARE_BYTES_MIN, ShareChange as C, ShareClient};

/// Adds the stopped share `files`, with an address and a client.
pub(crate) fn create(agents: &Agents) -> anyhow::Result<()> {
    for line in [
        "share create files --size 300MiB --ec 2+1 --guarantee=false --address 192.0.2.50",
        "share stop files",
        "share allow files 192.0.2.0/24 --read-only",
    ] {
        agents.weft_ok(&Vec::from_iter(line.split(' ')))?;
    }
    Ok(())
}

/// Returns commands that leave a claim which one server has released to another. It is like `model`, and gets the ID `id`.
pub(crate) fn commands(model: &NewVolume, id: VolumeId) -> anyhow::Result<Vec<Command>> {
    let mut new = NewVolume {
        name: "claim".to_owned(),
        subnqn: "nqn.2026-11.io.weft:fixture:claim".parse()?,
        uuid: [5; 16],
        size_bytes: SHARE_BYTES_MIN,
        ..model.clone()
    };
    new.extra.share = true;
    let worker = |number: u8| -> anyhow::Result<(Network, ShareClient)> {
        let client = ShareClient {
            is_read_only: false,
            trusts_root: true,
            node: Some(format!("nqn.2026-11.io.weft:csi:worker{number}").parse()?),
        };
        Ok((IpAddr::from([192, 0, 2, number]).into(), client))
    };
    let (kept, denied) = (worker(7)?, worker(8)?);
    let server: Nqn = format!("{SERVER_PREFIX}n1").parse()?;
    let changes = [
        C::Allow([kept, denied.clone()].into()),
        C::Deny([denied.0].into()),
        C::Assign {
            generation: 0,
            to: Some(NodeId(1)),
        },
        C::Attach {
            generation: 1,
            host: server.with_key(&[6; 32], "")?.public(),
            proof: Proof::Declined,
        },
        C::Move {
            generation: 1,
            to: NodeId(2),
        },
        C::Release { generation: 1 },
    ];
    let changes = changes.into_iter().map(|change| change.of(id));
    Ok([Command::CreateVolume(new)].into_iter().chain(changes).collect())
}
