//! The cluster's settings: the number of voters, and the policy of self-healing.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;
use weft_message::message;
use weft_state::healing::{HealCommand, Policy, PolicySetting};
use weft_state::{Command, Level};

use crate::{Client, Error, Result, format_bytes, format_duration, validate, view};

/// The settings of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ClusterSettings {
    /// The cluster's name.
    pub name: String,
    /// The cluster's level.
    pub level: Level,
    /// The number of Raft voters that the leader aims at.
    pub voters: u8,
    /// Names of the nodes that vote now.
    pub voting_nodes: Vec<String>,
    /// Number of nodes.
    #[serde(skip)]
    pub nodes: usize,
    /// When and how fast the cluster heals.
    #[serde(flatten)]
    #[serde(serialize_with = "crate::shapes::shaped::<crate::shapes::PolicyInfo, _, _>")]
    #[schemars(with = "crate::shapes::PolicyInfo")]
    pub policy: Policy,
    /// Whether freed space is not deallocated since a recovery, until its rate is set again.
    pub deallocation_paused: bool,
}

/// The settings to change; `None` keeps a value. The fields after `voters` are described at [`Policy`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SettingsChange {
    /// The number of Raft voters: 1, 3 or 5.
    pub voters: Option<u32>,
    /// [`Policy::rebuild_delay_seconds`].
    pub rebuild_delay: Option<Duration>,
    /// [`Policy::critical_rebuild_delay_seconds`].
    pub critical_rebuild_delay: Option<Duration>,
    /// [`Policy::rebuild_min_mib_per_second`].
    pub rebuild_min_mib_per_second: Option<u64>,
    /// [`Policy::rebuild_max_mib_per_second`].
    pub rebuild_max_mib_per_second: Option<u64>,
    /// [`Policy::scrub_period_seconds`].
    pub scrub_period: Option<Duration>,
    /// [`Policy::drive_error_budget`].
    pub drive_error_budget: Option<u64>,
    /// [`Policy::rebalance_data`].
    pub rebalance_data: Option<bool>,
    /// [`Policy::rebalance_owners`].
    pub rebalance_owners: Option<bool>,
    /// [`Policy::node_timeout_seconds`].
    pub node_timeout: Option<Duration>,
    /// [`Policy::stall_timeout_seconds`].
    pub stall_timeout: Option<Duration>,
    /// [`Policy::deallocate_mib_per_second`].
    pub deallocate_mib_per_second: Option<u64>,
}

impl Client {
    /// Returns the cluster's settings.
    pub async fn settings(&self) -> Result<ClusterSettings> {
        let map = self.map_without_volumes().await?;
        let status = self.metadata_status().await?;
        let cluster = crate::cluster::cluster_of(&map)?;
        Ok(ClusterSettings {
            name: cluster.name.clone(),
            level: map.level,
            voters: cluster.settings.voters,
            voting_nodes: status
                .voters
                .iter()
                .map(|node| view::node_name(&map, *node))
                .collect(),
            nodes: map.nodes.len(),
            policy: map.policy,
            deallocation_paused: map.is_deallocation_paused(),
        })
    }

    /// Changes settings, and returns all of them. The leader changes the voters in the background.
    ///
    /// # Errors
    /// `Invalid` if a value is out of range, or the minimum rebuild rate would exceed the maximum. Nothing is changed
    /// then.
    pub async fn change_settings(&self, change: &SettingsChange) -> Result<ClusterSettings> {
        let commands = change.commands()?;
        change.check_rates(&self.map_without_volumes().await?.policy)?;
        self.propose_all(commands).await?;
        self.settings().await
    }
}

impl SettingsChange {
    fn commands(&self) -> Result<Vec<Command>> {
        use PolicySetting as Setting;
        let mut commands = Vec::new();
        if let Some(voters) = self.voters {
            validate::voters(voters)?;
            commands.push(Command::SetVoters { voters: voters as u8 });
        }
        let mut set = |setting: Setting, what: &str, value: Option<u64>, format: fn(u64) -> String| {
            let Some(value) = value else {
                return Ok(());
            };
            let range = setting.range();
            if !range.contains(&value) {
                let [value, min, max] = [value, *range.start(), *range.end()].map(format);
                return Err(Error::invalid(format!(
                    "a {what} of {value} is invalid: use {min} to {max}"
                )));
            }
            commands.push(Command::Heal(HealCommand::SetPolicy { setting, value }));
            Ok(())
        };
        let seconds = |duration: Option<Duration>| duration.map(|duration| duration.as_secs());
        let time = |seconds| format_duration(Duration::from_secs(seconds));
        let count = |count: u64| count.to_string();
        let (delay, critical) = (seconds(self.rebuild_delay), seconds(self.critical_rebuild_delay));
        set(Setting::RebuildDelaySeconds, "rebuild delay", delay, time)?;
        set(
            Setting::CriticalRebuildDelaySeconds,
            "critical rebuild delay",
            critical,
            time,
        )?;
        let (min, max) = (self.rebuild_min_mib_per_second, self.rebuild_max_mib_per_second);
        set(Setting::RebuildMinMibPerSecond, "minimum rebuild rate", min, rate)?;
        set(Setting::RebuildMaxMibPerSecond, "maximum rebuild rate", max, rate)?;
        set(
            Setting::ScrubPeriodSeconds,
            "scrub period",
            seconds(self.scrub_period),
            time,
        )?;
        set(
            Setting::DriveErrorBudget,
            "drive error budget",
            self.drive_error_budget,
            count,
        )?;
        let [data, owners] = [self.rebalance_data, self.rebalance_owners].map(|on| on.map(u64::from));
        set(Setting::RebalanceData, "switch", data, count)?;
        set(Setting::RebalanceOwners, "switch", owners, count)?;
        set(
            Setting::NodeTimeoutSeconds,
            "node timeout",
            seconds(self.node_timeout),
            time,
        )?;
        set(
            Setting::StallTimeoutSeconds,
            "stall timeout",
            seconds(self.stall_timeout),
            time,
        )?;
        set(
            Setting::DeallocateMibPerSecond,
            "deallocation rate",
            self.deallocate_mib_per_second,
            rate,
        )?;
        Ok(commands)
    }

    fn check_rates(&self, policy: &Policy) -> Result<()> {
        let (min, max) = (self.rebuild_min_mib_per_second, self.rebuild_max_mib_per_second);
        let is_changed = min.or(max).is_some();
        let min = min.unwrap_or(policy.rebuild_min_mib_per_second);
        let max = max.unwrap_or(policy.rebuild_max_mib_per_second);
        if is_changed && max != 0 && min > max {
            let message = format!(
                "the minimum rebuild rate, {}, would exceed the maximum, {}",
                rate(min),
                rate(max)
            );
            return Err(Error::invalid(message)
                .with_hint(message!("set --rebuild-min-rate and --rebuild-max-rate together")));
        }
        Ok(())
    }
}

fn rate(mib_per_second: u64) -> String {
    format!("{}/s", format_bytes(mib_per_second.saturating_mul(1 << 20)))
}
