//! What each caller of the metadata service may propose and read.

use weft_security::{Access, Denial, Peer};
use weft_state::hosts::HostCommand;
use weft_state::scope::{Listing, Scope};
use weft_state::security::{Phase, Role};
use weft_state::{ClusterState, Command, Refusal};

use crate::access::is_administrator;
use crate::wire::{Proposed, Query, QueryReply};

/// Checks the caller against the state, which may be newer than the listener's copy of the trust list.
pub(super) fn check_caller(state: &ClusterState, access: &Access) -> Result<(), Denial> {
    let trust = &state.security.trust;
    match access {
        Access::Open if trust.phase == Phase::Required => Err(Denial::NoCertificate),
        Access::Peer(peer) if peer.claims().version <= trust.version => {
            let holder = trust.holder(&peer.claims().subject);
            let is_registered = holder.is_some_and(|holder| holder.key == peer.claims().key);
            is_registered.then_some(()).ok_or(Denial::Revoked)
        }
        _ => Ok(()),
    }
}

pub(super) fn check_proposal(
    state: &ClusterState,
    access: &Access,
    proposed: &Proposed,
) -> Result<(), Denial> {
    check_caller(state, access)?;
    if let (Access::Open, Proposed::Command(command)) = (access, proposed)
        && !command.is_open_to_all()
    {
        return Err(Denial::NoCertificate);
    }
    let map = &state.map;
    let may = |peer: &Peer| match (proposed, peer.node(), peer.role()) {
        (_, Some(node), _) if !map.nodes.contains_key(&node) => false,
        (Proposed::Command(command), Some(node), _) => map.node_may(node, command),
        (Proposed::Command(command), _, Some(role)) => match peer.replicated() {
            Some(granted) => command.is_open_to_second_site(map, granted),
            None => map.role_may(role, command),
        },
        (Proposed::Bands(request), Some(node), _) => {
            map.may_act_as_owner(node, request.volume, request.epoch)
        }
        (Proposed::Replacement(request), Some(node), _) => {
            map.may_act_as_owner(node, request.volume, request.epoch)
        }
        (Proposed::RaiseLevel, ..) => is_administrator(peer),
        _ => false,
    };
    match access {
        Access::Peer(peer) if may(peer) => Ok(()),
        _ => access.require_call(|_| false, format!("propose {}", name_of(proposed))),
    }
}

/// Applies [`ClusterMap::admit`](weft_state::ClusterMap::admit) to the command of a credential.
pub(super) fn admit(state: &ClusterState, access: &Access, proposed: Proposed) -> Result<Proposed, Refusal> {
    match (proposed, access.role()) {
        (Proposed::Command(mut command), Some(role)) => {
            command.set_operator(operator_name(access));
            Ok(Proposed::Command(Box::new(state.map.admit(role, *command)?)))
        }
        (proposed, _) => Ok(proposed),
    }
}

/// Returns the name of the caller's credential, if the caller is a volume operator.
fn operator_name(access: &Access) -> Option<&str> {
    access
        .credential_name()
        .filter(|_| matches!(access.role(), Some(Role::VolumeOperator(_))))
}

/// Returns the name of a proposal's variant, without its contents.
fn name_of(proposed: &Proposed) -> String {
    let describe = |command: &Command| match command {
        Command::Service(command) => format!("{command:?}"),
        Command::Host(HostCommand::Proof(command)) => format!("Host{command:?}"),
        Command::Consented(command) => format!("{command:?}"),
        command => format!("{command:?}"),
    };
    let text = match proposed {
        Proposed::Command(command) => match &**command {
            Command::Batch(commands) if !commands.is_empty() => describe(&commands[0]),
            command => describe(command),
        },
        other => format!("{other:?}"),
    };
    text.chars().take_while(char::is_ascii_alphanumeric).collect()
}

pub(super) fn check_query(state: &ClusterState, access: &Access, query: Query) -> Result<(), Denial> {
    check_caller(state, access)?;
    let (may, what): (fn(&Peer) -> bool, _) = match query {
        Query::Map | Query::Status => (|_| true, ""),
        Query::Health => (|peer| peer.replicated().is_none(), "read health"),
        Query::Events { .. } | Query::Bands(..) => (
            |peer| !matches!(peer.role(), Some(Role::VolumeOperator(_))),
            "read events or bands",
        ),
        Query::Notifications => (
            |peer| peer.replicated().is_none() && !matches!(peer.role(), Some(Role::VolumeOperator(_))),
            "read the receivers",
        ),
        Query::HostSecrets | Query::SecretsSince(_) => (
            |peer| peer.node().is_some() || is_administrator(peer),
            "read secrets",
        ),
        Query::VolumeSecrets(volume) => {
            let pool = state.map.volumes.get(&volume).map(|volume| volume.pool);
            let may = |peer: &Peer| match peer.role() {
                Some(Role::VolumeOperator(pools)) => pool.is_some_and(|pool| pools.contains(&pool)),
                _ => is_administrator(peer),
            };
            return access.require(may, "read secrets");
        }
        Query::EpochGrant(..) | Query::Quarantined(_) => {
            (|peer| peer.node().is_some(), "read what owners read")
        }
    };
    access.require(may, what)
}

/// Refuses a second site a list by labels of which it would see only a part. That site would take the rest for deleted.
pub(super) fn check_scope(access: &Access, scope: Option<&Scope>) -> Result<(), Denial> {
    let listing = scope.and_then(|scope| Some(&scope.page.as_ref()?.listing));
    let Some(granted) = access.replicated() else {
        return Ok(());
    };
    let Some(Listing::Volumes(Some(wanted))) = listing else {
        return Ok(());
    };
    if granted.selector.as_ref().is_some_and(|own| own.includes(wanted)) {
        return Ok(());
    }
    Err(Denial::Forbidden(format!(
        "credential {} does not cover all volumes with the labels {wanted}; give it that selector at its site",
        access.credential_name().unwrap_or_default()
    )))
}

/// Whether [`redact`] leaves `volume` in the caller's map.
pub(super) fn sees(access: &Access, volume: &weft_state::map::Volume) -> bool {
    match (access.replicated(), access.role()) {
        (Some(granted), _) => granted.covers(volume),
        (None, Some(Role::VolumeOperator(pools))) => pools.contains(&volume.pool),
        (None, _) => true,
    }
}

/// Removes from the reply to `query` what the holder of a credential may not see.
pub(super) fn redact(state: &ClusterState, access: &Access, query: Query, reply: QueryReply) -> QueryReply {
    let Some(role) = access.role() else { return reply };
    if let Query::VolumeSecrets(volume) = query {
        return QueryReply::HostSecrets(state.secrets_of_hosts(volume, operator_name(access)));
    }
    match (reply, role) {
        (QueryReply::Map(map), _) => QueryReply::Map(Box::new(match access.replicated() {
            Some(granted) => map.as_seen_by_second_site(granted),
            None => map.as_seen_by(role),
        })),
        (QueryReply::Status(mut status), Role::VolumeOperator(pools)) => {
            status.pools.retain(|pool, _| pools.contains(pool));
            QueryReply::Status(status)
        }
        (QueryReply::Health(mut health), Role::VolumeOperator(pools)) => {
            health.restrict_to(&state.map, pools);
            QueryReply::Health(health)
        }
        (reply, _) => reply,
    }
}
