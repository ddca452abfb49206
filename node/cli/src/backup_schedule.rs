//! `weft backup schedule`, and the rules of retention.

use std::time::Duration;

use clap::{Args, Subcommand};
use weft_client::{BackupScheduleInfo, BackupSubject};
use weft_state::labels::Selector;
use weft_state::services::{BackupSchedule, Retention, TimeOfDay};

use super::exit::Exit;
use super::output::{or_dash, timestamp};
use super::values::{parse_duration, parse_rate_limit};
use super::{Failure, Result, Session};

/// Which backups stay. One stays if any rule keeps it.
#[derive(Debug, Args)]
pub(crate) struct RetentionArgs {
    /// Keep so many of each volume's newest backups.
    #[arg(long, alias = "keep-last", value_name = "COUNT")]
    keep: Option<usize>,
    /// Keep the backups that are at most so much older than the volume's newest, such as 14d.
    #[arg(long, value_name = "DURATION", value_parser = parse_age)]
    keep_within: Option<Duration>,
    /// Keep the last backup of so many days (UTC) that have a backup.
    #[arg(long, value_name = "COUNT")]
    keep_daily: Option<u32>,
    /// The same for weeks, which start on Monday.
    #[arg(long, value_name = "COUNT")]
    keep_weekly: Option<u32>,
    /// The same for months.
    #[arg(long, value_name = "COUNT")]
    keep_monthly: Option<u32>,
}

/// In Borg and restic `6m` is half a year, so it must not silently be six minutes.
fn parse_age(text: &str) -> Result<Duration, String> {
    if text
        .trim()
        .strip_suffix(['m', 'M'])
        .is_some_and(|rest| rest.trim().ends_with(|c: char| c.is_ascii_digit()))
    {
        return Err(
            "`m` could be minutes or months; write `min`, or a number of days such as 180d".to_owned(),
        );
    }
    parse_duration(text)
}

impl RetentionArgs {
    /// Returns `None` without a rule. It is empty only for an explicit `--keep 0`.
    pub(super) fn rules(&self) -> Option<Retention> {
        let rules = Retention {
            keep: self.keep.unwrap_or(0).try_into().unwrap_or(u32::MAX),
            keep_within_seconds: self.keep_within.map_or(0, |age| age.as_secs().max(1)),
            keep_daily: self.keep_daily.unwrap_or(0),
            keep_weekly: self.keep_weekly.unwrap_or(0),
            keep_monthly: self.keep_monthly.unwrap_or(0),
        };
        (self.keep.is_some() || !rules.is_empty()).then_some(rules)
    }
}

/// A volume, a pool or a selector.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(crate) struct SubjectArgs {
    /// Volume name.
    volume: Option<String>,
    /// Every volume of this pool, also later ones. A volume's own schedule to the same repository goes first.
    #[arg(long)]
    pool: Option<String>,
    /// Every volume with these labels, such as tier=gold, also later ones.
    #[arg(long, short = 'l')]
    selector: Option<Selector>,
}

impl SubjectArgs {
    fn optional(&self) -> Option<BackupSubject<'_>> {
        self.volume
            .as_deref()
            .map(BackupSubject::Volume)
            .or(self.pool.as_deref().map(BackupSubject::Pool))
            .or(self.selector.as_ref().map(BackupSubject::Selector))
    }

    fn required(&self) -> Result<BackupSubject<'_>> {
        self.optional().ok_or_else(|| {
            Failure::new(
                Exit::Usage,
                "name a volume, a pool with --pool, or labels with --selector",
            )
        })
    }
}

