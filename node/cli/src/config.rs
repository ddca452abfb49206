//! `weft config`.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use weft_common::config::preflight::{self, Checked};
use weft_proto::nqn::escape;

use super::exit::Exit;
use super::output::{or_dash, table};
use super::{Failure, Result, Session};

/// `weft config …`
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate an agent's configuration without starting it, and show its paths and addresses. Exits with 1 if it is
    /// invalid. What this machine lacks, such as a drive, is a warning.
    Check {
        /// The configuration file (TOML).
        file: PathBuf,
    },
    /// Have this server's agent read its repositories and peers again, as `systemctl reload weft` does. Exits with 4 if other
    /// keys have changed too, which need a restart.
    Reload {
        /// The configuration file with which the agent runs.
        #[arg(default_value = "/etc/weft/agent.toml")]
        file: PathBuf,
    },
}

impl Session {
    pub(super) fn config(&self, command: ConfigCommand) -> Result<()> {
        match command {
            ConfigCommand::Check { file } => self.check_config(&file),
            ConfigCommand::Reload { file } => self.reload_config(&file),
        }
    }

    fn reload_config(&self, file: &Path) -> Result<()> {
        let failed = |error| Failure::new(Exit::Failed, escape(&format!("{error:#}")));
        let reloaded = weft_common::reload::request(file).map_err(failed)?;
        let list = |names: &[String]| or_dash((!names.is_empty()).then(|| escape(&names.join(", "))));
        self.output.one(&reloaded, |reloaded| {
            let repositories = list(&reloaded.repositories);
            format!(
                "reloaded\nrepositories: {repositories}\npeers: {}\n",
                list(&reloaded.peers)
            )
        });
        if reloaded.needs_restart.is_empty() {
            return Ok(());
        }
        eprintln!(
            "weft: these changes need a restart of the agent: {}",
            list(&reloaded.needs_restart)
        );
        Err(Failure::Verdict(Exit::Refused.code()))
    }

    fn check_config(&self, file: &Path) -> Result<()> {
        let check = || {
            let checked = preflight::check(file)?;
            checked.config.check_rdma().map(|()| checked)
        };
        let checked = check().map_err(|error| Failure::new(Exit::Failed, format!("{error:#}")))?;
        self.output.one(&checked, |checked| {
            format!(
                "configuration {} is valid\n{}",
                file.display(),
                checked_text(checked)
            )
        });
        Ok(())
    }
}

fn checked_text(checked: &Checked) -> String {
    let config = &checked.config;
    let advertised = |listen, address| format!("{listen}, advertised as {address}");
    let mut rows = vec![
        vec!["name".into(), config.name.clone()],
        vec!["rack".into(), config.rack.clone()],
        vec!["data_dir".into(), config.data_dir.display().to_string()],
        vec![
            "control".into(),
            advertised(config.control_listen, &checked.control_address),
        ],
        vec![
            "nvme".into(),
            advertised(config.nvme_listen, &checked.nvme_address),
        ],
        vec!["discovery".into(), config.discovery_listen.to_string()],
        vec!["metrics".into(), config.metrics_listen.to_string()],
    ];
    rows.extend(
        config
            .api_listen
            .map(|address| vec!["api".into(), address.to_string()]),
    );
    rows.extend(
        config
            .rdma_listen
            .map(|address| vec!["rdma".into(), address.to_string()]),
    );
    rows.push(vec!["transport".into(), config.fabric.transport.label().into()]);
    rows.extend((config.fabric.listen.iter()).map(|address| vec!["fabric".into(), address.to_string()]));
    for repository in &config.api.repositories {
        let shown = format!("{} ({})", repository.name, repository.location);
        rows.push(vec!["repository".into(), shown]);
    }
    for peer in &config.peers {
        rows.push(vec![
            "peer".into(),
            format!("{} ({})", peer.name, peer.cluster.join(",")),
        ]);
    }
    for drive in &config.drives {
        rows.push(vec![
            "drive".into(),
            format!("{} ({})", drive.path.display(), drive.class),
        ]);
    }
    let mut text = table(&["FIELD", "VALUE"], &rows);
    text.extend(
        checked
            .warnings
            .iter()
            .map(|warning| format!("warning: {warning}\n")),
    );
    text
}
