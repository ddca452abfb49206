//! `weft snapshot schedule`.

use std::time::Duration;

use clap::{Args, Subcommand};
use weft_client::{ScheduleInfo, SelectorScheduleInfo};
use weft_state::labels::Selector;
use weft_state::model::Operation;
use weft_state::services::{Schedule, format_interval};

use super::output::{or_dash, timestamp};
use super::values::parse_duration;
use super::{Result, Session};

/// One schedule.
#[derive(Debug, Args)]
pub(crate) struct ScheduleName {
    /// Volume name.
    #[arg(required_unless_present = "selector")]
    volume: Option<String>,
    /// Every volume with these labels, also later ones. A volume's own schedule with the same interval goes first.
    #[arg(long, short = 'l', conflicts_with = "volume")]
    selector: Option<Selector>,
    /// The interval, such as 1h or 7d. Intervals count from midnight UTC.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    every: Duration,
}

/// `weft snapshot schedule …`
#[derive(Debug, Subcommand)]
pub(crate) enum ScheduleCommand {
    /// Add a schedule, or change how many snapshots the schedule with this interval keeps.
    Set {
        #[command(flatten)]
        schedule: ScheduleName,
        /// The number of its snapshots that stay, 1 to 1000.
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=i64::from(Schedule::KEEP_MAX)))]
        keep: u32,
    },
    /// Remove a schedule. Its snapshots stay.
    Remove(ScheduleName),
    /// List the schedules of a volume, or of all volumes.
    List {
        /// Volume name.
        volume: Option<String>,
        /// List the schedules of selectors instead, with the number of their volumes.
        #[arg(long, conflicts_with = "volume")]
        selectors: bool,
    },
}

impl Session {
    pub(super) async fn snapshot_schedule(&self, command: ScheduleCommand) -> Result<()> {
        match command {
            ScheduleCommand::Set { schedule, keep } => self.set_schedule(schedule, keep).await?,
            ScheduleCommand::Remove(schedule) => self.set_schedule(schedule, 0).await?,
            ScheduleCommand::List { selectors: true, .. } => {
                self.print_selector_schedules(&self.client.selector_schedules().await?);
            }
            ScheduleCommand::List { volume, .. } => {
                self.print_schedules(&self.client.schedules(volume.as_deref()).await?);
            }
        }
        Ok(())
    }

    async fn set_schedule(&self, name: ScheduleName, keep: u32) -> Result<()> {
        let client = &self.client;
        if let Some(selector) = &name.selector {
            self.print_selector_schedules(&client.set_selector_schedule(selector, name.every, keep).await?);
        } else if let Some(volume) = &name.volume {
            self.print_schedules(&client.set_schedule(volume, name.every, keep).await?);
            if keep > 0 {
                self.warn_of_idle_schedule(volume).await?;
            }
        }
        Ok(())
    }

    /// Warns if `volume` has got a schedule that does not run yet.
    pub(super) async fn warn_of_idle_schedule(&self, volume: &str) -> Result<()> {
        let map = self.client.map_with(volume).await?;
        let checked = map
            .volume_named(volume)
            .map(|volume| volume.check_allows(Operation::Schedule));
        if let Some(Err(reason)) = checked {
            eprintln!("weft: warning: the schedule does not run yet, because {reason}");
        }
        Ok(())
    }

    fn print_schedules(&self, schedules: &[ScheduleInfo]) {
        let has_selectors = schedules.iter().any(|schedule| schedule.selector.is_some());
        let mut header = vec!["VOLUME", "EVERY", "KEEP", "LAST"];
        header.extend(has_selectors.then_some("SELECTOR"));
        self.output.rows(&header, schedules, |schedule| {
            let mut row = vec![
                schedule.volume.clone(),
                format_interval(schedule.every_seconds),
                schedule.keep.to_string(),
                or_dash(schedule.last_at.map(timestamp)),
            ];
            row.extend(has_selectors.then(|| or_dash(schedule.selector.clone())));
            row
        });
    }

    fn print_selector_schedules(&self, schedules: &[SelectorScheduleInfo]) {
        self.output
            .rows(&["SELECTOR", "EVERY", "KEEP", "VOLUMES"], schedules, |schedule| {
                vec![
                    schedule.selector.clone(),
                    format_interval(schedule.every_seconds),
                    schedule.keep.to_string(),
                    schedule.volumes.to_string(),
                ]
            });
    }
}
