//! A `weft adapter` as a process beside local agents.

use std::fs::OpenOptions;
use std::io::{PipeReader, PipeWriter};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};

use super::Agents;

/// It ends, with its successors, when this is dropped.
pub struct Adapter {
    /// The program that [`Self::start`] runs.
    pub program: PathBuf,
    name: String,
    /// Further options of `weft adapter`.
    options: Vec<String>,
    directory: PathBuf,
    /// Its standard input.
    input: (PipeReader, PipeWriter),
    child: Option<Child>,
    /// The process that serves, which after an upgrade is a descendant of the child.
    process: Option<Pid>,
}

impl Adapter {
    /// Starts an adapter with its files in the directory `name` under `folder`.
    ///
    /// # Errors
    /// It does not start.
    pub fn new(agents: &Agents, program: &Path, folder: &Path, name: &str) -> anyhow::Result<Self> {
        Self::with_options(agents, program, folder, name, &[])
    }

    /// Does [`Self::new`] with further options of `weft adapter`.
    ///
    /// # Errors
    /// It does not start.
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

    /// Returns the path of one of its files: `control`, `log`, `data`, or a guest's socket.
    #[must_use]
    pub fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    /// Starts its process, and waits until that responds.
    ///
    /// # Errors
    /// It does not.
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

    /// Returns `weft adapter status`.
    ///
    /// # Errors
    /// It does not respond.
    pub fn status(&self, agents: &Agents) -> anyhow::Result<serde_json::Value> {
        self.run(agents, &["adapter", "status"])
    }

    /// Attaches a volume with `protocol`, `--vfio-user` or `--vhost-user`, as on the server of an agent. Returns the socket.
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
    /// The guests have stayed with the running process.
    pub fn upgrade(&mut self, agents: &Agents) -> anyhow::Result<()> {
        let process = self.run(agents, &["adapter", "upgrade"])?["process"].as_i64();
        self.process = process.and_then(|process| Pid::from_raw(process as i32));
        Ok(())
    }

    /// Sends a signal to the process that serves.
    ///
    /// # Errors
    /// It does not run.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        Ok(kill_process(
            self.process.context("the adapter does not run")?,
            signal,
        )?)
    }

    /// SIGKILL, and waits until its sockets are closed.
    ///
    /// # Errors
    /// It does not run.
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
