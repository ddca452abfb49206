//! Changes that need several commands, of which a refusal must leave none in force.
//!
//! A [`Command::Batch`] is one log entry, and the leader checks the caller's rights and the cluster's level for all of
//! it. But `apply` refuses each of its commands separately. So the commands are first applied to a copy of the map. A
//! command whose refusal the map cannot predict is proposed alone, before the batch, and is taken back if a second such
//! command is refused. Only a concurrent change or a lost leader can then interrupt a plan, and the error lists what was applied.

use weft_metadata::ClientError;
use weft_state::rule::PlacementCommand;
use weft_state::security::Role;
use weft_state::tiers::TierCommand;
use weft_state::{ClusterMap, ClusterState, Command, Refusal, Reply};

use crate::{Client, Error, ErrorKind, Result, refusal};

/// The commands that change one existing object.
pub(crate) struct Plan<'a> {
    map: &'a ClusterMap,
    /// The object in messages, such as `volume db`.
    object: String,
    steps: Vec<Step>,
    has_consent: bool,
    /// Whether the dry run decides about lowerings, because the leader would judge one command without the others.
    pub(crate) is_judged_by_client: bool,
}

/// Added to an error that comes after a change.
pub(crate) const APPLIED: &str = "the change was applied";

pub(crate) struct Step {
    /// The setting in messages, such as `size`.
    setting: &'static str,
    command: Command,
    /// Whether the dry run, which knows neither the space in use nor the volumes that the caller cannot see, shows a refusal.
    is_predictable: bool,
    /// The command that takes an unpredictable command back.
    inverse: Option<Command>,
    outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Applied,
    NotApplied,
    InDoubt,
}

impl Client {
    /// Checks all commands of `plan`, and then proposes them. Returns a warning for each lowering of protection or retention,
    /// which the caller has consented to.
    pub(crate) async fn execute(&self, mut plan: Plan<'_>) -> Result<Vec<String>> {
        plan.has_consent = self.allows_less_protection;
        let lowered = plan.map.lowered_by(plan.steps.iter().map(|step| &step.command));
        let role = self.role(plan.map);
        let propose = |command| async move {
            match self.metadata.propose(command).await {
                Err(ClientError::Refused(refusal)) => Ok(Reply::Refused(refusal)),
                result => self.explain(result).await,
            }
        };
        plan.execute(role.as_ref(), propose).await?;
        Ok(lowered.iter().map(ToString::to_string).collect())
    }

    /// Fails if the caller's role may not propose `command`. Call this before reporting that an object is missing from `map`,
    /// because a volume operator's map lacks the objects that the role may not change.
    pub(crate) fn check_right(&self, map: &ClusterMap, command: &Command, change: &str) -> Result<()> {
        match self.role(map) {
            Some(role) if !map.role_may(&role, command) => Err(Error::denied(
                "forbidden",
                &format!("the role {} may not {change}", role.label()),
            )),
            _ => Ok(()),
        }
    }

    /// Returns the role in the certificate with which `map` was read. A volume operator's map has only its own pools.
    pub(crate) fn role(&self, map: &ClusterMap) -> Option<Role> {
        let presented = self.presented_credential()?;
        let operator = Role::VolumeOperator(map.pools.keys().copied().collect());
        [Role::Administrator, Role::ReadOnly, operator]
            .into_iter()
            .find(|role| role.label() == presented.claims().role)
    }
}

impl<'a> Plan<'a> {
    pub(crate) fn new(map: &'a ClusterMap, object: String) -> Self {
        Self {
            map,
            object,
            steps: Vec::new(),
            has_consent: false,
            is_judged_by_client: false,
        }
    }

    /// Adds the command that changes `setting`.
    pub(crate) fn add(&mut self, setting: &'static str, command: impl Into<Command>) -> &mut Step {
        let command = command.into();
        self.steps.push_mut(Step {
            setting,
            is_predictable: !matches!(command, Command::SetGeometry { .. } | Command::Placement(_)),
            command,
            inverse: None,
            outcome: Outcome::NotApplied,
        })
    }

    /// Checks the commands, and passes each log entry to `propose`, which returns a refusal as a reply.
    pub(crate) async fn execute<F: Future<Output = Result<Reply>>>(
        mut self,
        role: Option<&Role>,
        mut propose: impl FnMut(Command) -> F,
    ) -> Result<()> {
        let map = self.map;
        let sees_all_volumes = role.map_or(map.security.is_open(), |role| *role == Role::Administrator);
        for step in self.steps.iter_mut().filter(|_| !sees_all_volumes) {
            if let Command::RenameVolume { volume, .. } = step.command {
                let name = map.volumes[&volume].name.clone();
                step.leave_to_leader(Some(Command::RenameVolume { volume, name }));
            }
        }
        self.steps
            .sort_by_key(|step| (step.is_predictable, step.inverse.is_none()));
        // A single command is atomic, and needs only the leader's verdict.
        if self.steps.len() > 1 {
            self.check_rights(role)?;
            self.dry_run(role)?;
        }
        let has_consent = self.has_consent || self.is_judged_by_client && self.steps.len() > 1;
        let command_of = |step: &Step| step.command(map, has_consent);
        for entry in self.steps.chunk_by_mut(|step, _| step.is_predictable) {
            let command = match &*entry {
                [step] => command_of(step),
                steps => Command::Batch(steps.iter().map(command_of).collect()),
            };
            let reply = propose(command).await;
            if let Err(error) = record_outcomes(map, entry, reply) {
                if !entry[0].is_predictable && entry[0].outcome == Outcome::NotApplied {
                    self.take_back(propose).await;
                }
                return Err(self.with_outcomes(error));
            }
        }
        Ok(())
    }

