//! Replications with a site that does not exist, for the drives and for the Raft log.

use std::collections::BTreeMap;

use anyhow::Context as _;
use weft_client::Client;
use weft_node::local_cluster::Agents;
use weft_proto::id::{ClusterId, VolumeId};
use weft_state::command::NewVolume;
use weft_state::labels::Selector;
use weft_state::map::Volume;
use weft_state::services::replication::{
    Cycle, NewReplica, Outcome, PlanChange, PointId, ReplicationCommand as C,
};

const PARTNER: ClusterId = ClusterId([7; 16]);
const DAY_SECONDS: u64 = 86_400;

fn take(volume: &Volume, selector: Option<Selector>) -> C {
    C::Take {
        group: volume.name.clone(),
        partner: PARTNER,
        every_seconds: DAY_SECONDS,
        selector,
        volumes: BTreeMap::from([(volume.id, volume.services.last_snapshot)]),
        point: PointId(1),
        seed: [8; 16],
        at: 0,
    }
}

/// Makes `primary` a primary with a point, and adds the demoted volume `standby`.
pub(crate) async fn replicate(agents: &Agents, primary: &str) -> anyhow::Result<()> {
    agents.weft_ok(&["volume", "create", "standby", "--size", "1MiB", "--ec", "2+1"])?;
    let client = Client::new(agents.control_addresses())?.with_identity(agents.identity());
    for name in [primary, "standby"] {
        agents.wait_until_served(name)?;
        let map = client.map().await?;
        let volume = map.volume_named(name).context("the volume is gone")?;
        client.propose_replication(take(volume, None)).await?;
        let is_taken = |map: &weft_state::ClusterMap| {
            map.replication_group(name)
                .is_some_and(|group| group.recovery_point().is_some())
        };
        client
            .map_once(&weft_client::Scope::named(name), is_taken)
            .await?
            .context("no point was taken")?;
    }
    client.demote_replication("standby").await?;
    Ok(())
}

/// Returns commands that enrol `primary`, and leave a new replica in the middle of a cycle. The replica gets the ID `replica`.
pub(crate) fn commands(
    primary: &Volume,
    new: NewVolume,
    replica: VolumeId,
    selector: Option<Selector>,
) -> Vec<C> {
    let group = || "mirror".to_owned();
    let size_bytes = new.size_bytes;
    let cycle = Cycle {
        target: PointId(2),
        base: None,
        taken_at: 1,
        request: 1,
        writer: 5,
        done_offset: 0,
        left_bytes: None,
    };
    vec![
        take(primary, selector),
        C::Retire {
            points: [(primary.id, PointId(9))].into(),
        },
        C::Contest {
            volumes: [primary.id].into(),
            term: 1,
        },
        C::Add(Box::new(NewReplica {
            new,
            key: None,
            group: group(),
            lineage: [9; 16],
            partner: PARTNER,
            every_seconds: DAY_SECONDS,
        })),
        C::Set {
            group: group(),
            change: PlanChange {
                peer: Some("north".to_owned()),
                max_bytes_per_second: Some(1 << 20),
                ..PlanChange::default()
            },
        },
        C::Sync {
            group: group(),
            request: 1,
            is_full: true,
        },
        C::Begin {
            group: group(),
            follows: (0, 0),
            cycles: BTreeMap::from([(replica, (cycle, size_bytes))]),
        },
        C::Progress {
            group: group(),
            writer: cycle.writer,
            members: BTreeMap::from([(replica, (1 << 20, Some(1 << 20)))]),
            bytes_per_second: 1 << 20,
        },
        C::Report {
            group: group(),
            request: 1,
            outcome: Outcome::Failed("peer north: no reply".into()),
        },
    ]
}
