//! `weft status`.

use serde::Serialize;
use weft_client::{ClusterStatus, HealthReport, PoolStatus, format_bytes, format_names};
use weft_state::map::DomainLevel;
use weft_state::redundancy::VolumeHealth;
use weft_state::report::IoRates;

use super::exit::Exit;
use super::health::{counts_text, health_text, summary_text};
use super::rebuild::recovery_lines;
use super::{Failure, Result, Session};

/// The JSON of a status without a leader: the usual error, and what the agents know.
#[derive(Serialize)]
struct Leaderless<'a> {
    error: String,
    #[serde(flatten)]
    data: weft_client::ErrorData,
    #[serde(flatten)]
    health: &'a HealthReport,
}

impl Session {
    pub(super) async fn status(&self) -> Result<()> {
        let no_leader = match self.client.overview().await {
            Ok(status) => {
                self.output.one(&status, status_text);
                return Ok(());
            }
            Err(no_leader) => no_leader,
        };
        let health = &no_leader.health;
        let leaderless = Leaderless {
            error: no_leader.error.to_string(),
            data: no_leader.error.data(),
            health,
        };
        self.output.one(&leaderless, |_| match health.agents.is_empty() {
            true => String::new(),
            false => health_text(health),
        });
        eprintln!("weft: {}", no_leader.error);
        Err(Failure::Verdict(Exit::from(no_leader.error.kind()).code()))
    }
}

pub(super) fn status_text(status: &ClusterStatus) -> String {
    let mut text = summary_text(&status.health);
    text += &format!(
        "cluster  {} ({})\n",
        status.name.as_deref().unwrap_or_default(),
        status.cluster.map(|id| id.to_string()).unwrap_or_default()
    );
    text += &format!(
        "leader   {} (voters: {})\n",
        status.leader,
        status.voters.join(", ")
    );
    text += &format!(
        "nodes    {} of {} up{}\n",
        status.nodes_up,
        status.nodes,
        exceptions("down", &status.nodes_down)
    );
    text += &format!(
        "drives   {} of {} online{}\n",
        status.drives_online,
        status.drives,
        exceptions("offline", &status.drives_down)
    );
    text += &volumes_line(status);
    text.extend(status.pools.iter().map(pool_lines));
    text.extend(status.io.as_ref().map(io_line));
    let recovery = recovery_lines(&status.recovery);
    if !recovery.is_empty() {
        text += &format!("recovery {}\n", recovery.join("\n         "));
    }
    text
}

/// Formats the unhealthy objects for the end of a status line.
fn exceptions(state: &str, names: &[String]) -> String {
    match names {
        [] => String::new(),
        _ => format!("; {state}: {}", format_names(names)),
    }
}

fn volumes_line(status: &ClusterStatus) -> String {
    let mut line = format!(
        "volumes  {} of {} serving",
        status.volumes - status.volumes_waiting.len(),
        status.volumes
    );
    if status
        .volumes_by_health
        .keys()
        .any(|health| *health != VolumeHealth::Healthy)
    {
        line += &format!(" ({})", counts_text(&status.volumes_by_health));
    }
    line + &exceptions("waiting for drives or an owner", &status.volumes_waiting) + "\n"
}

fn pool_lines(pool: &PoolStatus) -> String {
    let mut text = format!(
        "pool     {} {}: ",
        pool.name.as_deref().unwrap_or_default(),
        pool.ec
    );
    text.extend(
        pool.stored_bytes
            .map(|bytes| format!("{} stored, ", format_bytes(bytes))),
    );
    text += &format!(
        "{} free for hosts, of {}",
        format_bytes(pool.free_for_hosts_bytes),
        format_bytes(pool.usable_bytes)
    );
    if pool.capacity_ec != pool.ec {
        text += &format!(" at {}", pool.capacity_ec);
    }
    text += &format!(" ({} raw", format_bytes(pool.raw_bytes));
    // Space is stranded when drives differ in size or are filled unevenly.
    let stranded = pool.free_bytes - pool.allocatable_bytes;
    if stranded > pool.raw_bytes / 20 {
        text += &format!(
            ", {} of it stranded on too few failure domains",
            format_bytes(stranded)
        );
    }
    text += ")\n";
    let growth = pool
        .growth_bytes_per_day
        .map(|bytes| format!("growth {} a day", super::output::signed_bytes(bytes)));
    let full = pool
        .full_in_seconds
        .map(|seconds| format!("full in {}", super::output::days(seconds)));
    let forecast = Vec::from_iter(growth.into_iter().chain(full));
    if !forecast.is_empty() {
        text += &format!("         {}\n", forecast.join(", "));
    }
    let outage = match pool.domain {
        DomainLevel::Rack => "capacity with a rack down",
        DomainLevel::Node | DomainLevel::Drive => "capacity with a server down",
    };
    let limits = [
        (
            Some(pool.guaranteed_bytes).filter(|bytes| *bytes > 0),
            "set aside for guarantees",
        ),
        (pool.quota_bytes, "quota"),
        (pool.rebuild_room_bytes, "rebuild room"),
        (pool.outage_bytes, outage),
        (
            pool.worst_outage_bytes
                .filter(|bytes| Some(*bytes) != pool.outage_bytes),
            "after the worst tolerated failures",
        ),
    ];
    let limits = Vec::from_iter(
        limits
            .iter()
            .filter_map(|(bytes, name)| Some(format!("{name} {}", format_bytes((*bytes)?)))),
    );
    if !limits.is_empty() {
        text += &format!("         {}\n", limits.join(", "));
    }
    text.extend(pool.tiers.as_ref().map(tier_lines));
    text.extend(pool.dedup.map(|savings| {
        format!(
            "         de-duplication saves {}: {} of shared blocks take {}\n",
            format_bytes(savings.saved_bytes),
            format_bytes(savings.shared_bytes),
            format_bytes(savings.store_bytes)
        )
    }));
    text.extend(
        pool.too_few_domains
            .iter()
            .map(|advice| format!("         {advice}\n")),
    );
    text
}

fn tier_lines(tiers: &weft_client::PoolTiers) -> String {
    let mut text = format!(
        "         fast pool {} holds {} for it until that is moved here; drives in use: {} % fast, {} % capacity\n",
        tiers.fast_pool,
        format_bytes(tiers.fast_bytes),
        tiers.fast_percent,
        tiers.capacity_percent
    );
    if tiers.host_written_bytes > 0 {
        let ratio = |bytes: u64| bytes as f64 / tiers.host_written_bytes as f64;
        text += &format!(
            "         hosts wrote {}, {:.0} % of it past the fast pool; drive bytes per host byte: {:.2} fast, {:.2} capacity\n",
            format_bytes(tiers.host_written_bytes),
            ratio(tiers.bypassed_bytes) * 100.0,
            ratio(tiers.fast_written_bytes),
            ratio(tiers.capacity_written_bytes)
        );
    }
    text
}

fn io_line(io: &IoRates) -> String {
    let part = |what: &str, commands: u64, bytes: u64, micros: u64| match commands {
        0 => format!("no {what}"),
        _ => format!(
            "{commands} {what}/s, {}/s, {:.2} ms each",
            format_bytes(bytes),
            micros as f64 / 1000.0
        ),
    };
    format!(
        "I/O      {}; {}\n",
        part(
            "reads",
            io.reads_per_second,
            io.read_bytes_per_second,
            io.read_latency_micros
        ),
        part(
            "writes",
            io.writes_per_second,
            io.write_bytes_per_second,
            io.write_latency_micros
        )
    )
}
