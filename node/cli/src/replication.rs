//! `weft replication`.

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::{Args, Subcommand};
use weft_client::{
    EndedReplication, ForcedPromotion, RecoveryPoint, ReplicationChange, ReplicationInfo, ReplicationSpec,
    ReplicationState, format_bytes, format_duration, format_names,
};
use weft_proto::band::Geometry;
use weft_proto::compression::Compression;
use weft_state::labels::Selector;
use weft_state::services::format_interval;

use super::exit::Exit;
use super::output::{or_dash, table, timestamp};
use super::values::{one_of, parse_duration, parse_rate_limit, parse_volume_geometry};
use super::volume::CODECS;
use super::wait::{Progress, Wait, WaitArgs};
use super::{Failure, Result, Session};

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// The peer's volumes, which form a group with one common recovery point. Write VOLUME=NAME to give a replica another name.
    #[arg(required_unless_present = "selector", value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Replicate the peer's volumes with these labels, also later ones, such as app=shop. Needs --name.
    #[arg(long, short = 'l', conflicts_with = "volumes", requires = "name")]
    selector: Option<Selector>,
    /// The name of the first site under [[peer]] in the agents' configuration.
    #[arg(long, value_name = "NAME")]
    peer: String,
    /// The interval of the cycles, from 1m to 7d.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    every: Duration,
    /// The name of the replication. Default: the name of the first replica.
    #[arg(long)]
    name: Option<String>,
    /// Limit on the group's data on the link, such as 50MiB/s.
    #[arg(long, value_name = "RATE", value_parser = parse_rate_limit)]
    max_bandwidth: Option<u64>,
    /// The replicas' pool. Needed if the cluster has several pools.
    #[arg(long)]
    pool: Option<String>,
    /// The replicas' erasure code, such as 4+2. Default: the pool's, or the source's if that has more parity.
    #[arg(long, value_name = "K+M", value_parser = parse_volume_geometry)]
    ec: Option<Geometry>,
    /// Allow --ec K+0: the loss of any one of a replica's drives destroys the replica.
    #[arg(long, requires = "ec")]
    no_redundancy: bool,
    /// Compress the replicas with this codec. Default: each source's codec.
    #[arg(long, value_name = "CODEC", value_parser = one_of(CODECS))]
    compression: Option<Compression>,
    #[command(flatten)]
    wait: WaitArgs,
}

