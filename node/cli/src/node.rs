//! `weft node`.

use std::time::Duration;

use clap::Subcommand;
use weft_client::{
    AgentState, Client, NodeDetails, StopVerdict, Target, format_bytes, format_duration, unix_now,
};
use weft_state::map::Node;

use super::drain::DrainArgs;
use super::exit::Exit;
use super::output::{table, timestamp};
use super::values::parse_duration;
use super::{Failure, Result, Session};

/// `weft node …`
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List nodes.
    List,
    /// Show a node and the live state of its agent.
    Show {
        /// Node name.
        node: String,
    },
    /// Check whether nodes can be stopped now. Exits with 0 if, without these nodes, every volume stays readable and
    /// writable and the Raft group keeps its majority. Otherwise prints the reasons and exits with 1.
    OkToStop {
        /// Names of the nodes that would be stopped together.
        #[arg(required_unless_present = "rack", value_name = "NODE")]
        nodes: Vec<String>,
        /// Count all nodes of this rack or room as stopped too.
        #[arg(long, value_name = "RACK")]
        rack: Vec<String>,
        /// Also take the cluster's single stop reservation, so that no other caller is told to stop a node meanwhile.
        /// Without --holder, the reservation ends when the nodes have started again.
        #[arg(long)]
        reserve: bool,
        /// Keep the reservation under this name until `weft node unreserve`. Repeating the command renews the reservation.
        #[arg(long, value_name = "NAME", requires = "reserve")]
        holder: Option<String>,
        /// Time after which the reservation expires, from 5s to 1d. Default: 30m.
        #[arg(long = "for", value_name = "DURATION", requires = "reserve", value_parser = parse_duration)]
        duration: Option<Duration>,
    },
    /// End the reservation of `weft node ok-to-stop --reserve`.
    Unreserve {
        /// End the reservation only if its holder has this name.
        #[arg(long, value_name = "NAME")]
        holder: Option<String>,
    },
    /// Postpone rebuilds while a node is down for planned work.
    #[command(subcommand)]
    Maintenance(MaintenanceCommand),
    /// Stop waiting for a node that is down: the data of its drives is rebuilt on other drives now.
    Out {
        /// Node name.
        node: String,
    },
    /// Use a node and its drives again after `out` or `drain`.
    In {
        /// Node name.
        node: String,
    },
    /// Move all data and volumes off a node, without lowering redundancy, so that the node can be removed.
    Drain {
        /// Node name.
        node: String,
        #[command(flatten)]
        args: DrainArgs,
    },
    /// Make a node without drives a witness, which votes in Raft and neither owns nor presents volumes. With a witness, a
    /// cluster of two servers survives the failure of either server.
    Witness {
        /// Node name.
        node: String,
        /// Make the witness an ordinary node again.
        #[arg(long)]
        cancel: bool,
    },
    /// Remove a node and its drives. Drain the node first, or mark a lost node out.
    Remove {
        /// Node name.
        node: String,
    },
}

/// `weft node maintenance …`
#[derive(Debug, Subcommand)]
pub(crate) enum MaintenanceCommand {
    /// Start or extend a node's maintenance. Until the maintenance ends, the node's absence starts no rebuild. The command
    /// refuses a node that is up and may not stop.
    Start {
        /// Node name.
        node: String,
        /// Time after which the maintenance ends by itself, such as 30m or 4h; at most 7d.
        #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
        duration: Duration,
        /// Start the maintenance even if volumes or the metadata service would stop with the node.
        #[arg(long)]
        force: bool,
    },
    /// End a node's maintenance.
    Stop {
        /// Node name.
        node: String,
    },
}

impl Session {
    pub(super) async fn node(&self, command: NodeCommand) -> Result<()> {
        match command {
            NodeCommand::List => self.output.rows(
                &[
                    "NODE", "ID", "STATE", "RACK", "CONTROL", "NVME", "DRIVES", "VOLUMES",
                ],
                &self.client.nodes().await?,
                |summary| {
                    let node = &summary.node;
                    vec![
                        node.name.clone(),
                        node.id.to_string(),
                        state_text(node, summary.out),
                        node.rack.clone().unwrap_or_default(),
                        node.control_address.clone(),
                        node.nvme_address.clone(),
                        summary.drives.to_string(),
                        summary.volumes.to_string(),
                    ]
                },
            ),
            NodeCommand::Show { node } => self.output.one(&self.client.node(&node).await?, details_text),
            NodeCommand::OkToStop {
                nodes,
                rack,
                reserve: false,
                ..
            } => {
                let nodes = self.client.with_nodes_of(nodes, &rack).await?;
                self.print_stop_verdict(&self.client.ok_to_stop(&nodes).await?)?;
            }
            NodeCommand::OkToStop {
                nodes,
                rack,
                holder,
                duration,
                ..
            } => {
                let nodes = self.client.with_nodes_of(nodes, &rack).await?;
                let duration = duration.unwrap_or(Client::STOP_RESERVATION_DEFAULT);
                let verdict = self
                    .client
                    .reserve_stop(&nodes, holder.as_deref(), duration)
                    .await?;
                self.print_stop_verdict(&verdict)?;
            }
            NodeCommand::Unreserve { holder } => self.unreserve(holder.as_deref()).await?,
            NodeCommand::Maintenance(MaintenanceCommand::Start {
                node,
                duration,
                force,
            }) => {
                self.output.one(
                    &self.client.start_maintenance(&node, duration, force).await?,
                    |started| {
                        format!(
                            "node {node} is in maintenance for {}, until {}: its absence starts no rebuild\n",
                            format_duration(duration),
                            timestamp(started.maintenance_until.unwrap_or_default())
                        )
                    },
                );
            }
            NodeCommand::Maintenance(MaintenanceCommand::Stop { node }) => {
                self.output.one(
                    &self.client.stop_maintenance(&node).await?,
                    |stopped| match stopped.changed {
                        true => format!("the maintenance of node {node} has ended\n"),
                        false => format!("node {node} is not in maintenance\n"),
                    },
                );
            }
            NodeCommand::Out { node } => self.mark_out(Target::Node(&node)).await?,
            NodeCommand::In { node } => self.mark_in(Target::Node(&node)).await?,
            NodeCommand::Drain { node, args } => self.drain(Target::Node(&node), args).await?,
            NodeCommand::Witness { node, cancel } => {
                let role = if cancel { "an ordinary node" } else { "a witness" };
                let info = self.client.set_witness(&node, !cancel).await?;
                self.output.one(&info, |_| format!("node {node} is {role}\n"));
            }
            NodeCommand::Remove { node } => self.output.one(&self.client.remove_node(&node).await?, |_| {
                format!("node {node} removed from the cluster; stop its agent\n")
            }),
        }
        Ok(())
    }

