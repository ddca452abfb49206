//! `weft setup`.

use std::convert::identity;
use std::fs;
use std::io::{IsTerminal as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use clap::Args;
use serde::Deserialize as _;
use serde_json::{Value, json};
use weft_common::config::{Config, DEFAULT_API_PORT, DEFAULT_CONTROL_PORT, DriveConfig, preflight};
use weft_security::{BootstrapSecret, files};

use super::{Result, Session};

/// `weft setup`
#[derive(Debug, Args)]
pub(crate) struct SetupArgs {
    /// The address at which the other servers and the hosts reach this server. The agent listens only there and on loopback.
    #[arg(long, value_name = "IP")]
    pub(crate) address: IpAddr,
    /// An empty drive to give to the cluster. Repeat the option for each drive. For a name such as /dev/nvme1n1, which can change at a
    /// boot, the file gets the drive's link under /dev/disk.
    #[arg(long, value_name = "PATH")]
    pub(crate) drive: Vec<PathBuf>,
    /// The node's name. Default: the host name.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// The node's rack.
    #[arg(long, default_value = "rack1")]
    pub(crate) rack: String,
    /// Serve the console and the REST API on port 8420 of this address, or of --address if the option has no value.
    #[arg(long, value_name = "IP")]
    pub(crate) api: Option<Option<IpAddr>>,
    /// The file with the cluster keys of encrypted volumes.
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// Any other keys of the configuration, as a JSON object such as {"engine": {"cache_mib": 128}}. These keys replace the
    /// values of the other options, and null removes a key. The file then has no comments.
    #[arg(long, value_name = "JSON", value_parser = parse_settings)]
    pub(crate) settings: Option<Settings>,
    /// Write the file even if this machine lacks a drive or the address.
    #[arg(long)]
    pub(crate) allow_missing: bool,
    /// The file to write.
    #[arg(long, value_name = "FILE", default_value = "/etc/weft/agent.toml")]
    pub(crate) config: PathBuf,
    /// The agent's data directory.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/weft")]
    pub(crate) data_dir: PathBuf,
    /// Replace a file that exists and differs.
    #[arg(long)]
    pub(crate) force: bool,
    /// Only write the file.
    #[arg(long)]
    pub(crate) no_start: bool,
}

/// The commented configuration, which the package also installs as an example.
const TEMPLATE: &str = include_str!("../../../packaging/agent.toml");

/// The file that the package's service reads.
const SERVICE_CONFIG: &str = "/etc/weft/agent.toml";

/// The name of the file, beside the configuration, with the secret that `setup` makes.
const SECRET_FILE: &str = "bootstrap-secret";

/// Keys of the configuration with their values.
type Settings = serde_json::Map<String, Value>;

fn parse_settings(text: &str) -> Result<Settings, String> {
    serde_json::from_str(text)
        .map_err(|error| format!("{error}; use a JSON object with keys of the configuration"))
}

/// Changes `table` as a JSON merge patch does (RFC 7396).
fn merge(table: &mut toml::Table, settings: &Settings) -> anyhow::Result<()> {
    for (key, value) in settings {
        let known = table.remove(key);
        let merged = match value {
            Value::Null => continue,
            Value::Object(inner) => {
                let mut own = known
                    .as_ref()
                    .and_then(toml::Value::as_table)
                    .cloned()
                    .unwrap_or_default();
                merge(&mut own, inner)?;
                own.into()
            }
            _ => {
                toml::Value::deserialize(value).with_context(|| format!("--settings: the value of {key}"))?
            }
        };
        table.insert(key.clone(), merged);
    }
    Ok(())
}

/// Returns one data thread for every eight CPUs, which leaves most of a server to its workloads.
fn data_threads() -> usize {
    (weft_common::affinity::allowed().len() / 8).clamp(1, 8)
}

/// Returns [`TEMPLATE`] with the values of `args` in place of its examples. `rename` chooses how each drive is named.
fn configuration(
    args: &SetupArgs,
    secret_file: &Path,
    rename: fn(DriveConfig) -> DriveConfig,
) -> anyhow::Result<String> {
    let quoted = |value: &dyn ToString| toml::Value::from(value.to_string()).to_string();
    let path = |path: &Path| anyhow::Ok(quoted(&weft_client::validate::path(&std::path::absolute(path)?)?));
    let at = |ip: IpAddr, port| quoted(&SocketAddr::new(ip, port));
    let mut values = [
        (
            "name",
            Some(quoted(&args.name.clone().unwrap_or_else(super::mount::host_name))),
        ),
        ("rack", Some(quoted(&args.rack))),
        ("data_dir", Some(path(&args.data_dir)?)),
        ("control_listen", Some(at(args.address, DEFAULT_CONTROL_PORT))),
        ("control_advertise", Some(at(args.address, DEFAULT_CONTROL_PORT))),
        // Several agents on one machine each have a loopback address.
        (
            "control_on_loopback",
            Some((!args.address.is_loopback()).to_string()),
        ),
        ("nvme_listen", Some(at(args.address, 4420))),
        ("discovery_listen", Some(at(args.address, 8009))),
        ("metrics_listen", Some(at(args.address, 9420))),
        (
            "#api_listen",
            args.api
                .map(|ip| at(ip.unwrap_or(args.address), DEFAULT_API_PORT)),
        ),
        ("data_threads", Some(data_threads().to_string())),
        ("#key_file", args.key_file.as_deref().map(path).transpose()?),
        ("#bootstrap_secret_file", Some(path(secret_file)?)),
    ];
    let (settings, _example_drive) = TEMPLATE
        .split_once("\n[[drive]]")
        .expect("the template ends with a drive");
    let mut text = String::new();
    for line in settings.lines() {
        // A value is used once, because a later table has a `key_file` too.
        let found = values
            .iter_mut()
            .find(|(key, _)| line.split_once(" = ").is_some_and(|(own, _)| own == *key));
        text += &match found.and_then(|(key, value)| Some((key, value.take()?))) {
            Some((key, value)) => format!("{} = {value}\n", key.trim_start_matches('#')),
            None => format!("{line}\n"),
        };
    }
    for drive in &args.drive {
        let drive = rename(DriveConfig::new(std::path::absolute(drive)?));
        text += &format!("[[drive]]\npath = {}\n", path(&drive.path)?);
        text.extend(drive.name.map(|name| format!("name = {}\n", quoted(&name))));
    }
    if let Some(settings) = &args.settings {
        let mut table = text.parse()?;
        merge(&mut table, settings)?;
        text = toml::to_string(&table)?;
    }
    Ok(text)
}

/// Returns what the options of `setup` decide in a configuration. Who can reach the agent is left out.
fn decided_by_options(text: &str) -> Option<String> {
    let mut config = Config::parse(text).ok()?;
    config.control_advertise = Some(config.control_address());
    config.control_listen.set_ip([0; 4].into());
    config.control_on_loopback = false;
    config.join.bootstrap_secret_file = None;
    toml::to_string(&config).ok()
}

/// Returns the configuration to write. Without `--force`, a file that exists stays as it is, and has to agree with `args`.
fn new_configuration(args: &SetupArgs, given_secret: Option<&PathBuf>) -> anyhow::Result<String> {
    let secret_file = given_secret
        .cloned()
        .unwrap_or_else(|| args.config.with_file_name(SECRET_FILE));
    let stable = configuration(args, &secret_file, DriveConfig::with_stable_path)?;
    let Some(known) = fs::read(&args.config).ok().filter(|_| !args.force) else {
        return Ok(stable);
    };
    let known = String::from_utf8_lossy(&known).into_owned();
    // The file may name the drives as they were given.
    let as_given = configuration(args, &secret_file, identity)?;
    let secret_of = |text: &str| Config::parse(text).ok()?.join.bootstrap_secret_file;
    let agrees = |new: &String| {
        decided_by_options(&known).is_some_and(|known| Some(known) == decided_by_options(new))
            && (given_secret.is_none() || secret_of(&known) == secret_of(new))
    };
    ensure!(
        agrees(&stable) || agrees(&as_given),
        "{} exists and differs; edit it, or replace it with --force",
        args.config.display()
    );
    Ok(known)
}

/// Writes the file only if it is valid and fits this machine.
fn write(args: &SetupArgs, text: &str) -> anyhow::Result<()> {
    let file = &std::path::absolute(&args.config)?;
    let directory = file.parent().context("--config is not a file")?;
    let new = fs::create_dir_all(directory).and_then(|()| tempfile::NamedTempFile::new_in(directory));
    let mut new = new
        .map_err(|error| error.kind())
        .map_err(std::io::Error::from)
        .with_context(|| format!("cannot write {}; run this with sudo", file.display()))?;
    new.write_all(text.as_bytes())?;
    let problems = preflight::check(new.path())?.warnings;
    ensure!(
        problems.is_empty() || args.allow_missing,
        "{}; nothing was changed",
        problems.join("; ")
    );
    new.as_file().set_permissions(fs::Permissions::from_mode(0o644))?;
    new.as_file().sync_all()?;
    new.persist(file)?;
    Ok(())
}

fn make_secret(file: &Path) -> anyhow::Result<()> {
    // Others may list the directory of the configuration, which `write_private` would create for its owner alone.
    let made = file
        .parent()
        .map_or(Ok(()), fs::create_dir_all)
        .map_err(anyhow::Error::from);
    let secret = format!("{}\n", BootstrapSecret::generate());
    made.and_then(|()| Ok(files::write_private(file, secret.as_bytes())?))
        .with_context(|| format!("cannot write {}; run this with sudo", file.display()))
}

fn start() -> anyhow::Result<()> {
    // A restart, so that an agent which runs already reads the new file.
    for verb in ["enable", "restart"] {
        let output = Command::new("systemctl").args([verb, "weft.service"]).output();
        let output = output.with_context(|| {
            format!("cannot run systemctl; run `weft agent --config {SERVICE_CONFIG}` instead")
        })?;
        let said = String::from_utf8_lossy(&output.stderr).replace('\n', " ");
        ensure!(
            output.status.success(),
            "the configuration is written, but `systemctl {verb} weft` has failed: {said}"
        );
    }
    Ok(())
}

impl Session {
    pub(super) fn setup(&self, args: SetupArgs, given_secret: Option<&PathBuf>) -> Result<()> {
        if !args.no_start && args.config != Path::new(SERVICE_CONFIG) {
            return Err(anyhow::anyhow!(
                "the service reads {SERVICE_CONFIG}; add --no-start to write another file"
            )
            .into());
        }
        let text = new_configuration(&args, given_secret)?;
        let secret_file = Config::parse(&text)?.join.bootstrap_secret_file;
        // A repeated command keeps the secret.
        let own = std::path::absolute(args.config.with_file_name(SECRET_FILE)).context("--config")?;
        let is_new = secret_file.as_ref() == Some(&own) && !own.exists();
        if is_new {
            make_secret(&own)?;
        }
        if let Err(error) = write(&args, &text) {
            if is_new {
                let _ = fs::remove_file(&own);
            }
            return Err(error.into());
        }
        if !args.no_start {
            start()?;
        }
        let (agent, file) = (
            SocketAddr::new(args.address, DEFAULT_CONTROL_PORT),
            args.config.to_string_lossy(),
        );
        let mut text = if args.no_start {
            format!("{file} written\n")
        } else {
            format!(
                "{file} written, and the agent runs at {agent}; add it to a cluster with `weft init` or `weft join`\n"
            )
        };
        if let Some(secret_file) = &secret_file {
            // Other output ends up in logs.
            let shown = if *secret_file == own && std::io::stdout().is_terminal() {
                String::from_utf8_lossy(files::read(&own)?.trim_ascii()).into_owned()
            } else {
                format!("see {}", secret_file.display())
            };
            text += &format!("commands on other servers ask for this server's bootstrap secret: {shown}\n");
        }
        let result = json!({ "config": file, "agent": agent, "started": !args.no_start, "bootstrap_secret_file": secret_file });
        self.output.one(&result, |_| text.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Cli, Command};

    #[test]
    fn the_template_is_valid_as_it_is_and_with_each_example_in_use() {
        Config::parse(TEMPLATE).unwrap();
        let is_example = |line: &&str| !line.starts_with("# ") && *line != "#";
        let all: Vec<&str> = TEMPLATE
            .lines()
            .filter(is_example)
            .map(|line| line.trim_start_matches('#'))
            .collect();
        assert_eq!(Config::parse(&all.join("\n")).unwrap().api.repositories.len(), 1);
    }

    #[test]
    fn settings_replace_add_and_remove_keys() {
        let configure = |settings: &str| {
            let line = [
                "weft",
                "setup",
                "--address=10.0.0.1",
                "--api",
                "--drive=/a",
                "--settings",
                settings,
            ];
            let Command::Setup(args) = Cli::try_parse_from(line)?.command else {
                unreachable!()
            };
            Config::parse(&configuration(&args, Path::new("/s"), identity)?)
        };
        let settings =
            r#"{"fabric": {"data_threads": 5}, "join": {}, "api_listen": null, "drive": [{"path": "/b"}]}"#;
        let config = configure(settings).unwrap();
        assert_eq!(config.fabric.data_threads, 5);
        assert_eq!(config.api_listen, None);
        assert_eq!(config.join.bootstrap_secret_file, Some("/s".into()));
        assert_eq!(config.drives[0].path, Path::new("/b"));
        for (settings, named) in [
            ("[1]", "JSON object"),
            (r#"{"engine": {"cache_mb": 1}}"#, "cache_mib"),
            (r#"{"drive": [null]}"#, "drive"),
        ] {
            let error = format!("{:#}", configure(settings).unwrap_err());
            weft_message::assert_says!(error, named);
        }
    }

    #[test]
    fn arguments_become_values_and_never_keys() {
        let drive = "/a\"\n[[drive]]\npath = \"/b";
        let line = [
            "weft",
            "setup",
            "--address",
            "fd00::1",
            "--name",
            "n",
            "--api",
            "--drive",
            drive,
        ];
        let Command::Setup(args) = Cli::parse_from(line).command else {
            unreachable!()
        };
        let config = Config::parse(&configuration(&args, Path::new("/s"), identity).unwrap()).unwrap();
        assert_eq!(
            Vec::from_iter(config.drives.iter().map(|own| own.path.to_str().unwrap())),
            [drive]
        );
        assert_eq!(
            (config.control_listen.to_string(), config.control_address()),
            ("[fd00::1]:7420".into(), "[fd00::1]:7420".into())
        );
        assert_eq!(config.control_loopback(), "127.0.0.1:7420".parse().ok());
        assert_eq!(config.api_listen, "[fd00::1]:8420".parse().ok());
        assert_eq!(config.join.bootstrap_secret_file, Some("/s".into()));
    }
}