/// `weft replication …`
#[derive(Debug, Subcommand)]
pub(crate) enum ReplicationCommand {
    /// At the second site: create replicas of a peer's volumes, and keep them up to date.
    Create(CreateArgs),
    /// Show each replication's recovery point, lag, rate and remaining data.
    #[command(alias = "list")]
    Status {
        /// The name of one replication.
        name: Option<String>,
    },
    /// Change a replication's peer, interval or limit.
    #[command(group(clap::ArgGroup::new("change").args(["peer", "every", "max_bandwidth"]).required(true).multiple(true)))]
    Set {
        /// The name of the replication.
        name: String,
        /// The name of the other site under [[peer]] in the agents' configuration. The first site needs a peer for a failback.
        #[arg(long, value_name = "NAME")]
        peer: Option<String>,
        /// The interval of the cycles, from 1m to 7d.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        every: Option<Duration>,
        /// Limit on the group's data on the link, such as 50MiB/s, or off.
        #[arg(long, value_name = "RATE", value_parser = parse_rate_limit)]
        max_bandwidth: Option<u64>,
    },
    /// Stop copying. The replicas keep their recovery point.
    Pause {
        /// The name of the replication.
        name: String,
    },
    /// Continue a paused replication from its last progress.
    Resume {
        /// The name of the replication.
        name: String,
    },
    /// Start a cycle now.
    Sync {
        /// The name of the replication.
        name: String,
        /// Copy all data and not only the differences, which repairs a damaged replica.
        #[arg(long)]
        full: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Clone the replicas at their recovery point, to test a failover while replication goes on.
    Drill {
        /// The name of the replication.
        name: String,
        /// The text that is appended to each replica's name for its clone.
        #[arg(long, default_value = "-drill", allow_hyphen_values = true)]
        suffix: String,
    },
    /// Close this site's detached volumes to hosts, so that the other site can be promoted without loss.
    Demote {
        /// The name of the replication.
        name: String,
    },
    /// Make this site's replicas the volumes that hosts use. Without --force the other site must be demoted.
    Promote {
        /// The name of the replication.
        name: String,
        /// Go to the recovery point, because the other site is lost. Its later writes are missing here, and nothing stops
        /// its hosts. The command names the point, and asks before changing anything.
        #[arg(long)]
        force: bool,
        /// Promote even if the other site replies and still has the primaries.
        #[arg(long, requires = "force")]
        two_primaries: bool,
        /// Do not ask.
        #[arg(long, requires = "force")]
        yes: bool,
    },
    /// End a replication at this site. The other site keeps its volumes.
    Delete {
        /// The name of the replication.
        name: String,
        /// Take only this volume out of the group. May be repeated.
        #[arg(long, value_delimiter = ',')]
        volume: Vec<String>,
        /// Let replicas become ordinary volumes, with the contents of their recovery point.
        #[arg(long)]
        force: bool,
    },
}

impl Session {
    pub(super) async fn replication(&self, command: ReplicationCommand) -> Result<()> {
        let Self { client, output, .. } = self;
        let mut change = ReplicationChange::default();
        let info = match command {
            ReplicationCommand::Create(args) => self.create_replication(args).await?,
            ReplicationCommand::Status { name: Some(name) } => client.replication(&name).await?,
            ReplicationCommand::Status { name: None } => {
                output.one(&client.replications().await?, |all| status_text(all));
                return Ok(());
            }
            ReplicationCommand::Set {
                name,
                peer,
                every,
                max_bandwidth,
            } => {
                change.peer = peer;
                change.every = every;
                change.max_bytes_per_second = max_bandwidth.map(|mib| mib << 20);
                let info = client.change_replication(&name, &change).await?;
                if max_bandwidth.is_some() && info.role == "primary" {
                    eprintln!(
                        "weft: warning: this limit applies only after a failover; set the present limit at the other site"
                    );
                }
                info
            }
            ReplicationCommand::Pause { name } => {
                change.paused = Some(true);
                client.change_replication(&name, &change).await?
            }
            ReplicationCommand::Resume { name } => {
                change.paused = Some(false);
                client.change_replication(&name, &change).await?
            }
            ReplicationCommand::Sync { name, full, wait } => self.run_cycle(&name, full, wait).await?,
            ReplicationCommand::Drill { name, suffix } => {
                output.one(&client.drill_replication(&name, &suffix).await?, |drill| {
                    let volumes = drill.volumes.join(", ");
                    let warning = drill
                        .damage
                        .as_ref()
                        .map_or(String::new(), |damage| format!("warning: {damage}\n"));
                    format!(
                        "cloned {} as {volumes}; delete the clones after the drill\n{warning}",
                        point_text(&drill.point)
                    )
                });
                return Ok(());
            }
            ReplicationCommand::Demote { name } => client.demote_replication(&name).await?,
            ReplicationCommand::Promote {
                name, force: false, ..
            } => client.promote_replication(&name, None).await?,
            ReplicationCommand::Promote {
                name,
                yes,
                two_primaries,
                ..
            } => self.promote_by_force(&name, two_primaries, yes).await?,
            ReplicationCommand::Delete { name, volume, force } => {
                output.one(
                    &client.delete_replication(&name, &volume, force).await?,
                    |ended| ended_text(ended, &name, &volume),
                );
                return Ok(());
            }
        };
        output.one(&info, |info| status_text(std::slice::from_ref(info)));
        Ok(())
    }

