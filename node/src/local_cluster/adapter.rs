//! Runs `weft adapter` as a child process beside the agents of a local cluster.

use std::fs::OpenOptions;
use std::io::{PipeReader, PipeWriter};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};

use super::Agents;

/// An adapter process. Dropping this value kills the process, or its successor after an upgrade.
pub struct Adapter {
    /// The binary that [`Self::start`] runs.
    pub program: PathBuf,
    name: String,
    /// Further options of `weft adapter`.
    options: Vec<String>,
    directory: PathBuf,
    /// The pipe to the adapter's standard input. The adapter exits when the pipe closes.
    input: (PipeReader, PipeWriter),
    child: Option<Child>,
    /// The process that serves the guests. After an upgrade, that is a descendant of `child`.
    process: Option<Pid>,
}

impl Adapter {
    /// Starts an adapter with its files in the directory `name` under `folder`.
    ///
    /// # Errors
    /// The adapter does not start.
    pub fn new(agents: &Agents, program: &Path, folder: &Path, name: &str) -> anyhow::Result<Self> {
        Self::with_options(agents, program, folder, name, &[])
    }

    /// Like [`Self::new`], with further options of `weft adapter`.
    ///
    /// # Errors
    /// The adapter does not start.
    pub fn with_options(
        agents: &Agents,
        program: &Path,
        folder: &Path,
        name: &str,
        options: &[&str],
    ) -> anyhow::Result<Self> {
        let (directory, input) = (folder.join(name), std::io::pipe()?);
        std::fs::create_dir_all(&directory)?;
        let mut adapter = Self {
            program: program.to_owned(),
            name: name.to_owned(),
            options: options.iter().map(ToString::to_string).collect(),
            directory,
            input,
            child: None,
            process: None,
        };
        adapter.start(agents)?;
        Ok(adapter)
    }

    /// Returns the path of one of the adapter's files: `control`, `log`, `data`, or a guest's socket.
    #[must_use]
    pub fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    /// Starts the adapter's process, and waits until the adapter responds.
    ///
    /// # Errors
    /// The process cannot be started, or does not respond in time.
    pub fn start(&mut self, agents: &Agents) -> anyhow::Result<()> {
        let mut command = Command::new(&self.program);
        command.args(["adapter", "--exit-with-stdin", "--name", &self.name]);
        command.args([
            "--data-dir",
            &self.path("data"),
            "--adapter-socket",
            &self.path("control"),
        ]);
        command.args(&self.options);
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.path("log"))?;
        let child = command
            .envs(&agents.environment)
            .stdin(self.input.0.try_clone()?)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .context("start the adapter")?;
        (self.process, self.child) = (Some(Pid::from_child(&child)), Some(child));
        agents.wait_until("the adapter responds", |agents| self.status(agents).is_ok())
    }

    /// Runs `weft --json ARGUMENTS` for this adapter.
    ///
    /// # Errors
    /// The command has failed.
    pub fn run(&self, agents: &Agents, arguments: &[&str]) -> anyhow::Result<serde_json::Value> {
        agents.weft_json(&[arguments, &["--adapter-socket", &self.path("control")]].concat())
    }

    /// Returns the JSON output of `weft adapter status`.
    ///
    /// # Errors
    /// The adapter does not respond.
    pub fn status(&self, agents: &Agents) -> anyhow::Result<serde_json::Value> {
        self.run(agents, &["adapter", "status"])
    }

    /// Attaches a volume, as if the adapter ran on the server of the agent with index `agent`. `protocol` is `--vfio-user`
    /// or `--vhost-user`. Returns the path of the guest's socket.
    ///
    /// # Errors
    /// The command has failed.
    pub fn attach(
        &self,
        agents: &Agents,
        volume: &str,
        protocol: &str,
        agent: usize,
        options: &[&str],
    ) -> anyhow::Result<String> {
        let (socket, agent) = (
            self.path(&format!("{volume}.sock")),
            &agents.control_addresses()[agent],
        );
        self.run(
            agents,
            &[
                &[
                    "volume",
                    "attach",
                    volume,
                    "--adapter",
                    protocol,
                    &socket,
                    "--agent",
                    agent,
                ],
                options,
            ]
            .concat(),
        )?;
        Ok(socket)
    }

    /// Runs `weft adapter upgrade`.
    ///
    /// # Errors
    /// The upgrade has failed, and the running process still serves the guests.
    pub fn upgrade(&mut self, agents: &Agents) -> anyhow::Result<()> {
        let process = self.run(agents, &["adapter", "upgrade"])?["process"].as_i64();
        self.process = process.and_then(|process| Pid::from_raw(process as i32));
        Ok(())
    }

    /// Sends a signal to the process that serves the guests.
    ///
    /// # Errors
    /// The adapter is not running.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        Ok(kill_process(
            self.process.context("the adapter does not run")?,
            signal,
        )?)
    }

    /// Kills the adapter with SIGKILL, and waits until the process has released its data directory and closed its sockets.
    ///
    /// # Errors
    /// The adapter is not running, or does not end in time.
    pub fn kill(&mut self, agents: &Agents) -> anyhow::Result<()> {
        self.signal(Signal::KILL)?;
        self.process = None;
        self.child.take().map(|mut child| child.wait()).transpose()?;
        let is_unlocked =
            |_: &Agents| std::fs::File::open(self.path("data")).is_ok_and(|data| data.try_lock().is_ok());
        agents.wait_until("the adapter has ended", is_unlocked)
    }
}

impl Drop for Adapter {
    fn drop(&mut self) {
        let _ = self.signal(Signal::KILL);
        let _ = self.child.take().map(|mut child| child.wait());
    }
}
