//! Runs `weft` commands against a local cluster, to form the cluster and to ask for its state.

use std::cell::RefCell;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;

use anyhow::{Context as _, ensure};
use weft_metadata::service::voters_among;
use weft_state::constants::Constants;

use super::{Agents, COMMAND_TIMEOUT};

impl Agents {
    /// The index of the agent that leads the metadata service.
    ///
    /// # Errors
    /// There is no leader.
    pub fn leader(&self) -> anyhow::Result<usize> {
        let status = self.weft_json(&["status"])?;
        let leader = status["leader"].as_str().and_then(|name| self.index_of(name));
        leader.with_context(|| format!("no leader in {status}"))
    }

    /// Runs `weft --cluster <all agents> ARGUMENTS` and waits for it. The command is killed after ten minutes.
    ///
    /// # Errors
    /// The binary cannot be started.
    pub fn weft(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = self.command(arguments);
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("run weft")?;
        let pid = rustix::process::Pid::from_child(&child);
        let (running, ended) = mpsc::channel::<()>();
        std::thread::spawn(move || {
            if ended.recv_timeout(COMMAND_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
        });
        let output = child.wait_with_output().context("wait for weft");
        drop(running);
        output
    }

    /// Builds `weft --cluster <all agents> ARGUMENTS` without running it, for a caller that does not want to wait.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.options.program);
        command
            .arg("--cluster")
            .arg(self.control_addresses().join(","))
            .args(arguments);
        // Last, because `weft-chaos` acts as `weft` only if a command follows the addresses.
        let calls_new_agents = ["init", "join", "recover"]
            .iter()
            .any(|name| arguments.contains(name));
        if let Some(file) = self.bootstrap_secret_file().filter(|_| calls_new_agents) {
            command.arg("--bootstrap-secret-file").arg(file);
        }
        command
            .env("XDG_CONFIG_HOME", self.config_home())
            .envs(&self.environment)
            .env_remove("WEFT_CREDENTIAL")
            .stdin(Stdio::null());
        command
    }

    /// As [`Agents::weft`], for a command that has to succeed. Returns its standard output.
    ///
    /// # Errors
    /// The command failed. The error contains the command's standard error.
    pub fn weft_ok(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let output = self.weft(arguments)?;
        ensure!(
            output.status.success(),
            "weft {}: {}\n{}",
            arguments.join(" "),
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// As [`Agents::weft_ok`] with `--json`.
    ///
    /// # Errors
    /// As [`Agents::weft_ok`], or the output is not JSON.
    pub fn weft_json(&self, arguments: &[&str]) -> anyhow::Result<serde_json::Value> {
        let text = self.weft_ok(&[&["--json"], arguments].concat())?;
        serde_json::from_str(&text).with_context(|| format!("weft {}: {text}", arguments.join(" ")))
    }

    /// Runs `weft init` on the first agent and `weft join` on the other agents. Then waits until all drives are online,
    /// the voters are in place, and the agents are registered on the drives.
    ///
    /// # Errors
    /// A step times out, or an agent exits by itself. If `weft init` failed, the error contains its message.
    pub fn form(&self, voters: u32) -> anyhow::Result<()> {
        let addresses = self.control_addresses();
        let first = addresses.first().context("no agents")?;
        // The program may be an earlier release, whose default is an open cluster.
        let security = if self.is_secure {
            Some("--secure")
        } else {
            self.weft_ok(&["init", "--help"])?
                .contains("--open")
                .then_some("--open")
        };
        // An agent that was just started may not listen yet.
        let refused = RefCell::new(String::new());
        self.wait_while_all_run("the first agent answers", |agents| {
            let voters = voters.to_string();
            let mut init = vec!["init", "--agent", first, "--name", "local", "--voters", &voters];
            init.extend(security);
            let output = agents.weft(&init);
            output.is_ok_and(|output| {
                refused.replace(String::from_utf8_lossy(&output.stderr).into_owned());
                output.status.success()
            })
        })
        .with_context(|| refused.take())?;
        for address in &addresses[1..] {
            self.wait_while_all_run("an agent joins", |agents| {
                agents
                    .weft(&["join", "--agent", address])
                    .is_ok_and(|output| output.status.success())
            })?;
        }
        self.wait_for_drives(self.list.iter().map(|agent| agent.config.drives.len()).sum())?;
        let wanted = voters_among(voters as usize, addresses.len()).context("no voters")?;
        self.wait_while_all_run("the voters vote", |agents| {
            agents
                .weft_json(&["status"])
                .is_ok_and(|status| status["voters"].as_array().map_or(0, Vec::len) >= wanted)
        })?;
        // A band is granted only on drives where the owner's registration is committed. Earlier bands would be narrower.
        let is_mesh = self.list.len() as u64 <= Constants::INITIAL.mesh_nodes_max;
        let nodes = if is_mesh { self.list.len() } else { 1 };
        self.wait_while_all_run("every agent is registered on every drive", |agents| {
            agents.weft_json(&["drive", "list"]).is_ok_and(|drives| {
                drives.as_array().is_some_and(|drives| {
                    drives.iter().all(|drive| {
                        // The program of the previous release, with which upgrades are tested, has only `registrations`.
                        let registered = drive["info"]["registered_nodes"].as_array().map(Vec::len);
                        registered.or(drive["registrations"].as_object().map(serde_json::Map::len))
                            >= Some(nodes)
                    })
                })
            })
        })
    }

    /// Waits until `count` drives are online.
    ///
    /// # Errors
    /// The wait times out, or an agent exits by itself.
    pub fn wait_for_drives(&self, count: usize) -> anyhow::Result<()> {
        self.wait_while_all_run("all drives are online", |agents| {
            agents
                .weft_json(&["status"])
                .is_ok_and(|status| status["drives_online"] == count)
        })
    }

    /// Waits until an owner serves `volume`.
    ///
    /// # Errors
    /// The wait times out.
    pub fn wait_until_served(&self, volume: &str) -> anyhow::Result<()> {
        self.wait_until("the volume is served", |agents| {
            agents
                .weft_ok(&["volume", "show", volume])
                .is_ok_and(|shown| shown.contains("serving"))
        })
    }

    /// The index of the agent that owns `volume`.
    ///
    /// # Errors
    /// The volume has no owner, or `weft volume show` fails.
    pub fn owner(&self, volume: &str) -> anyhow::Result<usize> {
        let shown = self.weft_ok(&["volume", "show", volume])?;
        let mut words = shown.split_whitespace().skip_while(|word| *word != "owner");
        let name = words.nth(1).with_context(|| format!("no owner: {shown}"))?;
        self.index_of(name).with_context(|| format!("no agent {name}"))
    }
}