    async fn create_replication(&self, args: CreateArgs) -> Result<ReplicationInfo> {
        let mut spec = ReplicationSpec::new(args.volumes, args.peer, args.every);
        spec.name = args.name;
        spec.selector = args.selector;
        spec.max_bytes_per_second = args.max_bandwidth.unwrap_or(0) << 20;
        spec.options.pool = args.pool;
        spec.options.geometry = args.ec;
        spec.options.no_redundancy = args.no_redundancy;
        spec.options.compression = args.compression;
        let created = self.client.create_replication(&spec).await?;
        if !args.wait.wait {
            return Ok(created);
        }
        let is_done = |info: &ReplicationInfo| info.recovery_point.is_some() || info.role == "primary";
        self.follow_replication(&created.name, "the first copy", args.wait, is_done)
            .await
    }

    async fn run_cycle(&self, name: &str, is_full: bool, wait: WaitArgs) -> Result<ReplicationInfo> {
        let former_point = self.client.replication(name).await?.recovery_point;
        let started = self.client.sync_replication(name, is_full).await?;
        if !wait.wait {
            return Ok(started);
        }
        let is_done =
            |info: &ReplicationInfo| info.answered_request >= started.last_request || info.role == "primary";
        let info = self
            .follow_replication(&started.name, "the cycle", wait, is_done)
            .await?;
        let failure = match (&info.problem, info.state) {
            (Some(problem), _) => format!("the cycle has failed, and is retried: {problem}"),
            (None, ReplicationState::Primary) => {
                "the replicas were promoted before the cycle ended".to_owned()
            }
            (None, ReplicationState::Demoted) => {
                "there is nothing to copy until the other site is promoted".to_owned()
            }
            (None, ReplicationState::Promotable) if !is_full => return Ok(info),
            (None, ReplicationState::Promotable) if info.recovery_point == former_point => {
                "nothing was copied, because the other site is demoted; promote that site again to get a full copy".to_owned()
            }
            (None, _) if info.recovery_point == former_point => {
                "no new recovery point has arrived; see `weft replication status` at the other site".to_owned()
            }
            (None, _) => return Ok(info),
        };
        Err(Failure::new(Exit::Refused, failure))
    }

    async fn follow_replication(
        &self,
        name: &str,
        work: &str,
        args: WaitArgs,
        is_done: impl Fn(&ReplicationInfo) -> bool,
    ) -> Result<ReplicationInfo> {
        let mut wait = Wait::start(self.output, &format!("{work} of {name}"), args.timeout)?;
        loop {
            let info = wait.poll(async || self.client.replication(name).await).await?;
            if is_done(&info) {
                return Ok(info);
            }
            let blocked = info
                .paused
                .then(|| "the replication is paused".to_owned())
                .or(info
                    .problem
                    .map(|problem| format!("the last attempt has failed: {problem}")));
            if blocked.is_some() || info.left_bytes.is_some_and(|left| left > 0) {
                wait.show(Progress::bytes(info.left_bytes.unwrap_or(0)).blocked(blocked));
            }
        }
    }

