//! The `Examine` RPC, and the replies to its probes while the agent is in no cluster. It bypasses the admin request queue.

use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tonic::Status;
use weft_client::doctor_protocol::{Description, Ports, Step, unix_ms};
use weft_client::{Finding, Verdict};
use weft_common::config::Config;
use weft_common::data_thread::DataThread;

use super::inspector::Inspector;
use crate::data::DataThreadState;
use crate::doctor;

/// Steps that run at once. Further steps are refused.
const STEPS_MAX: usize = 8;

/// Each check on the data thread ends sooner, unless the thread hangs.
const SERVER_TIMEOUT: Duration = Duration::from_secs(20);

/// How many probes an agent in no cluster serves at once, and how long each may take.
const PROBES_MAX: usize = 64;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Performs the steps of `weft doctor`.
pub(super) struct Examiner {
    config: Config,
    config_file: PathBuf,
    data: DataThread<DataThreadState>,
    inspector: Inspector,
    process: u64,
    steps: Semaphore,
}

impl Examiner {
    pub(super) fn new(
        config: Config,
        config_file: PathBuf,
        data: DataThread<DataThreadState>,
        inspector: Inspector,
    ) -> Arc<Self> {
        Arc::new(Self {
            config,
            config_file,
            data,
            inspector,
            process: rand::random(),
            steps: Semaphore::new(STEPS_MAX),
        })
    }

    /// Performs the step in `request`, and returns its result. Both are JSON.
    pub(super) async fn examine(&self, request: &str) -> Result<String, Status> {
        let step = serde_json::from_str(request).map_err(|_| {
            Status::invalid_argument("this agent does not know the step; use the `weft` of its release")
        })?;
        let busy =
            |_| Status::failed_precondition(format!("the agent is busy with {STEPS_MAX} other examinations"));
        let _permit = self.steps.try_acquire().map_err(busy)?;
        let reply = match step {
            Step::Describe => serde_json::to_string(&self.describe()),
            Step::Server => serde_json::to_string(&self.examine_server().await),
            Step::Link {
                peer,
                measures_bandwidth,
            } => serde_json::to_string(
                &doctor::links::check(&self.describe().ports, &peer, measures_bandwidth).await,
            ),
        };
        reply.map_err(|error| Status::internal(error.to_string()))
    }

    fn describe(&self) -> Description {
        let map = self.inspector.latest_map().unwrap_or_default();
        let endpoints = self.config.fabric.endpoints();
        let data = if map
            .nodes
            .values()
            .any(|node| node.name == self.config.name && node.witness)
        {
            Vec::new()
        } else if endpoints.addresses.is_empty() {
            vec![self.config.nvme_address()]
        } else {
            endpoints.addresses.iter().map(ToString::to_string).collect()
        };
        Description {
            ports: Ports {
                name: self.config.name.clone(),
                control: self.config.control_address(),
                data,
                quic: endpoints.quic,
                room: Some(self.config.rack.clone()).filter(|rack| {
                    map.stretched_rooms()
                        .is_some_and(|rooms| rooms.contains(&&**rack))
                }),
            },
            process: self.process,
            unix_ms: unix_ms(),
            members: map
                .nodes
                .values()
                .map(|node| (node.name.clone(), node.control_address.clone()))
                .collect(),
        }
    }

    async fn examine_server(&self) -> Vec<Finding> {
        let config = self.config.clone();
        let file = self.config_file.clone();
        let examined = self
            .data
            .call(async move |state| doctor::examine_server(&config, file, Some(&state)).await);
        let found = tokio::time::timeout(SERVER_TIMEOUT, examined).await;
        let mut found = found.ok().and_then(Result::ok).unwrap_or_else(|| {
            let finding = Finding::ok("agent", "its data thread does not respond");
            vec![finding.judged(Verdict::Error, "see the agent's log, and `dmesg`")]
        });
        found.extend(self.inspector.examine_shares());
        found
    }
}

/// Replies to probes on the data addresses of an agent that is in no cluster. Shut the tasks down before the data plane
/// takes the addresses.
pub(super) fn reply_to_probes(config: &Config, nvme: &TcpListener) -> JoinSet<()> {
    let own = config.fabric.listen.iter().map(TcpListener::bind);
    let mut tasks = JoinSet::new();
    // A doctor reports an address that cannot be bound as refused.
    for listener in own.chain([nvme.try_clone()]).flatten() {
        if let Ok(listener) = listener
            .set_nonblocking(true)
            .and_then(|()| tokio::net::TcpListener::from_std(listener))
        {
            tasks.spawn(reply_on(listener));
        }
    }
    tasks
}

async fn reply_on(listener: tokio::net::TcpListener) {
    let accepted = futures_util::stream::poll_fn(|cx| listener.poll_accept(cx).map(Some));
    let respond = |accepted: std::io::Result<(tokio::net::TcpStream, _)>| async move {
        match accepted {
            Ok((mut socket, _)) => {
                drop(tokio::time::timeout(PROBE_TIMEOUT, weft_transport::probe::reply(&mut socket)).await)
            }
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    };
    accepted.for_each_concurrent(PROBES_MAX, respond).await;
}
