//! Nodes.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;
use weft_client::WorkKind;
use weft_client::values::STOP_RESERVATION_SECONDS;
use weft_client::{Client, MAINTENANCE_MAX, Membership, Target};

use super::cluster::bootstrap_client;
use super::{Consent, of_given_address};
use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Created, Json, Nothing, Operation};
use crate::paging::Paging;
use crate::tasks::work;
use crate::values::{Bounded, Name, within};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "GET /nodes",
            "listNodes",
            &["node list"],
            "List nodes",
            async |call, paging: Paging| {
                let nodes = call.client().nodes().await?;
                Ok(paging.of(nodes.into_iter().map(|node| node.info), |node| node.name.clone()))
            },
        ),
        Operation::new(
            "POST /nodes",
            "joinNode",
            &["join"],
            "Add a running agent and the drives in its configuration",
            join,
        ),
        Operation::new(
            "GET /nodes/{node}",
            "getNode",
            &["node show"],
            "One node",
            async |call, _: Nothing| Ok(Json(call.client().node_info(&call["node"]).await?)),
        ),
        Operation::new(
            "GET /nodes/{node}/agent",
            "getAgent",
            &["node show"],
            "The live state of a node's agent, for diagnosis; null if it does not reply",
            async |call, _: Nothing| {
                Ok(Json(serde_json::json!(
                    call.client().node(&call["node"]).await?.live
                )))
            },
        ),
        Operation::new(
            "DELETE /nodes/{node}",
            "removeNode",
            &["node remove"],
            "Remove a node that is drained or out",
            async |call, _: Nothing| Ok(Json(call.client().remove_node(&call["node"]).await?)),
        ),
        Operation::new(
            "PATCH /nodes/{node}",
            "changeNode",
            &["node witness"],
            "Make a node a witness, or an ordinary node again",
            async |call, given: NodeChange| {
                Ok(Json(
                    call.client().set_witness(&call["node"], given.witness).await?,
                ))
            },
        ),
        Operation::new(
            "POST /nodes/{node}/out",
            "markNodeOut",
            &["node out"],
            "Rebuild the data of a node's drives now",
            async |call, _: Nothing| Ok(Json(call.client().mark_out(Target::Node(&call["node"])).await?)),
        ),
        Operation::new(
            "POST /nodes/{node}/in",
            "markNodeIn",
            &["node in"],
            "Use a node again after it was out or drained",
            async |call, _: Nothing| Ok(Json(call.client().mark_in(Target::Node(&call["node"])).await?)),
        ),
        Operation::new(
            "POST /nodes/{node}/drain",
            "drainNode",
            &["node drain"],
            "Move all data and volumes off a node",
            async |call, given: Consent| {
                let marked = given.client(&call).drain(Target::Node(&call["node"])).await?;
                work::started(WorkKind::DrainNode, &call, &call["node"], marked.warnings).await
            },
        ),
        Operation::new(
            "POST /nodes/{node}/maintenance/start",
            "startMaintenance",
            &["node maintenance start"],
            "Hold rebuilds back while a node is down",
            async |call, given: Maintenance| {
                let duration = given.seconds.map_or(Duration::from_secs(3600), Bounded::seconds);
                Ok(Json(
                    call.client()
                        .start_maintenance(&call["node"], duration, given.force)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "POST /nodes/{node}/maintenance/stop",
            "stopMaintenance",
            &["node maintenance stop"],
            "End a node's maintenance",
            async |call, _: Nothing| Ok(Json(call.client().stop_maintenance(&call["node"]).await?)),
        ),
        Operation::new(
            "POST /stop-checks",
            "checkStop",
            &["node ok-to-stop"],
            "Check whether nodes can be stopped together now",
            async |call, given: Nodes| {
                let names = stopped(&call, given.nodes, given.racks).await?;
                Ok(Json(call.client().ok_to_stop(&names).await?))
            },
        ),
        Operation::new(
            "POST /stop-reservation",
            "reserveStop",
            &["node ok-to-stop"],
            "Check whether nodes can be stopped, and if so take the cluster's one reservation",
            async |call, given: Reservation| {
                let names = stopped(&call, given.nodes, given.racks).await?;
                let holder = given.holder.map(|name| name.0);
                let duration = given
                    .seconds
                    .map_or(Client::STOP_RESERVATION_DEFAULT, Bounded::seconds);
                Ok(Json(
                    call.client()
                        .reserve_stop(&names, holder.as_deref(), duration)
                        .await?,
                ))
            },
        ),
        Operation::new(
            "GET /stop-reservation",
            "getStopReservation",
            &["node ok-to-stop"],
            "The reservation to stop nodes",
            async |call, _: Nothing| {
                let held = call.client().stop_reservation().await?;
                held.map(Json)
                    .ok_or_else(|| Failure::not_found("no stop is reserved"))
            },
        ),
        Operation::new(
            "DELETE /stop-reservation",
            "releaseStop",
            &["node unreserve"],
            "End the reservation to stop nodes",
            async |call, given: Holder| {
                let holder = given.holder.map(|name| name.0);
                Ok(Json(call.client().release_stop(holder.as_deref()).await?))
            },
        ),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NodeChange {
    /// Whether it only votes.
    witness: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Maintenance {
    /// The time after which it ends by itself. Default: an hour.
    seconds: Option<Bounded<1, { MAINTENANCE_MAX.as_secs() }>>,
    /// Start it even if the node is up and may not stop.
    #[serde(default)]
    force: bool,
}

/// Returns the names of `nodes`, and of the nodes in `racks`.
async fn stopped(call: &Call, nodes: Vec<Name>, racks: Vec<Name>) -> Result<Vec<String>> {
    if nodes.is_empty() && racks.is_empty() {
        return Err(Failure::invalid(
            "name at least one node in `nodes`, or a rack in `racks`",
        ));
    }
    let [nodes, racks] = [nodes, racks].map(|names| Vec::from_iter(names.into_iter().map(|name| name.0)));
    Ok(call.client().with_nodes_of(nodes, &racks).await?)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Nodes {
    /// Their names.
    #[serde(default)]
    nodes: Vec<Name>,
    /// Racks, all of whose nodes count too.
    #[serde(default)]
    racks: Vec<Name>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Reservation {
    /// The names of the nodes.
    #[serde(default)]
    nodes: Vec<Name>,
    /// Racks, all of whose nodes count too.
    #[serde(default)]
    racks: Vec<Name>,
    /// The caller's name, under which it renews the reservation. Without one that ends when the nodes have started again.
    holder: Option<Name>,
    /// The time after which it expires. Default: 30 minutes.
    seconds: Option<within!(STOP_RESERVATION_SECONDS)>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Holder {
    /// End the reservation only if it has this name.
    holder: Option<Name>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewNode {
    /// The control address of the agent, as `HOST:PORT`.
    agent: String,
    /// The agent's bootstrap secret. Root and the agent's user need none on the agent's server.
    bootstrap_secret: Option<String>,
    /// Overwrite drives that are not empty. Destroys their data.
    #[serde(default)]
    force: bool,
}

async fn join(call: Call, new: NewNode) -> Result<Created<Membership>> {
    // Otherwise any role could have this agent connect to addresses of its choice.
    call.caller.require_administrator("add a node").await?;
    let client = bootstrap_client(&call, new.bootstrap_secret).await?;
    let object = client
        .join(&new.agent, new.force)
        .await
        .map_err(of_given_address)?;
    Ok(Created {
        existed: object.already_member,
        object,
    })
}
