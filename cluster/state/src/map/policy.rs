//! The settings of self-healing. They steer decisions only; `apply` just looks whether deallocation is off.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::refusal::{Refusal, invalid};

/// The default and minimum [node timeout](Policy::node_timeout): five heartbeats.
pub const SILENCE: Duration = Duration::from_millis(1000);

const DAY_SECONDS: u64 = 24 * 60 * 60;

/// When and how fast a cluster heals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// A drive that has been absent for this long is marked out. Large servers take five minutes and more to restart.
    pub rebuild_delay_seconds: u64,
    /// The same for a drive whose absence leaves data with no failure to spare, where m is at least 2. Guessed: longer
    /// than the restart of an agent.
    pub critical_rebuild_delay_seconds: u64,
    /// Each node rebuilds at least this fast, however busy its hosts are, in MiB of new chunks per second.
    pub rebuild_min_mib_per_second: u64,
    /// Each node moves data at most this fast, in MiB of new chunks per second. 0 is no limit.
    pub rebuild_max_mib_per_second: u64,
    /// Every volume is verified within this time. 0 turns periodic scrubs off.
    pub scrub_period_seconds: u64,
    /// A drive with more errors than this is drained. 0 turns that off. Guessed.
    pub drive_error_budget: u64,
    /// Whether chunks move from full drives to empty ones.
    pub rebalance_data: bool,
    /// Whether the leader moves volumes, to spread their owners and to follow their hosts.
    pub rebalance_owners: bool,
    /// An agent that has been silent for longer counts as dead, and its volumes fail over. Level 7.
    pub node_timeout_seconds: u64,
    /// Freed space is deallocated at most this fast on each drive, in MiB per second. 0 turns that off. Level 7.
    pub deallocate_mib_per_second: u64,
    /// A silent agent whose kernel still accepts connections is stalled, and counts as dead only after this time, or after the
    /// node timeout if that is longer. Level 8.
    pub stall_timeout_seconds: u64,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            rebuild_delay_seconds: 600,
            critical_rebuild_delay_seconds: 30,
            rebuild_min_mib_per_second: 16,
            rebuild_max_mib_per_second: 0,
            scrub_period_seconds: 7 * DAY_SECONDS,
            drive_error_budget: 50,
            rebalance_data: true,
            rebalance_owners: true,
            node_timeout_seconds: SILENCE.as_secs(),
            deallocate_mib_per_second: 256,
            // A Linux host with a keep-alive of 5 s waits longer for a silent path anyway.
            stall_timeout_seconds: 4,
        }
    }
}

/// Names a field of [`Policy`]. A command changes one at a time, so it cannot reset a field that its proposer does not
/// know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each is documented on its field")]
pub enum PolicySetting {
    RebuildDelaySeconds,
    CriticalRebuildDelaySeconds,
    RebuildMinMibPerSecond,
    RebuildMaxMibPerSecond,
    ScrubPeriodSeconds,
    DriveErrorBudget,
    RebalanceData,
    RebalanceOwners,
    NodeTimeoutSeconds,
    DeallocateMibPerSecond,
    StallTimeoutSeconds,
}

impl PolicySetting {
    /// Returns the values that the setting accepts.
    #[must_use]
    pub const fn range(self) -> RangeInclusive<u64> {
        match self {
            Self::RebuildDelaySeconds | Self::CriticalRebuildDelaySeconds => 1..=30 * DAY_SECONDS,
            Self::RebuildMinMibPerSecond => 1..=1 << 20,
            Self::RebuildMaxMibPerSecond | Self::DeallocateMibPerSecond => 0..=1 << 20,
            Self::ScrubPeriodSeconds => 0..=366 * DAY_SECONDS,
            Self::DriveErrorBudget => 0..=1_000_000,
            Self::RebalanceData | Self::RebalanceOwners => 0..=1,
            // A Linux host gives a command up after 30 s.
            Self::NodeTimeoutSeconds | Self::StallTimeoutSeconds => 1..=20,
        }
    }
}

impl Policy {
    /// Returns [`Self::node_timeout_seconds`].
    #[must_use]
    pub fn node_timeout(&self) -> Duration {
        Duration::from_secs(
            self.node_timeout_seconds
                .min(*PolicySetting::NodeTimeoutSeconds.range().end()),
        )
        .max(SILENCE)
    }

    /// Returns [`Self::stall_timeout_seconds`], or the node timeout if that is longer.
    #[must_use]
    pub fn stall_timeout(&self) -> Duration {
        let seconds_max = *PolicySetting::StallTimeoutSeconds.range().end();
        Duration::from_secs(self.stall_timeout_seconds.min(seconds_max)).max(self.node_timeout())
    }

    /// Changes one setting, and returns whether it had another value.
    pub(crate) fn set(&mut self, setting: PolicySetting, value: u64) -> Result<bool, Refusal> {
        let accepted = setting.range();
        if !accepted.contains(&value) {
            let reason = format!("{} to {}, not {value}", accepted.start(), accepted.end());
            return Err(invalid(&format!("{setting:?}"), &reason));
        }
        let before = *self;
        match setting {
            PolicySetting::RebuildDelaySeconds => self.rebuild_delay_seconds = value,
            PolicySetting::CriticalRebuildDelaySeconds => self.critical_rebuild_delay_seconds = value,
            PolicySetting::RebuildMinMibPerSecond => self.rebuild_min_mib_per_second = value,
            PolicySetting::RebuildMaxMibPerSecond => self.rebuild_max_mib_per_second = value,
            PolicySetting::ScrubPeriodSeconds => self.scrub_period_seconds = value,
            PolicySetting::DriveErrorBudget => self.drive_error_budget = value,
            PolicySetting::RebalanceData => self.rebalance_data = value == 1,
            PolicySetting::RebalanceOwners => self.rebalance_owners = value == 1,
            PolicySetting::NodeTimeoutSeconds => self.node_timeout_seconds = value,
            PolicySetting::DeallocateMibPerSecond => self.deallocate_mib_per_second = value,
            PolicySetting::StallTimeoutSeconds => self.stall_timeout_seconds = value,
        }
        Ok(*self != before)
    }
}