/// `weft backup schedule …`
#[derive(Debug, Subcommand)]
pub(crate) enum BackupScheduleCommand {
    /// Add or replace the schedule to a repository. The first backup starts at once.
    Set {
        #[command(flatten)]
        subject: SubjectArgs,
        /// The name of a repository in the agents' configuration.
        #[arg(long, short, value_name = "NAME")]
        repository: String,
        /// The interval, such as 6h or 1d. Intervals count from midnight UTC, or from --at.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        every: Duration,
        /// The time of day and its time zone, such as "02:30 Europe/Berlin". The interval must be whole hours.
        #[arg(long, value_name = "TIME")]
        at: Option<TimeOfDay>,
        /// The most that the backups together write to the repository, such as 50MiB/s. Default: no limit.
        #[arg(long, value_name = "RATE", value_parser = parse_rate_limit)]
        max_bandwidth: Option<u64>,
        #[command(flatten)]
        retention: RetentionArgs,
        /// The interval at which all backups of each volume are read and verified. Default: 30d.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        verify_every: Option<Duration>,
        /// Never verify the backups.
        #[arg(long, conflicts_with = "verify_every")]
        no_verify: bool,
        /// Accept that the location no longer has the earlier backups, as after its disk was replaced.
        #[arg(long)]
        new_repository: bool,
    },
    /// Remove a schedule. Its backups stay.
    Remove {
        #[command(flatten)]
        subject: SubjectArgs,
        /// The name of its repository.
        #[arg(long, short, value_name = "NAME")]
        repository: String,
    },
    /// List the schedules, and the last backup of each volume.
    List(SubjectArgs),
}

impl Session {
    pub(super) async fn backup_schedule(&self, command: BackupScheduleCommand) -> Result<()> {
        let client = &self.client;
        let schedules = match command {
            BackupScheduleCommand::Set {
                subject,
                repository,
                every,
                at,
                max_bandwidth,
                retention,
                verify_every,
                no_verify,
                new_repository,
            } => {
                let verify_every = verify_every
                    .map_or(BackupSchedule::VERIFY_EVERY_SECONDS_DEFAULT, |every| {
                        every.as_secs().max(1)
                    });
                let schedule = BackupSchedule {
                    every_seconds: every.as_secs(),
                    retention: retention.rules().unwrap_or_default(),
                    verify_every_seconds: if no_verify { 0 } else { verify_every },
                    at,
                    max_bytes_per_second: max_bandwidth.unwrap_or(0) << 20,
                };
                let subject = subject.required()?;
                let schedules = client
                    .set_backup_schedule(subject, &repository, schedule, new_repository)
                    .await?;
                if let BackupSubject::Volume(volume) = subject {
                    self.warn_of_idle_schedule(volume).await?;
                }
                schedules
            }
            BackupScheduleCommand::Remove { subject, repository } => {
                client
                    .remove_backup_schedule(subject.required()?, &repository)
                    .await?
            }
            BackupScheduleCommand::List(subject) => client.backup_schedules(subject.optional()).await?,
        };
        let header = [
            "VOLUME",
            "POOL",
            "SELECTOR",
            "REPOSITORY",
            "RUNNER",
            "EVERY",
            "KEEP",
            "LAST",
            "VERIFIED",
            "STATE",
        ];
        self.output.rows(&header, &schedules, row);
        Ok(())
    }
}

fn row(info: &BackupScheduleInfo) -> Vec<String> {
    let status = info.status.clone().unwrap_or_default();
    vec![
        info.volume.clone().unwrap_or_else(|| "*".to_owned()),
        or_dash(info.pool.clone()),
        or_dash((!info.selectors.is_empty()).then(|| info.selectors.join(" "))),
        info.repository.clone(),
        or_dash(info.runner.clone()),
        match info.schedule.max_bytes_per_second {
            0 => info.schedule.times(),
            rate => format!(
                "{}, at most {}/s",
                info.schedule.times(),
                weft_client::format_bytes(rate)
            ),
        },
        info.schedule.retention.to_string(),
        or_dash(status.last_at.map(timestamp)),
        or_dash(status.verified_at.map(timestamp)),
        or_dash(info.state.map(|state| {
            info.problem
                .as_ref()
                .map_or(state.to_owned(), |problem| format!("{state}: {problem}"))
        })),
    ]
}
