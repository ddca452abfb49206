//! The stop reservation: a cluster-wide lock that lets only one caller at a time stop nodes. Level 7.
//!
//! Callers need not know of each other. The reservation expires by the committed [uptime](crate::time), so a jump of a clock
//! cannot admit a second caller.

#[cfg(test)]
mod tests;

use weft_proto::id::{IncarnationId, NodeId};

use crate::map::schedules::format_interval;
use crate::state::Violation;
use crate::{ClusterMap, ClusterState, Command, Refusal, Reply, invalid, names};

pub use crate::command::nodes::StopCommand;
pub use crate::map::cluster::StopReservation;

impl From<StopCommand> for Command {
    fn from(command: StopCommand) -> Self {
        Self::Stop(command)
    }
}

impl ClusterMap {
    /// Returns the reservation that is in force.
    #[must_use]
    pub fn reserved_stop(&self) -> Option<&StopReservation> {
        self.stop_reservation.as_ref().filter(|reservation| {
            let is_pending = |(id, incarnation): (&NodeId, &Option<IncarnationId>)| {
                self.nodes
                    .get(id)
                    .is_some_and(|node| node.incarnation == *incarnation)
            };
            reservation.holder.is_some() || reservation.nodes.iter().any(is_pending)
        })
    }

    /// Returns a message that names the reservation's holder and nodes.
    #[must_use]
    pub fn describe_stop(&self, reservation: &StopReservation) -> String {
        let name = |id| {
            self.nodes
                .get(id)
                .map_or(id.to_string(), |node| node.name.clone())
        };
        let nodes = Vec::from_iter(reservation.nodes.keys().map(name)).join(", ");
        match &reservation.holder {
            Some(holder) => format!("{holder} has reserved the stop of {nodes}"),
            None => format!("the stop of {nodes} is reserved"),
        }
    }
}

impl ClusterState {
    pub(crate) fn change_stop(&mut self, command: StopCommand) -> Result<Reply, Refusal> {
        match command {
            StopCommand::Reserve {
                holder,
                request,
                nodes,
                seconds,
                until,
            } => {
                let incarnation = |id| {
                    Ok((
                        id,
                        self.map
                            .nodes
                            .get(&id)
                            .ok_or(Refusal::NoSuchNode(id))?
                            .incarnation,
                    ))
                };
                let nodes = nodes
                    .into_iter()
                    .map(incarnation)
                    .collect::<Result<_, Refusal>>()?;
                self.reserve_stop(StopReservation {
                    holder,
                    request,
                    nodes,
                    seconds,
                    until,
                    end: None,
                })
            }
            StopCommand::Release { request } => {
                let released = self.map.stop_reservation.take_if(|held| held.request == request);
                Ok(self.reply_to_change(released.is_some()))
            }
        }
    }

    fn reserve_stop(&mut self, new: StopReservation) -> Result<Reply, Refusal> {
        if let Some(holder) = &new.holder {
            names::check(self.map.level, "holder", holder)?;
        }
        if new.nodes.is_empty() {
            return Err(invalid("nodes", "at least one"));
        }
        if !StopReservation::SECONDS.contains(&new.seconds) {
            let reason = format!("{} is not from 5s to 1d", format_interval(new.seconds));
            return Err(invalid("duration", &reason));
        }
        match self.map.reserved_stop() {
            Some(held) if held.request == new.request => return Ok(Reply::Unchanged),
            Some(held) if !new.renews(held) => {
                return Err(Refusal::Conflict(self.map.describe_stop(held).into()));
            }
            _ => {}
        }
        self.map.stop_reservation = Some(new);
        Ok(self.reply_to_change(true))
    }

    /// Starts the reservation's period at `start`, or removes the reservation once `uptime` has reached its end. Returns
    /// whether anything has changed.
    pub(crate) fn tick_stop(&mut self, uptime: u64, start: u64) -> bool {
        let Some(reservation) = &mut self.map.stop_reservation else {
            return false;
        };
        match reservation.end {
            None => reservation.end = Some(start.saturating_add(reservation.seconds)),
            Some(end) if end <= uptime => self.map.stop_reservation = None,
            Some(_) => return false,
        }
        true
    }
}

/// Checks that a reservation in force never passes to another caller.
pub(crate) fn one_caller_holds_a_stop(before: &ClusterState, after: &ClusterState) -> Vec<Violation> {
    let both = before.map.reserved_stop().zip(after.map.reserved_stop());
    let taken = both.filter(|(old, new)| old.request != new.request && !new.renews(old));
    Vec::from_iter(taken.map(|(old, new)| format!("{new:?} has replaced {old:?}")))
}