    /// Proposes the inverses of the commands that were applied.
    async fn take_back<F: Future<Output = Result<Reply>>>(&mut self, mut propose: impl FnMut(Command) -> F) {
        for step in &mut self.steps {
            if let Some(inverse) = step.inverse.take().filter(|_| step.outcome == Outcome::Applied) {
                step.outcome = match propose(inverse).await {
                    Ok(Reply::Refused(_)) => Outcome::Applied,
                    Ok(_) => Outcome::NotApplied,
                    Err(_) => Outcome::InDoubt,
                };
            }
        }
    }

    /// Names the forbidden setting, ahead of any other refusal. The leader enforces the rights.
    fn check_rights(&self, role: Option<&Role>) -> Result<()> {
        if let Some(role) = role
            && let Some(step) = self
                .steps
                .iter()
                .find(|step| !self.map.role_may(role, &step.command))
        {
            let message = format!(
                "the role {} may not propose a change to the {} of {}",
                role.label(),
                step.setting,
                self.object
            );
            return Err(Error::denied("forbidden", &message));
        }
        Ok(())
    }

    /// Applies the commands to a copy of the map, so that no rule of `apply` is restated here.
    fn dry_run(&self, role: Option<&Role>) -> Result<()> {
        let mut state = ClusterState::default();
        state.map = self.map.clone();
        for step in &self.steps {
            let command = step.command(self.map, self.has_consent);
            let admitted = match role {
                Some(role) => state.map.admit(role, command),
                None => Ok(command),
            };
            let applied = admitted.and_then(|command| state.apply(command).accepted());
            applied.map_err(|refusal| step.explain(&refusal, self.map))?;
        }
        Ok(())
    }

    /// Adds each setting's outcome to `error` if the change may be partial.
    fn with_outcomes(&self, mut error: Error) -> Error {
        if self.steps.len() == 1 || self.steps.iter().all(|step| step.outcome == Outcome::NotApplied) {
            return error;
        }
        for (outcome, label) in [
            (Outcome::Applied, "applied"),
            (Outcome::InDoubt, "possibly applied"),
            (Outcome::NotApplied, "not applied"),
        ] {
            let steps = self.steps.iter().filter(|step| step.outcome == outcome);
            let settings: Vec<_> = steps.map(|step| step.setting).collect();
            if !settings.is_empty() {
                error = error.with_detail(format!("{label}: {}", settings.join(", ")));
            }
        }
        error
    }
}

/// Records the reply to one log entry in its steps, and returns the first error.
fn record_outcomes(map: &ClusterMap, steps: &mut [Step], reply: Result<Reply>) -> Result<()> {
    let replies = match reply {
        Ok(Reply::Batch(replies)) => replies,
        Ok(reply) => vec![reply; steps.len()],
        Err(error) => {
            if error.kind() != ErrorKind::Refused {
                steps.iter_mut().for_each(|step| step.outcome = Outcome::InDoubt);
            }
            return Err(error);
        }
    };
    let mut result = Ok(());
    for (step, reply) in steps.iter_mut().zip(replies) {
        match reply {
            Reply::Refused(refusal) => result = result.and(Err(step.explain(&refusal, map))),
            _ => step.outcome = Outcome::Applied,
        }
    }
    result
}

impl Step {
    /// Marks a command whose refusal only the leader can tell.
    pub(crate) fn leave_to_leader(&mut self, inverse: Option<Command>) {
        self.is_predictable = false;
        self.inverse = inverse;
    }

    fn command(&self, map: &ClusterMap, has_consent: bool) -> Command {
        let command = self.command.clone();
        if has_consent {
            command.with_consent(map)
        } else {
            command
        }
    }

    fn explain(&self, refusal: &Refusal, map: &ClusterMap) -> Error {
        if let Command::SetGeometry { volume, geometry } = &self.command
            && let Refusal::TooFewDomains { available, .. } = refusal
            && let Some(pool) = map
                .volumes
                .get(volume)
                .and_then(|volume| map.pools.get(&volume.pool))
        {
            return refusal::too_few_domains_in_service(map, pool, *geometry, *available);
        }
        if let Command::Placement(PlacementCommand::Tier(TierCommand::MoveVolume {
            volume,
            pool,
            geometry,
        })) = &self.command
            && let Refusal::TooFewDomains { available, .. } = refusal
            && let Some((volume, pool)) = map.volumes.get(volume).zip(map.pools.get(pool))
        {
            let geometry = geometry.unwrap_or(volume.geometry_in(pool));
            return refusal::too_few_domains_in_service(map, pool, geometry, *available);
        }
        refusal::to_error(refusal, map)
    }
}