    async fn unreserve(&self, holder: Option<&str>) -> Result<()> {
        let release = self.client.release_stop(holder).await?;
        self.output.one(&release, |release| match holder {
            _ if release.changed => "the reservation has ended\n".to_owned(),
            Some(holder) => format!("{} has no reservation\n", weft_proto::nqn::escape(holder)),
            None => "no stop is reserved\n".to_owned(),
        });
        Ok(())
    }

    fn print_stop_verdict(&self, verdict: &StopVerdict) -> Result<()> {
        self.output.one(verdict, |verdict| {
            let mut text = format!(
                "{} to stop {}\n",
                if verdict.ok { "ok" } else { "NOT ok" },
                verdict.nodes.join(", ")
            );
            text.extend(
                verdict
                    .reserved_until
                    .map(|until| format!("reserved until {}\n", timestamp(until))),
            );
            text.extend(verdict.reasons.iter().map(|reason| format!("- {reason}\n")));
            text.extend(
                verdict
                    .warnings
                    .iter()
                    .map(|warning| format!("warning: {warning}\n")),
            );
            text
        });
        if !verdict.ok {
            return Err(Failure::Verdict(Exit::Failed.code()));
        }
        Ok(())
    }
}

fn state_text(node: &Node, is_out: bool) -> String {
    let mut parts = vec![node.state.to_string()];
    parts.extend(node.witness.then(|| "witness".to_owned()));
    parts.extend(node.fitness.is_unreachable.then(|| "unreachable".to_owned()));
    parts.extend(node.fitness.is_flapping().then(|| "flapping".to_owned()));
    parts.extend(is_out.then(|| "out".to_owned()));
    parts.extend(node.draining.then(|| "draining".to_owned()));
    parts.extend(node.maintenance_until.map(|until| {
        let left = Duration::from_secs(until.saturating_sub(unix_now()));
        format!("maintenance for {}", format_duration(left))
    }));
    parts.join(", ")
}

/// Formats the node's fields, followed by tables of its agent's drives, volumes and guests. Empty tables are left out.
fn details_text(details: &NodeDetails) -> String {
    let (node, live) = (&details.node, details.live.as_ref());
    let agent = match live.and_then(AgentState::incarnation) {
        Some(incarnation) => format!("serving, incarnation {incarnation}"),
        None => live
            .and_then(AgentState::state)
            .unwrap_or("unreachable")
            .to_owned(),
    };
    let mut text = table(
        &["FIELD", "VALUE"],
        &[
            vec!["name".into(), node.name.clone()],
            vec!["id".into(), node.id.to_string()],
            vec!["state".into(), state_text(node, details.out)],
            vec!["agent".into(), agent],
            vec!["rack".into(), node.rack.clone().unwrap_or_default()],
            vec!["control".into(), node.control_address.clone()],
            vec!["nvme".into(), node.nvme_address.clone()],
            vec![
                "rdma".into(),
                node.fabric
                    .rdma
                    .map_or_else(|| "-".to_owned(), |address| address.to_string()),
            ],
        ],
    );
    let drives = details.drives.iter().map(|(name, drive)| {
        vec![
            name.clone(),
            yes_or_no(drive.reachable),
            ago(drive.since_confirmed),
            drive.registration.clone(),
        ]
    });
    let volumes = details.volumes.iter().map(|(name, volume)| {
        vec![
            name.clone(),
            format_bytes(volume.live_bytes.unwrap_or_default()),
            format_bytes(volume.allocated_bytes.unwrap_or_default()),
            yes_or_no(volume.leased == Some(true)),
            volume.suspect_drives.unwrap_or_default().to_string(),
        ]
    });
    let guests = live.into_iter().flat_map(AgentState::guests);
    let guests = guests.map(|(volume, socket)| vec![volume, socket]);
    let mut section = |header: &[&str], rows: Vec<Vec<String>>| {
        if !rows.is_empty() {
            text += &format!("\n{}", table(header, &rows));
        }
    };
    section(
        &["DRIVE", "REACHABLE", "CONFIRMED", "REGISTRATION"],
        drives.collect(),
    );
    section(
        &[
            "OWNED VOLUME",
            "LIVE BLOCKS",
            "ALLOCATED",
            "LEASED",
            "SUSPECT DRIVES",
        ],
        volumes.collect(),
    );
    section(&["GUEST OF VOLUME", "SOCKET"], guests.collect());
    text
}

fn yes_or_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

fn ago(elapsed: Option<Duration>) -> String {
    match elapsed.map(|elapsed| elapsed.as_millis()) {
        None => "never".to_owned(),
        Some(ms @ ..1000) => format!("{ms} ms ago"),
        Some(ms) => format!("{} s ago", ms / 1000),
    }
}
