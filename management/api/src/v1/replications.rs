//! Replication to and from another site.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;
use weft_client::values::{BYTES_PER_SECOND, INTERVAL_SECONDS};
use weft_client::{ReplicationChange, ReplicationInfo, ReplicationSpec};

use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Created, Json, Nothing, Operation};
use crate::paging::Paging;
use crate::values::{Bounded, Codec, ErasureCode, LabelSelector, Name, within};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "GET /replications",
            "listReplications",
            &["replication status"],
            "List the replications, with their recovery points and progress",
            async |call, paging: Paging| {
                Ok(paging.of(call.client().replications().await?, |info| info.name.clone()))
            },
        ),
        Operation::new(
            "POST /replications",
            "createReplication",
            &["replication create"],
            "Create replicas of a peer's volumes",
            create,
        ),
        Operation::new(
            "GET /replications/{replication}",
            "getReplication",
            &["replication status"],
            "One replication",
            async |call, _: Nothing| Ok(Json(call.client().replication(&call["replication"]).await?)),
        ),
        Operation::new(
            "PATCH /replications/{replication}",
            "changeReplication",
            &["replication set", "replication pause", "replication resume"],
            "Change a replication's settings, or pause or resume the replication",
            change,
        ),
        Operation::new(
            "DELETE /replications/{replication}",
            "deleteReplication",
            &["replication delete"],
            "End a replication at this site; with force, replicas become ordinary volumes",
            async |call, given: Deletion| {
                let volumes = Vec::from_iter(given.volume.map(|name| name.0));
                Ok(Json(
                    call.client()
                        .delete_replication(&call["replication"], &volumes, given.force)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "POST /replications/{replication}/sync",
            "syncReplication",
            &["replication sync"],
            "Start a cycle, which has ended once `answered_request` reaches the reply's `last_request`",
            async |call, given: NewCycle| {
                Ok(Json(
                    call.client()
                        .sync_replication(&call["replication"], given.full)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "POST /replications/{replication}/drill",
            "drillReplication",
            &["replication drill"],
            "Clone the replicas at their recovery point",
            async |call, given: NewDrill| {
                let suffix = given.suffix.as_deref().unwrap_or("-drill");
                Ok(Json(
                    call.client()
                        .drill_replication(&call["replication"], suffix)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "POST /replications/{replication}/demote",
            "demoteReplication",
            &["replication demote"],
            "Close this site's detached volumes to hosts, so that the other site can be promoted without loss",
            async |call, _: Nothing| {
                Ok(Json(
                    call.client().demote_replication(&call["replication"]).await?,
                ))
            },
        ),
        Operation::new(
            "POST /replications/{replication}/promote",
            "promoteReplication",
            &["replication promote"],
            "Make this site's replicas the volumes that hosts use; with force even if the other site is not demoted",
            promote,
        ),
    ]
}

type Interval = within!(INTERVAL_SECONDS);
type Rate = Bounded<0, { *BYTES_PER_SECOND.end() }>;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewReplication {
    /// The peer's volumes, each as `VOLUME`, or as `VOLUME=NAME` for a replica with another name.
    #[serde(default)]
    volumes: Vec<String>,
    /// In place of `volumes`: the labels of the peer's volumes, which the group then follows. It needs `name`.
    selector: Option<LabelSelector>,
    /// The name of the first site in the agents' configuration.
    peer: Name,
    /// The interval of the cycles.
    every_seconds: Interval,
    /// Default: the name of the first replica.
    name: Option<Name>,
    /// The limit on the group's data on the link, from 1 MiB. Default: 0, which is no limit.
    max_bytes_per_second: Option<Rate>,
    /// The replicas' pool. Default: `default`.
    pool: Option<Name>,
    /// The replicas' erasure code. Default: the pool's.
    ec: Option<ErasureCode>,
    /// Allow an erasure code without parity.
    #[serde(default)]
    no_redundancy: bool,
    /// The replicas' compression. Default: each source's compression.
    compression: Option<Codec>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ReplicationPatch {
    /// The name of the other site in the agents' configuration.
    peer: Option<Name>,
    /// The interval of the cycles.
    every_seconds: Option<Interval>,
    /// The limit on the group's data on the link, from 1 MiB, or 0 for none.
    max_bytes_per_second: Option<Rate>,
    /// Whether the cycles are stopped.
    paused: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Deletion {
    /// Take only this volume out of the group.
    volume: Option<Name>,
    /// Let replicas become ordinary volumes, with the contents of their recovery point.
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewCycle {
    /// Copy all data, and not only the differences.
    #[serde(default)]
    full: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewDrill {
    /// The text that is appended to each replica's name for its clone. Default: `-drill`.
    suffix: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Promotion {
    /// The other site is lost. Its writes after the recovery point are missing here, and nothing stops its hosts.
    #[serde(default)]
    force: bool,
    /// The name of the recovery point, which `force` requires as a confirmation.
    point: Option<Name>,
    /// With `force`, promote even if the other site replies and still has the primaries.
    #[serde(default)]
    two_primaries: bool,
}

async fn create(call: Call, new: NewReplication) -> Result<Created<ReplicationInfo>> {
    let mut spec = ReplicationSpec::new(new.volumes, new.peer.0, Duration::from_secs(new.every_seconds.0));
    spec.selector = new.selector.map(|selector| selector.0);
    spec.name = new.name.map(|name| name.0);
    spec.max_bytes_per_second = new.max_bytes_per_second.map_or(0, |rate| rate.0);
    spec.options.pool = new.pool.map(|pool| pool.0);
    spec.options.geometry = new.ec.map(|ec| ec.0);
    spec.options.no_redundancy = new.no_redundancy;
    spec.options.compression = new.compression.map(|codec| codec.0);
    Ok(Created {
        existed: false,
        object: call.client().create_replication(&spec).await?,
    })
}

async fn change(call: Call, patch: ReplicationPatch) -> Result<Json<ReplicationInfo>> {
    let change = ReplicationChange {
        peer: patch.peer.map(|peer| peer.0),
        every: patch.every_seconds.map(|every| Duration::from_secs(every.0)),
        max_bytes_per_second: patch.max_bytes_per_second.map(|rate| rate.0),
        paused: patch.paused,
    };
    Ok(Json(
        call.client()
            .change_replication(&call["replication"], &change)
            .await?,
    ))
}

async fn promote(call: Call, given: Promotion) -> Result<Json<ReplicationInfo>> {
    if given.force && given.point.is_none() {
        let info = call.client().replication(&call["replication"]).await?;
        if let Some(point) = info.recovery_point {
            let damage = info.damage.map_or(String::new(), |damage| format!("; {damage}"));
            return Err(Failure::conflict(format!(
                "the volumes would go to {0}, whose `taken_at` is {1}; to confirm that, repeat the request with \"point\": \"{0}\"{damage}",
                point.name, point.taken_at
            )));
        }
    }
    if given.force != given.point.is_some() {
        return Err(Failure::invalid(
            "give both `force` and `point`, which is the name of the replication's `recovery_point`, or neither",
        ));
    }
    let forced = given.point.as_ref().map(|point| weft_client::ForcedPromotion {
        point: &point.0,
        allows_two_primaries: given.two_primaries,
    });
    Ok(Json(
        call.client()
            .promote_replication(&call["replication"], forced)
            .await?,
    ))
}
