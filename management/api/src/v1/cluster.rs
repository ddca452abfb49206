//! The cluster as a whole: its creation, state, history, settings and upgrades.

use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_client::Event;
use weft_client::values::{EVENTS_MAX, PolicySetting};
use weft_client::{
    Client, ClusterSettings, DoctorOptions, EventQuery, InitSpec, Membership, SHUTDOWN_GRACE,
    SHUTDOWN_GRACE_MAX, SettingsChange,
};
use weft_security::BootstrapSecret;

use super::of_given_address;
use super::security::Secrets;
use crate::Failure;
use crate::failure::Result;
use crate::operation::{Call, Created, Json, Nothing, Operation};
use crate::values::{Bounded, INTEGER_MAX, Name, Voters, within};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(
            "POST /cluster",
            "createCluster",
            &["init"],
            "Create a cluster from one running agent",
            init,
        ),
        Operation::new(
            "GET /status",
            "getStatus",
            &["status", "top"],
            "Health, capacity, I/O and recovery",
            async |call, _: Nothing| {
                Ok(Json(
                    call.client()
                        .overview()
                        .await
                        .map_err(|no_leader| no_leader.error)?,
                ))
            },
        ),
        Operation::new(
            "GET /health",
            "getHealth",
            &["health"],
            "Whether the data is safe; works without a leader",
            async |call, _: Nothing| Ok(Json(call.client().health().await)),
        ),
        Operation::new(
            "GET /rebuild",
            "getRebuild",
            &["rebuild status", "rebuild watch"],
            "The data that is left to move",
            async |call, _: Nothing| Ok(Json(call.client().rebuild_status().await?)),
        ),
        Operation::new(
            "GET /events",
            "listEvents",
            &["events"],
            "The cluster's recent history",
            events,
        ),
        Operation::new(
            "GET /support-bundle",
            "getSupportBundle",
            &["support-bundle"],
            "The cluster's state, and the state and recent log of every agent",
            async |call, _: Nothing| Ok(Json(call.client().support_bundle().await?)),
        ),
        Operation::new(
            "POST /doctor",
            "runDoctor",
            &["doctor"],
            "Examine the servers, their drives and the links between them",
            async |call, given: Examination| {
                let options = DoctorOptions {
                    skips_bandwidth: given.no_bandwidth,
                    ..DoctorOptions::default()
                };
                Ok(Json(
                    call.caller.client_for_new_agents().await.doctor(&options).await?,
                ))
            },
        ),
        Operation::new(
            "GET /settings",
            "getSettings",
            &["cluster show"],
            "The cluster's settings",
            async |call, _: Nothing| Ok(Json(call.client().settings().await?)),
        ),
        Operation::new(
            "PATCH /settings",
            "changeSettings",
            &["cluster set"],
            "Change some settings",
            change_settings,
        ),
        Operation::new(
            "POST /cluster/shutdown",
            "shutDownCluster",
            &["cluster shutdown"],
            "Close all volumes, so that the servers may stop and start in any order",
            async |call, given: Shutdown| {
                let grace = given.grace_seconds.map_or(SHUTDOWN_GRACE, Bounded::seconds);
                Ok(Json(call.client().shut_down(grace).await?))
            },
        ),
        Operation::new(
            "POST /cluster/resume",
            "resumeCluster",
            &["cluster resume"],
            "End a shutdown, without the servers that have not started again",
            async |call, _: Nothing| Ok(Json(call.client().resume().await?)),
        ),
        Operation::new(
            "GET /upgrade",
            "getUpgrade",
            &["upgrade status"],
            "The cluster level and each node's version",
            async |call, _: Nothing| Ok(Json(call.client().upgrade_status_with_digests().await?)),
        ),
        Operation::new(
            "POST /upgrade/finish",
            "finishUpgrade",
            &["upgrade finish"],
            "Raise the cluster level, for good",
            async |call, _: Nothing| Ok(Json(call.client().finish_upgrade().await?)),
        ),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Examination {
    /// Leave out the test of the bandwidth, which sends 32 MiB each way between each pair of servers.
    #[serde(default)]
    no_bandwidth: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Shutdown {
    /// How long to wait for hosts to disconnect. Default: 60.
    grace_seconds: Option<within!(0..=SHUTDOWN_GRACE_MAX.as_secs())>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewCluster {
    /// The control address of the agent, as `HOST:PORT`.
    agent: String,
    /// The cluster's name, of up to 64 characters.
    name: Name,
    /// The number of Raft voters. Default: 3.
    voters: Option<Voters>,
    /// Whether certificates are required from all nodes and operators. Default: they are, unless the cluster exists
    /// and is open.
    secure: Option<bool>,
    /// The name of a secure cluster's first credential. Default: `admin`.
    administrator: Option<Name>,
    /// The agent's bootstrap secret. Root and the agent's user need none on the agent's server.
    bootstrap_secret: Option<String>,
    /// Overwrite drives that are not empty. Destroys their data.
    #[serde(default)]
    force: bool,
}

#[derive(Serialize, JsonSchema)]
struct CreatedCluster {
    #[serde(flatten)]
    membership: Membership,
    /// The first administrator's credential, if the cluster is secure and new. It is not shown again.
    credential: Option<Secrets>,
}

/// Returns the caller's client for an agent that is in no cluster.
pub(super) async fn bootstrap_client(call: &Call, secret: Option<String>) -> Result<Client> {
    let secret = secret.map(|text| BootstrapSecret::from_bytes(text.as_bytes(), "of the request"));
    let secret = secret
        .transpose()
        .map_err(|error| Failure::invalid(error.to_string()))?;
    Ok(secret.into_iter().fold(
        call.caller.client_for_new_agents().await,
        Client::with_bootstrap_secret,
    ))
}

async fn init(call: Call, new: NewCluster) -> Result<Created<CreatedCluster>> {
    // The other agent does not know this cluster's roles, and would obey any caller.
    if call.caller.credential.is_some() {
        call.caller.require_administrator("create a cluster").await?;
    }
    if new.secure != Some(false) && call.caller.is_overheard() {
        return Err(Failure::new(
            StatusCode::FORBIDDEN,
            "access denied: the reply would carry the administrator's key without TLS; send this request on the agent's \
             server, set api.certificate_file, or run `weft init`",
        ));
    }
    let client = bootstrap_client(&call, new.bootstrap_secret).await?;
    let defaults = InitSpec::new(&new.name.0);
    let spec = InitSpec {
        voters: new.voters.map(|voters| voters.0),
        force: new.force,
        if_not_exists: true,
        secure: new.secure,
        administrator: new
            .administrator
            .as_ref()
            .map_or(defaults.administrator, |name| &name.0),
        ..defaults
    };
    let (membership, credential) = client.init(&new.agent, spec).await.map_err(of_given_address)?;
    let credential = credential.as_ref().map(Secrets::of);
    Ok(Created {
        existed: membership.already_member,
        object: CreatedCluster {
            membership,
            credential,
        },
    })
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct EventSelection {
    /// Only events about the volume, pool, node or drive of this name.
    subject: Option<String>,
    /// The events after this sequence number. Default: the latest.
    after: Option<Bounded<0, INTEGER_MAX>>,
    /// Only events from this time on, in seconds since 1970.
    since: Option<Bounded<0, INTEGER_MAX>>,
    /// The most events to return. Default: 100.
    limit: Option<Bounded<1, { EVENTS_MAX as u64 }>>,
}

#[derive(Serialize, JsonSchema)]
struct EventPage {
    /// Oldest first.
    items: Vec<Event>,
    /// The value of `after` for the events that follow.
    next: Option<u64>,
}

async fn events(call: Call, selection: EventSelection) -> Result<Json<EventPage>> {
    let mut query = EventQuery::latest(selection.limit.map_or(100, |limit| limit.0 as usize));
    (query.subject, query.after) = (selection.subject, selection.after.map(|after| after.0));
    query.since = selection.since.map(|since| since.0);
    let page = call.client().events(&query).await?;
    Ok(Json(EventPage {
        items: page.events,
        next: page.next.after,
    }))
}

/// The fields are those of the settings. One that is absent keeps its value.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Change {
    voters: Option<Voters>,
    rebuild_delay_seconds: Option<within!(PolicySetting::RebuildDelaySeconds.range())>,
    critical_rebuild_delay_seconds: Option<within!(PolicySetting::CriticalRebuildDelaySeconds.range())>,
    rebuild_min_mib_per_second: Option<within!(PolicySetting::RebuildMinMibPerSecond.range())>,
    rebuild_max_mib_per_second: Option<within!(PolicySetting::RebuildMaxMibPerSecond.range())>,
    scrub_period_seconds: Option<within!(PolicySetting::ScrubPeriodSeconds.range())>,
    drive_error_budget: Option<within!(PolicySetting::DriveErrorBudget.range())>,
    rebalance_data: Option<bool>,
    rebalance_owners: Option<bool>,
    node_timeout_seconds: Option<within!(PolicySetting::NodeTimeoutSeconds.range())>,
    stall_timeout_seconds: Option<within!(PolicySetting::StallTimeoutSeconds.range())>,
    deallocate_mib_per_second: Option<within!(PolicySetting::DeallocateMibPerSecond.range())>,
}

async fn change_settings(call: Call, given: Change) -> Result<Json<ClusterSettings>> {
    let mut change = SettingsChange {
        voters: given.voters.map(|voters| voters.0),
        rebuild_delay: given.rebuild_delay_seconds.map(Bounded::seconds),
        critical_rebuild_delay: given.critical_rebuild_delay_seconds.map(Bounded::seconds),
        rebuild_min_mib_per_second: given.rebuild_min_mib_per_second.map(|rate| rate.0),
        rebuild_max_mib_per_second: given.rebuild_max_mib_per_second.map(|rate| rate.0),
        scrub_period: given.scrub_period_seconds.map(Bounded::seconds),
        drive_error_budget: given.drive_error_budget.map(|budget| budget.0),
        ..SettingsChange::default()
    };
    (change.rebalance_data, change.rebalance_owners) = (given.rebalance_data, given.rebalance_owners);
    change.node_timeout = given.node_timeout_seconds.map(Bounded::seconds);
    change.stall_timeout = given.stall_timeout_seconds.map(Bounded::seconds);
    change.deallocate_mib_per_second = given.deallocate_mib_per_second.map(|rate| rate.0);
    Ok(Json(call.client().change_settings(&change).await?))
}
