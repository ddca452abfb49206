//! The service's connections to the agent of its machine.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_client::share_protocol::{self, Duties, Duty, Request};
use weft_proto::id::VolumeId;
use weft_state::shares::ShareService;

use crate::lock;

/// How long a request may take. The agent gives up on the leader earlier.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause between two attempts to reach the agent.
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

/// The agent, and what it has last said.
pub(crate) struct Agent {
    data_dir: PathBuf,
    heard: Mutex<Heard>,
    /// The connection on which reports are sent.
    following: Mutex<Option<UnixStream>>,
}

#[derive(Default)]
struct Heard {
    duties: Duties,
    /// When the leader last confirmed the duties.
    confirmed_at: Option<Instant>,
}

fn send(mut stream: &UnixStream, message: &impl Serialize) -> anyhow::Result<()> {
    Ok(stream.write_all((serde_json::to_string(message)? + "\n").as_bytes())?)
}

impl Agent {
    pub(crate) fn new(data_dir: PathBuf) -> Self {
        Self {
            data_dir,
            heard: Mutex::default(),
            following: Mutex::default(),
        }
    }

    fn connect(&self, request: &Request) -> anyhow::Result<UnixStream> {
        let stream = share_protocol::at_socket(&self.data_dir, |path| UnixStream::connect(path));
        let stream =
            stream.with_context(|| format!("no agent of a cluster runs in {}", self.data_dir.display()))?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        stream.set_write_timeout(Some(Duration::from_millis(100)))?;
        send(&stream, request)?;
        Ok(stream)
    }

    /// Has the agent carry out one request.
    pub(crate) fn request<T: DeserializeOwned>(&self, request: &Request) -> anyhow::Result<T> {
        let reply: Result<T, String> = serde_json::from_reader(BufReader::new(self.connect(request)?))
            .context("the agent has not replied")?;
        reply.map_err(anyhow::Error::msg)
    }

    /// Follows the agent's duties for ever. The last duties stay while the agent is away.
    pub(crate) fn follow(&self) -> ! {
        let mut logged = String::new();
        loop {
            let Err(error) = self.follow_once(&mut logged);
            let error = format!("{error:#}");
            if error != logged {
                tracing::warn!("waiting for the agent: {error}");
                logged = error;
            }
            *lock(&self.following) = None;
            std::thread::sleep(RECONNECT_PAUSE);
        }
    }

    fn follow_once(&self, logged: &mut String) -> anyhow::Result<std::convert::Infallible> {
        let stream = self.connect(&Request::Follow)?;
        *lock(&self.following) = Some(stream.try_clone()?);
        for line in BufReader::new(stream).lines() {
            let duties: Duties = serde_json::from_str(&line?)?;
            logged.clear();
            let confirmed_at = duties
                .confirmed_ago
                .and_then(|ago| Instant::now().checked_sub(ago));
            *lock(&self.heard) = Heard { duties, confirmed_at };
        }
        anyhow::bail!("the agent is starting or has ended")
    }

    /// Sends a report. A connection that fails is closed, and opened again by [`Self::follow`].
    pub(crate) fn report(&self, report: &ShareService) {
        if let Some(stream) = &*lock(&self.following)
            && send(stream, report).is_err()
        {
            let _ = stream.shutdown(std::net::Shutdown::Both);
        }
    }

    pub(crate) fn duties(&self) -> Duties {
        lock(&self.heard).duties.clone()
    }

    pub(crate) fn duty(&self, id: VolumeId) -> Option<Duty> {
        lock(&self.heard).duties.shares.get(&id).cloned()
    }

    /// Returns when the leader last confirmed that this node is in the cluster.
    pub(crate) fn confirmed_at(&self) -> Option<Instant> {
        lock(&self.heard).confirmed_at
    }
}
