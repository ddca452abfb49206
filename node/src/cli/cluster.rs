//! `weft init`, `weft join` and `weft status`.

use weft_client::{ClusterStatus, PoolStatus, format_bytes};

use super::{Result, Session};

/// Maximum number of names in a line of `weft status`; further ones are only counted.
const NAMES_MAX: usize = 8;

impl Session {
    pub(super) async fn init(&self, agent: &str, name: &str, voters: u32, force: bool) -> Result<()> {
        let created = self.client.init(agent, name, voters, force).await?;
        self.output.one(&created, |created| {
            format!(
                "cluster {} created; its first node is {}\n",
                created.cluster, created.node
            )
        });
        Ok(())
    }

    pub(super) async fn join(&self, agent: &str, force: bool) -> Result<()> {
        let joined = self.client.join(agent, force).await?;
        self.output.one(&joined, |joined| {
            format!("joined cluster {} as node {}\n", joined.cluster, joined.node)
        });
        Ok(())
    }

    pub(super) async fn status(&self) -> Result<()> {
        self.output.one(&self.client.status().await?, status_text);
        Ok(())
    }
}

fn status_text(status: &ClusterStatus) -> String {
    let mut text = format!(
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
    text += &format!(
        "volumes  {} of {} serving{}\n",
        status.volumes - status.volumes_waiting.len(),
        status.volumes,
        exceptions("waiting for drives or an owner", &status.volumes_waiting)
    );
    text.extend(status.pools.iter().map(pool_line));
    text
}

/// Formats the unhealthy objects for the end of a status line.
fn exceptions(state: &str, names: &[String]) -> String {
    match names.len() {
        0 => String::new(),
        count if count > NAMES_MAX => {
            format!(
                "; {state}: {} and {} more",
                names[..NAMES_MAX].join(", "),
                count - NAMES_MAX
            )
        }
        _ => format!("; {state}: {}", names.join(", ")),
    }
}

fn pool_line(pool: &PoolStatus) -> String {
    let mut free = format!("{} for host writes", format_bytes(pool.free_for_hosts_bytes));
    // Space is stranded when drives differ in size or are filled unevenly.
    let stranded = pool.free_bytes - pool.allocatable_bytes;
    if stranded > pool.raw_bytes / 20 {
        free += &format!(", {} stranded on too few failure domains", format_bytes(stranded));
    }
    let usable = match &pool.too_few_domains {
        Some(explanation) => explanation.clone(),
        None => format!("{} usable when empty", format_bytes(pool.usable_bytes)),
    };
    format!(
        "pool     {} {}: {} raw, {} free ({free}), {usable}\n",
        pool.name.as_deref().unwrap_or_default(),
        pool.ec,
        format_bytes(pool.raw_bytes),
        format_bytes(pool.free_bytes),
    )
}