    async fn promote_by_force(
        &self,
        name: &str,
        allows_two_primaries: bool,
        is_confirmed: bool,
    ) -> Result<ReplicationInfo> {
        let to = |point| {
            Some(ForcedPromotion {
                point,
                allows_two_primaries,
            })
        };
        let info = self.client.replication(name).await?;
        let Some(point) = info.recovery_point.as_ref().filter(|_| info.role != "primary") else {
            // The client explains a missing point, and accepts a primary.
            return Ok(self.client.promote_replication(name, to("")).await?);
        };
        let is_dated_ahead = info.lag_seconds.is_none();
        let age = self.client.cluster_time().await?.saturating_sub(point.taken_at);
        let age = if is_dated_ahead {
            "by a clock that was ahead".to_owned()
        } else {
            format!("{} ago", format_duration(Duration::from_secs(age)))
        };
        let established = Vec::from_iter(
            info.volumes
                .iter()
                .filter(|name| !info.joining.contains(name))
                .cloned(),
        );
        eprintln!(
            "weft: {} will go to {}, {age}. Later writes of the other site are missing here, and nothing stops its hosts.",
            format_names(&established),
            point_text(point)
        );
        if !info.joining.is_empty() {
            eprintln!(
                "weft: warning: {} will be missing, because the first copy has not finished",
                format_names(&info.joining)
            );
        }
        for warning in info.uncovered.iter().chain(&info.damage) {
            eprintln!("weft: warning: {warning}");
        }
        if !is_confirmed {
            let refused =
                |reason: &str| Failure::new(Exit::Refused, format!("{reason}; nothing was changed"));
            if self.output.json || !std::io::stdin().is_terminal() {
                return Err(refused("a forced promotion needs --yes where it cannot ask"));
            }
            eprint!("Type the replication's name to go on: ");
            if !matches!(std::io::stdin().lines().next(), Some(Ok(line)) if line.trim() == name) {
                return Err(refused("that is not the replication's name"));
            }
        }
        Ok(self.client.promote_replication(name, to(&point.name)).await?)
    }
}

fn point_text(point: &RecoveryPoint) -> String {
    format!("{} of {}", point.name, timestamp(point.taken_at))
}

fn status_text(all: &[ReplicationInfo]) -> String {
    let header = [
        "NAME", "VOLUMES", "PEER", "EVERY", "STATE", "POINT", "TAKEN", "LAG", "RATE", "LEFT",
    ];
    let mut text = table(&header, &Vec::from_iter(all.iter().map(row)));
    for info in all {
        text.extend(
            info.selector
                .iter()
                .map(|selector| format!("{}: follows the labels {selector}\n", info.name)),
        );
        text.extend(
            info.problem
                .iter()
                .chain(&info.damage)
                .map(|problem| format!("{}: {problem}\n", info.name)),
        );
        if !info.diverged.is_empty() {
            text += &format!(
                "{}: any writes that the other site has never got are only in {}; check those snapshots before you delete them\n",
                info.name,
                info.diverged.join(", ")
            );
        }
    }
    text
}

fn row(info: &ReplicationInfo) -> Vec<String> {
    let point = info.recovery_point.as_ref();
    let rate = |bytes: u64| (bytes > 0).then(|| format!("{}/s", format_bytes(bytes)));
    let limit = rate(info.max_bytes_per_second).map_or(String::new(), |limit| format!(" of {limit}"));
    vec![
        info.name.clone(),
        info.volumes.join(","),
        or_dash(info.peer.clone()),
        format_interval(info.every_seconds),
        format!("{}{}", info.state, if info.behind { ", behind" } else { "" }),
        or_dash(point.map(|point| &point.name)),
        or_dash(point.map(|point| timestamp(point.taken_at))),
        or_dash(
            info.lag_seconds
                .map(|lag| format_duration(Duration::from_secs(lag))),
        ),
        or_dash(rate(info.bytes_per_second)) + &limit,
        or_dash(info.left_bytes.filter(|left| *left > 0).map(format_bytes)),
    ]
}

fn ended_text(ended: &EndedReplication, group: &str, chosen: &[String]) -> String {
    let mut text = String::new();
    if !ended.kept.is_empty() {
        let contents = ended
            .point
            .as_ref()
            .map_or(String::new(), |point| format!(", at {}", point_text(point)));
        text += &format!("no longer replicated{contents}: {}\n", ended.kept.join(", "));
    }
    if !ended.deleted.is_empty() {
        text += &format!(
            "deleted, because the first copy had not finished: {}\n",
            ended.deleted.join(", ")
        );
    }
    let options = String::from_iter(chosen.iter().map(|volume| format!(" --volume {volume}")));
    format!(
        "{text}run `weft replication delete {group}{options}` at the other site too, and revoke the credentials that are no \
         longer needed\n"
    )
}
