//! `weft filter`, and the option `--filter`.

use clap::{Args, Subcommand};
use weft_client::{VolumeFilter, format_names};
use weft_proto::filter::FilterSpec;

use super::output::table;
use super::{Result, Session};

/// `weft filter …`
#[derive(Debug, Subcommand)]
pub(crate) enum FilterCommand {
    /// List the filters, the nodes that lack each filter, and the volumes that use each filter.
    List,
    /// Show the filters of a volume, and the filters' own reports.
    Show {
        /// Volume name.
        volume: String,
    },
}

/// The filters that a volume is to get.
#[derive(Debug, Args)]
pub(crate) struct FilterArgs {
    /// A filter that the agents' binary has. May be repeated; the first is nearest to the host. Filters cannot be changed
    /// later. A clone or a restore also gets its source's filters.
    #[arg(long, value_name = "NAME[:KEY=VALUE,...]")]
    pub(crate) filter: Vec<FilterSpec>,
}

impl Session {
    pub(super) async fn filter(&self, command: FilterCommand) -> Result<()> {
        match command {
            FilterCommand::List => self.output.rows(
                &["FILTER", "VERSION", "NODES", "MISSING ON", "VOLUMES"],
                &self.client.filters().await?,
                |filter| {
                    let names = |names: &Vec<String>| {
                        if names.is_empty() {
                            "-".to_owned()
                        } else {
                            format_names(names)
                        }
                    };
                    vec![
                        filter.name.clone(),
                        filter.version.to_string(),
                        filter.nodes.len().to_string(),
                        names(&filter.missing_on),
                        names(&filter.volumes),
                    ]
                },
            ),
            FilterCommand::Show { volume } => {
                self.output
                    .one(&self.client.volume_filters(&volume).await?, |filters| {
                        if filters.is_empty() {
                            return format!("volume {volume} has no filters\n");
                        }
                        Vec::from_iter(filters.iter().map(filter_text)).join("\n")
                    })
            }
        }
        Ok(())
    }
}

fn filter_text(filter: &VolumeFilter) -> String {
    let mut text = format!(
        "filter {}, version {}",
        filter.name,
        filter.version.unwrap_or_default()
    );
    for (key, value) in &filter.parameters {
        text += &format!(", {key}={value}");
    }
    text += "\n";
    let rows = Vec::from_iter(
        filter
            .status
            .iter()
            .map(|line| vec![line.name.clone(), line.value.clone()]),
    );
    if !rows.is_empty() {
        text += &table(&["NAME", "VALUE"], &rows);
    }
    text
}
