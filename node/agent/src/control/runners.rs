//! Runs the scheduled backups and the replications that the leader gives to this node.
//!
//! The runners have a thread of their own, and are clients of the cluster with the node's certificate. A panic ends only its
//! runner: the panic would follow the work from node to node, so restarting the agent would stop all volumes.

use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use tokio::task::JoinHandle;
use weft_client::{Client, Error, ErrorKind};
use weft_common::config::{Config, PeerConfig, RepositoryConfig};
use weft_common::supervisor;
use weft_encryption::ClusterKey;
use weft_proto::id::NodeId;
use weft_security::Identity;
use weft_state::ClusterMap;
use weft_state::services::BackupOutcome;
use weft_transfer::backup::{Backups, run_schedules};
use weft_transfer::replication::run_replications;

use super::certificates::SharedMap;
use super::reload::LiveConfig;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PAUSE_AFTER_PANIC: Duration = Duration::from_secs(30);

/// Starts the thread as soon as the configuration has a repository or a peer.
pub(super) fn start(mut config: LiveConfig, node: NodeId, identity: Identity, map: SharedMap) {
    supervisor::spawn("runner-starter", async move {
        let has_work = config.wait_for(|config| !wanted(config).is_empty()).await.is_ok();
        if has_work && let Err(error) = start_thread(config, node, identity, map) {
            supervisor::fail("backup-runner", format!("{error:#}"));
        }
    });
}

/// What one runner is for.
#[derive(Clone, PartialEq, Eq)]
enum Subject {
    Repository(RepositoryConfig),
    Peer(PeerConfig),
}

fn wanted(config: &Config) -> Vec<Subject> {
    let repositories = config.api.repositories.iter().cloned().map(Subject::Repository);
    repositories
        .chain(config.peers.iter().cloned().map(Subject::Peer))
        .collect()
}

fn start_thread(
    mut config: LiveConfig,
    node: NodeId,
    identity: Identity,
    map: SharedMap,
) -> anyhow::Result<()> {
    let control = config.borrow().control_address();
    let data_dir = config.borrow().data_dir.clone();
    let run = move || {
        tokio::runtime::LocalRuntime::new()?.block_on(async {
            let client = Client::new([control])?.with_identity(identity);
            let runners = Rc::new(Runners {
                client,
                node,
                map,
                data_dir,
            });
            let mut running: Vec<(Subject, JoinHandle<()>)> = Vec::new();
            // A reload leaves the runners alone whose configuration has not changed.
            loop {
                let mut wanted = wanted(&config.borrow_and_update());
                for (_, task) in running.extract_if(.., |(subject, _)| !wanted.contains(subject)) {
                    task.abort();
                    _ = task.await;
                }
                wanted.retain(|subject| running.iter().all(|(known, _)| known != subject));
                for subject in wanted {
                    let task = tokio::task::spawn_local(Rc::clone(&runners).run(subject.clone()));
                    running.push((subject, task));
                }
                if config.changed().await.is_err() {
                    return anyhow::Ok(());
                }
            }
        })
    };
    let reported = || run().inspect_err(|error| supervisor::fail("backup-runner", format!("{error:#}")));
    std::thread::Builder::new()
        .name("weft-backup".to_owned())
        .stack_size(super::TRANSFER_STACK_BYTES)
        .spawn(reported)
        .context("start the backup thread")?;
    Ok(())
}

struct Runners {
    client: Client,
    node: NodeId,
    map: SharedMap,
    data_dir: std::path::PathBuf,
}

impl Runners {
    async fn run(self: Rc<Self>, subject: Subject) {
        match &subject {
            Subject::Repository(repository) => self.back_up(repository).await,
            Subject::Peer(peer) => _ = tokio::join!(self.replicate(peer), peer.keep_renewing(&self.data_dir)),
        }
    }

    /// Runs `work` whenever `runner_in` names this node. `work` ends only by a panic, which `report_panic` then records.
    async fn run_while_assigned(
        &self,
        runner_in: impl Fn(&ClusterMap) -> Option<NodeId>,
        work: impl AsyncFn(),
        report_panic: impl AsyncFn(),
    ) {
        let runner = || {
            let map = self.map.get()?.borrow().clone();
            runner_in(&map).filter(|_| map.shutdown.is_none())
        };
        let until_assigned = async |is_assigned: bool| {
            while (runner() == Some(self.node)) != is_assigned {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        loop {
            until_assigned(true).await;
            tokio::select! {
                _ = AssertUnwindSafe(work()).catch_unwind() => {
                    report_panic().await;
                    tokio::time::sleep(PAUSE_AFTER_PANIC).await;
                }
                () = until_assigned(false) => {}
            }
        }
    }

    async fn back_up(&self, repository: &RepositoryConfig) {
        let name = &repository.name;
        let work = async || {
            tracing::info!(
                repository = name,
                "this node runs the repository's scheduled backups"
            );
            run_schedules(self.client.clone(), self.node, name, &|| configured(repository)).await;
        };
        let report_panic = async || {
            let outcome = BackupOutcome::Opened(Err("the runner has panicked; see its log".to_owned()));
            let _ = self.client.record_backup_outcome(name, self.node, outcome).await;
        };
        self.run_while_assigned(|map| map.repositories.get(name)?.runner, work, report_panic)
            .await;
    }

    async fn replicate(&self, peer: &PeerConfig) {
        let name = &peer.name;
        let work = async || {
            tracing::info!(peer = name, "this node runs the replications from the peer");
            let config = peer.clone();
            let data_dir = self.data_dir.clone();
            run_replications(
                self.client.clone(),
                self.node,
                name,
                Box::new(move || config.client(&data_dir)),
            )
            .await;
        };
        // Health reports the groups once they have missed a recovery point.
        let report_panic =
            async || tracing::error!(peer = name, "the runner of the replications has panicked");
        self.run_while_assigned(|map| map.peers.get(name).copied(), work, report_panic)
            .await;
    }
}

/// Returns the location and the keys of `repository`. The keys are read for each use, so that they can change.
pub(super) fn configured(repository: &RepositoryConfig) -> Result<Backups, Error> {
    let read = || {
        let keys = repository.key_file.as_ref().map(|file| {
            let keys = crate::cluster_keys::read(file).and_then(|text| Ok(ClusterKey::parse_all(&text)?));
            keys.with_context(|| format!("api.repository.key_file = {file:?}"))
        });
        anyhow::Ok(Backups {
            location: repository.location.parse()?,
            keys: keys.transpose()?.unwrap_or_default(),
            no_encrypt: repository.no_encrypt,
            is_append_only: repository.append_only,
            expected: Default::default(),
        })
    };
    read().map_err(|error| Error::new(ErrorKind::Other, format!("{error:#}")))
}
