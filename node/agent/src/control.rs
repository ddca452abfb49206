//! The control plane: starts the agent, handles admin requests, runs the metadata service and shuts the agent down.

mod admin;
mod certificates;
mod data_service;
mod enrollment;
mod examiner;
mod handover;
mod identity;
mod incarnation;
mod inspector;
mod key_store;
pub(crate) mod links;
mod management;
mod membership;
mod notifier;
mod recovery;
mod reload;
pub mod rescue;
mod runners;
mod shares;

use std::net::TcpListener;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::FutureExt as _;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tonic::service::Routes;
use weft_common::config::Config;
use weft_common::data_thread::{DataThread, ThreadOptions};
use weft_common::process::raise_file_limit;
use weft_common::signals::{SIGINT, Signals};
use weft_common::{supervisor, systemd};
use weft_message::Message;
use weft_metadata::client::{ClientError, MetadataClient};
use weft_metadata::service::{self, MetadataService};
use weft_proto::grpc::admin::admin_server::AdminServer;
use weft_proto::grpc::admin::data_server::DataServer;
use weft_proto::grpc::admin::{
    AddDriveReply, AddDriveRequest, AttachGuestReply, AttachGuestRequest, DetachGuestReply,
    DetachGuestRequest,
};
use weft_proto::id::{ClusterId, NodeId};
use weft_security::Identity;
use weft_state::Command;
use weft_state::command::{NewNode, Reply};
use weft_state::map::member as member_number;

use super::cluster_keys::ClusterKeys;
use super::data::{DataPlane, DataThreadState, persisted_guests};
use super::drives::erasing::Erasures;
use admin::{AdminError, AdminRequest, AdminService};
use identity::{DataDir, NodeIdentity};
use incarnation::IncarnationStart;
use inspector::Inspector;
use recovery::Recovery;

/// The stack of a thread that imports, restores or backs up, as large as that of the command line. The futures of such work are large,
/// and an unoptimised build needs more than a thread's default for them.
const TRANSFER_STACK_BYTES: usize = 8 << 20;

/// The metadata service's subdirectory of the data directory.
const METADATA_DIR: &str = "metadata";

/// How long `init` and `join` wait for a leader.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// How often the agent checks whether its metadata service has stopped, and tries to restart the service. A restart can
/// succeed once a full disk under `data_dir` has space again.
const METADATA_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// How long an exiting agent waits for the data thread to close its drives and connections.
const DATA_THREAD_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the control plane stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExitReason {
    /// A signal arrived, or standard input was closed.
    Shutdown,
    /// This incarnation has been fenced.
    Fenced,
    /// A vital task has failed.
    TaskFailed,
}

/// The service's unit grants this only so that the agent can join the I/O path. With it, the agent could raise its limit on core files.
fn give_up_resource_capability() -> std::io::Result<()> {
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
    let mut sets = capabilities(None)?;
    for set in [&mut sets.effective, &mut sets.permitted, &mut sets.inheritable] {
        set.remove(CapabilitySet::SYS_RESOURCE);
    }
    // The unit's filter of system calls may refuse the change, so an agent without the capability asks for none.
    if sets != capabilities(None)? {
        set_capabilities(None, sets)?;
    }
    Ok(())
}

/// Starts an agent and runs it until it is shut down or fenced.
///
/// # Errors
/// The agent cannot start or serve. The error names the configuration key, file or address at fault.
pub(crate) fn run(config: Config, config_file: &Path, exit_with_stdin: bool) -> anyhow::Result<ExitReason> {
    raise_file_limit();
    weft_common::process::join_io_path();
    give_up_resource_capability()?;
    weft_common::resident::lock_code();
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let data_dir = DataDir::open(&config.data_dir)?;
    // Single-threaded: disk I/O runs on blocking threads, and a second worker would spend more time on waking the first
    // worker than on work.
    let control = tokio::runtime::Builder::new_current_thread()
        .thread_name("weft-blocking")
        .enable_all()
        .build()
        .context("start the control runtime")?;
    // Install the recorder first: the data threads look up their counters when they start.
    weft_common::metrics::Recorder::install();
    let options = ThreadOptions {
        polling: Duration::from_micros(config.fabric.polling_us),
        crew: weft_block::jobs::Crew::new(config.fabric.data_threads),
        policy: config.fabric.hand_over.into(),
    };
    let (mut others, mut threads) = (Vec::new(), Vec::new());
    for index in 1..config.fabric.data_threads {
        let (other, thread) = DataThread::spawn(index, &options, || ()).context("start a data thread")?;
        control.block_on(pin_thread(&other, &config, index))?;
        others.push(other);
        threads.push(thread);
    }
    let state = move || DataThreadState::new(others);
    let (data, thread) = DataThread::spawn(0, &options, state).context("start the data thread")?;
    control.block_on(pin_thread(&data, &config, 0))?;
    threads.insert(0, thread);
    let exit = control.block_on(ControlPlane::run(
        config,
        config_file,
        data_dir,
        data,
        exit_with_stdin,
    ));
    // No caller is left for the remaining tasks, so do not wait for them.
    control.shutdown_background();
    // The exit or exec that follows kills all threads. Let the data threads close their drives first.
    if !threads
        .into_iter()
        .all(|thread| thread.joined_within(DATA_THREAD_EXIT_TIMEOUT))
    {
        tracing::warn!("data thread did not stop in time; exiting without it");
    }
    exit
}

async fn pin_thread<S: 'static>(thread: &DataThread<S>, config: &Config, index: usize) -> anyhow::Result<()> {
    let Some(first) = config.fabric.data_cpu else {
        return Ok(());
    };
    let pinned = thread.call(move |_| async move { weft_common::affinity::pin(first.saturating_add(index)) });
    pinned
        .await?
        .with_context(|| format!("fabric.data_cpu = {first}"))
}

fn shutdown_by(cause: &str) -> ExitReason {
    tracing::info!(by = cause, "shutdown requested; agent exiting");
    ExitReason::Shutdown
}

/// While the agent is stalled, its kernel accepts the leader's probes only as long as this queue has room.
const CONTROL_BACKLOG: i32 = 4096;

/// The state of the control runtime, which handles one admin request at a time.
pub(super) struct ControlPlane {
    pub(super) config: Config,
    live_config: reload::LiveConfig,
    pub(super) data_dir: DataDir,
    pub(super) data: DataThread<DataThreadState>,
    /// This agent's certificate, and the peers that the agent trusts.
    pub(super) security: Identity,
    keys: key_store::KeyStore,
    /// The certificate authority of the local metadata service; `None` while that service is not running.
    issuer: tokio::sync::watch::Sender<Option<service::Issuer>>,
    control_listeners: Vec<TcpListener>,
    nvme_listener: TcpListener,
    discovery_listener: TcpListener,
    /// Has tasks only while the agent is in no cluster.
    probe_replies: tokio::task::JoinSet<()>,
    admin: AdminService,
    cluster_keys: std::sync::Arc<ClusterKeys>,
    inspector: Inspector,
    /// Dropping this sender stops the running gRPC server.
    server: Option<tokio::sync::oneshot::Sender<()>>,
    pub(super) membership: Option<Membership>,
    pub(super) erasures: Erasures,
    recovery: Recovery,
    /// Reports the end of the incarnation: `Ok` if it was fenced, or the error that keeps the incarnation from serving.
    ended: mpsc::Sender<anyhow::Result<()>>,
}

/// The control plane's state once the node belongs to a cluster.
pub(super) struct Membership {
    pub(super) identity: NodeIdentity,
    pub(super) client: MetadataClient,
    /// `None` while the local metadata service is down and cannot be restarted.
    service: Option<MetadataService>,
}

impl ControlPlane {
    async fn run(
        config: Config,
        config_file: &Path,
        data_dir: DataDir,
        data: DataThread<DataThreadState>,
        exit_with_stdin: bool,
    ) -> anyhow::Result<ExitReason> {
        let listen = |key: &str, address| -> anyhow::Result<TcpListener> {
            let listener = TcpListener::bind(address)
                .with_context(|| format!("{key} = \"{address}\": cannot listen"))?;
            listener.set_nonblocking(true)?;
            Ok(listener)
        };
        let mut control_listeners = vec![listen("control_listen", config.control_listen)?];
        if let Some(address) = config.control_loopback() {
            let listener = listen("loopback", address);
            control_listeners
                .push(listener.context("set control_on_loopback = false if this machine has another agent")?);
        }
        for listener in &control_listeners {
            rustix::net::listen(listener, CONTROL_BACKLOG).context("control_listen: cannot listen")?;
        }
        let nvme_listener = listen("nvme_listen", config.nvme_listen)?;
        let discovery_listener = listen("discovery_listen", config.discovery_listen)?;
        config.check_rdma()?;
        let security = Identity::default();
        crate::metrics::serve(&config, &security)?;
        let live_config = reload::serve(&config, config_file);
        management::serve(&config, live_config.clone(), &security)?;
        let inspector = Inspector::new(
            data.clone(),
            data_dir.join(persisted_guests::FILE),
            live_config.clone(),
        );
        let examiner = examiner::Examiner::new(
            config.clone(),
            config_file.to_owned(),
            data.clone(),
            inspector.clone(),
        );
        let (admin, requests) = AdminService::new(inspector.clone(), examiner);
        let (ended, has_ended) = mpsc::channel(1);
        let mut control_plane = Self {
            recovery: Recovery::load(&data_dir)?,
            keys: key_store::KeyStore::new(&config.data_dir),
            issuer: tokio::sync::watch::Sender::new(None),
            cluster_keys: ClusterKeys::start(config.encryption.clone()),
            config,
            live_config,
            data_dir,
            data,
            security,
            control_listeners,
            nvme_listener,
            discovery_listener,
            probe_replies: tokio::task::JoinSet::new(),
            admin,
            inspector,
            server: None,
            membership: None,
            erasures: Erasures::default(),
            ended,
        };
        control_plane.load_security(control_plane.data_dir.identity()?.is_some())?;
        control_plane.open_drives().await?;
        match control_plane.data_dir.identity()? {
            _ if control_plane.recovery.is_under_way() => control_plane.wait_for_recovery()?,
            Some(identity) => {
                let identity = control_plane.renew_if_log_lost(identity).await?;
                control_plane.start_cluster_services(identity).await?;
            }
            None => {
                control_plane.serve_control(None)?;
                control_plane.probe_replies =
                    examiner::reply_to_probes(&control_plane.config, &control_plane.nvme_listener);
                tracing::info!(
                    control = %control_plane.config.control_listen,
                    "agent is in no cluster; waiting for `weft init` or `weft join`"
                );
            }
        }
        let data = control_plane.data.clone();
        // The watchdog is fed only while both the control runtime and the data thread run.
        supervisor::spawn(
            "watchdog",
            systemd::feed_watchdog(move || {
                let data = data.clone();
                async move { data.call(async |_| ()).await.is_ok() }
            }),
        );
        let exit = control_plane
            .event_loop(requests, has_ended, exit_with_stdin)
            .await;
        supervisor::stop();
        exit
    }

    /// Handles admin requests until the agent has to exit. The exit does not wait for the current request, which may be
    /// blocked on a hung drive.
    async fn event_loop(
        &mut self,
        mut requests: mpsc::Receiver<AdminRequest>,
        mut ended: mpsc::Receiver<anyhow::Result<()>>,
        exit_with_stdin: bool,
    ) -> anyhow::Result<ExitReason> {
        let mut signals = Signals::listen()?;
        crate::shutdown_request::record().context("install the signal handlers")?;
        // Report readiness without waiting for a cluster: the other nodes may be started only after this node is ready.
        systemd::notify("READY=1");
        let stdin = async {
            if exit_with_stdin {
                let mut sink = Vec::new();
                let _ = tokio::io::stdin().read_to_end(&mut sink).await;
            } else {
                std::future::pending::<()>().await;
            }
        };
        let mut poll = tokio::time::interval(METADATA_POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let work = async {
            loop {
                tokio::select! {
                    request = requests.recv() => match request {
                        Some(request) => self.handle(request).await,
                        None => break,
                    },
                    _ = poll.tick() => {
                        if let Err(error) = self.join_as_configured().await {
                            tracing::warn!("cannot join with join.token_file; will retry: {error:#}");
                        }
                        if let Err(error) = self.persist_seeds().await {
                            tracing::warn!(
                                "cannot persist the nodes' control addresses; will retry: {error:#}"
                            );
                        }
                        if let Err(error) = self.restart_metadata_if_stopped().await {
                            tracing::error!(
                                "local metadata service is down; drives and volumes stay in service: \
                                 {error:#}"
                            );
                        }
                    },
                }
            }
        };
        tokio::pin!(stdin);
        let signal = tokio::select! {
            () = work => bail!("the admin service stopped unexpectedly"),
            // `self` holds a sender, so this channel never closes.
            Some(ended) = ended.recv() => return ended.map(|()| ExitReason::Fenced),
            _ = supervisor::restart_due() => return Ok(ExitReason::TaskFailed),
            name = signals.next() => name,
            () = &mut stdin => return Ok(shutdown_by("end of standard input")),
        };
        let Some(membership) = self.membership.as_ref().filter(|_| signal != SIGINT) else {
            return Ok(shutdown_by(signal));
        };
        tracing::info!(
            "{signal} received; handing volumes and Raft leadership over (a second signal exits at once)"
        );
        systemd::notify("STOPPING=1");
        self.inspector.set_stopping();
        let hand_over = async {
            shares::wait_for_moves(membership.identity.node, &self.inspector).await;
            handover::hand_over(membership).await;
        };
        Ok(shutdown_by(tokio::select! {
            () = hand_over => signal,
            // A fenced incarnation has nothing left to hand over, and must not restart now.
            _ = ended.recv() => signal,
            // The hand-over may depend on the failed task, and hosts must not be served without that task.
            failure = supervisor::failed() => failure,
            name = signals.next() => name,
            () = stdin => "end of standard input",
        }))
    }

    async fn handle(&mut self, request: AdminRequest) {
        if !matches!(request, AdminRequest::Recover(..)) {
            // The survey of `weft recover` may still have drives open that this request needs.
            let _ = self.data.call(async |state| drop(state.reopened.take())).await;
        }
        // The client may have disconnected. The request's effects stay even if the reply cannot be sent.
        match request {
            AdminRequest::Init(_, reply) if self.recovery.is_under_way() => {
                let _ = reply.send(Err(Recovery::refusal()));
            }
            AdminRequest::Join(_, reply) if !self.recovery.allows_join() => {
                let _ = reply.send(Err(Recovery::refusal()));
            }
            AdminRequest::Init(request, reply) => {
                let _ = reply.send(self.init(request).await.map_err(admin_error));
            }
            AdminRequest::Join(request, reply) => {
                let _ = reply.send(self.join(request).await.map_err(admin_error));
            }
            AdminRequest::Recover(request, reply) => self.recover(request, reply).await,
            AdminRequest::AddDrive(request, actor, reply) => {
                let _ = reply.send(self.add_drive_for(actor, request).await.map_err(admin_error));
            }
            AdminRequest::EraseDrive(request, reply) => {
                let _ = reply.send(self.erase_drive(request).await.map_err(admin_error));
            }
            AdminRequest::AttachGuest(request, reply) => {
                let _ = reply.send(self.attach_guest(request).await.map_err(admin_error));
            }
            AdminRequest::DetachGuest(request, reply) => {
                let _ = reply.send(self.detach_guest(request).await.map_err(admin_error));
            }
        }
    }

    /// Starts or replaces the gRPC server. It serves the admin service, and also the metadata service if one is given.
    fn serve_control(&mut self, service: Option<&MetadataService>) -> anyhow::Result<()> {
        let duplicate = |listener: &TcpListener| tokio::net::TcpListener::from_std(listener.try_clone()?);
        let listeners: Result<Vec<_>, _> = self.control_listeners.iter().map(duplicate).collect();
        let listeners = listeners.context("duplicate the control_listen socket")?;
        let data = data_service::DataService::new(
            self.data.clone(),
            self.cluster_keys.clone(),
            self.live_config.clone(),
        );
        let mut routes = Routes::new(AdminServer::new(self.admin.clone())).add_service(DataServer::new(data));
        if let Some(service) = service {
            routes = service.add_to(routes);
            self.inspector.set_metadata_service(service);
        }
        self.issuer.send_replace(service.map(MetadataService::issuer));
        let security = self.security.clone();
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        // The previous server, if any, finishes its requests in flight and closes its clone of the listener.
        self.server = Some(stop);
        supervisor::spawn("control-listener", async move {
            let ended =
                weft_common::listener::serve_grpc(listeners, routes, security, stopped.map(drop)).await;
            if let Err(error) = ended {
                supervisor::fail("control-listener", error);
            }
        });
        Ok(())
    }

    /// Gives the node a new Raft member ID if its Raft log is lost. The log held the member's votes and acknowledgements,
    /// so the node must not return under the old ID.
    async fn renew_if_log_lost(&self, mut identity: NodeIdentity) -> anyhow::Result<NodeIdentity> {
        if !service::has_log(&self.data_dir.join(METADATA_DIR)) {
            tracing::warn!(
                "Raft log is missing; this node rejoins as a new Raft member once the other nodes have a \
                 leader"
            );
            identity.data_dir = membership::random_data_dir_id();
            self.data_dir.write_identity(&identity).await?;
        }
        Ok(identity)
    }

    /// Starts the metadata service and the incarnation. If the service cannot use its files, drives and volumes are
    /// served anyway, and the service's start is retried every [`METADATA_POLL_INTERVAL`].
    async fn start_cluster_services(&mut self, identity: NodeIdentity) -> anyhow::Result<()> {
        let service = self
            .start_metadata(Some(identity.group()), identity.node, identity.data_dir)
            .await;
        let service = service
            .inspect_err(|error| {
                tracing::error!(
                    "local metadata service is down; drives and volumes stay in service: {error:#}"
                )
            })
            .ok();
        self.serve_control(service.as_ref())?;
        let client = self.client(&identity, service.as_ref());
        self.start_incarnation(Membership {
            identity,
            client,
            service,
        })
        .await
    }

    /// Starts the local metadata service. `cluster` is `None` during `weft init`, before the cluster exists.
    async fn start_metadata(
        &self,
        cluster: Option<ClusterId>,
        node: NodeId,
        data_dir: u32,
    ) -> anyhow::Result<MetadataService> {
        let raft_member = member_number(node, data_dir);
        let mut config = weft_metadata::Config::new(self.data_dir.join(METADATA_DIR), raft_member);
        config.cluster = cluster;
        config.identity = self.security.clone();
        let started = match cluster {
            Some(_) => MetadataService::start_at(config, self.control_address()),
            None => MetadataService::start(config),
        };
        started.await.context("start the metadata service")
    }

    /// Restarts the local metadata service if it has stopped. Drives and volumes stay in service meanwhile: they need a
    /// leader, but not this node's Raft member.
    async fn restart_metadata_if_stopped(&mut self) -> anyhow::Result<()> {
        let Some(membership) = &mut self.membership else {
            return Ok(());
        };
        if let Some(stopped) = membership.service.take_if(|service| service.has_stopped()) {
            self.issuer.send_replace(None);
            stopped.shutdown().await;
        }
        if membership.service.is_some() {
            return Ok(());
        }
        ensure!(
            service::has_log(&self.data_dir.join(METADATA_DIR)),
            "the Raft log is missing; restart the agent to rejoin as a new Raft member"
        );
        let NodeIdentity { node, data_dir, .. } = membership.identity;
        let cluster = membership.identity.group();
        let service = self.start_metadata(Some(cluster), node, data_dir).await?;
        if let Err(error) = self.serve_control(Some(&service)) {
            service.shutdown().await;
            return Err(error);
        }
        tracing::info!("local metadata service restarted");
        if let Some(membership) = &mut self.membership {
            service.set_guide(&membership.client);
            membership.service = Some(service);
        }
        Ok(())
    }

    /// Persists the nodes' control addresses in the identity file. The metadata service stores the addresses too, but the
    /// agent must also find the leader when it starts without that service.
    async fn persist_seeds(&mut self) -> anyhow::Result<()> {
        let Some(membership) = &mut self.membership else {
            return Ok(());
        };
        let known = membership.client.addresses();
        if known != membership.identity.members.iter().cloned().collect() {
            let identity = NodeIdentity {
                members: known.into_iter().collect(),
                ..membership.identity.clone()
            };
            self.data_dir.write_identity(&identity).await?;
            membership.identity = identity;
        }
        Ok(())
    }

    fn client(&self, identity: &NodeIdentity, service: Option<&MetadataService>) -> MetadataClient {
        // Any node's address may have changed since the identity was written, including this node's.
        let members = identity.members.iter().cloned().chain([self.control_address()]);
        let client = MetadataClient::new(members)
            .with_identity(self.security.clone())
            .for_cluster(identity.group());
        if let Some(service) = service {
            client.learn(&service.local_map().borrow());
        }
        client
    }

    /// Starts the incarnation in the background, so that admin requests are handled while the incarnation waits for a
    /// leader.
    async fn start_incarnation(&mut self, membership: Membership) -> anyhow::Result<()> {
        self.recovery.finish(&self.data_dir)?;
        self.probe_replies.shutdown().await;
        if let Some(service) = &membership.service {
            service.set_guide(&membership.client);
        }
        let map = certificates::SharedMap::default();
        let certificates = certificates::Certificates {
            node: membership.identity.node,
            identity: self.security.clone(),
            store: self.keys.clone(),
            client: membership.client.clone(),
            map: map.clone(),
            issuer: self.issuer.subscribe(),
            data: self.data.clone(),
            inspector: self.inspector.clone(),
            http_addresses: certificates::http_addresses(&self.config),
        };
        supervisor::spawn("certificate-renewal", certificates.run());
        notifier::start(
            self.config.control_address(),
            membership.identity.node,
            self.security.clone(),
            self.inspector.watch_monitor(),
        )?;
        runners::start(
            self.live_config.clone(),
            membership.identity.node,
            self.security.clone(),
            map.clone(),
        );
        let share_link = shares::ShareLink {
            node: membership.identity.node,
            metadata: membership.client.clone(),
            client: weft_client::Client::new([self.config.control_address()])?
                .with_identity(self.security.clone()),
            map: map.clone(),
            inspector: self.inspector.clone(),
        };
        share_link.serve(&self.config.data_dir);
        let start = IncarnationStart {
            shared_map: map,
            client: membership.client.clone(),
            admission: membership.service.as_ref().map(MetadataService::admission),
            node: membership.identity.node,
            new_node: self.new_node(membership.identity.data_dir),
            data_dir: self.config.data_dir.clone(),
            nvme: self
                .nvme_listener
                .try_clone()
                .context("duplicate the nvme_listen socket")?,
            discovery: self
                .discovery_listener
                .try_clone()
                .context("duplicate the discovery_listen socket")?,
            rdma: self.config.rdma_listen,
            engine: self.config.engine.clone(),
            fabric: self.config.fabric.clone(),
            limits: self.config.limits.clone(),
            guests: self.config.guests.clone(),
            cluster_keys: self.cluster_keys.clone(),
            data: self.data.clone(),
            security: self.security.clone(),
        };
        let ended = self.ended.clone();
        supervisor::spawn("incarnation", async move {
            // A new incarnation would fail the same way, so an error ends the agent and goes to the operator.
            let outcome = start.run(&ended).await.context("the agent cannot serve");
            let _ = ended.send(outcome).await;
        });
        self.membership = Some(membership);
        self.inspector.set_in_cluster();
        Ok(())
    }

    /// Adds a drive on behalf of `actor`, the credential that made the request, so that the event history names `actor`.
    async fn add_drive_for(
        &mut self,
        actor: Option<String>,
        request: AddDriveRequest,
    ) -> anyhow::Result<AddDriveReply> {
        let own = self.membership.as_mut().zip(actor).map(|(membership, actor)| {
            let acting = membership.client.clone().with_actor(&actor);
            std::mem::replace(&mut membership.client, acting)
        });
        let added = self.add_drive(request).await;
        if let Some((membership, own)) = self.membership.as_mut().zip(own) {
            membership.client = own;
        }
        added
    }

    async fn attach_guest(&self, request: AttachGuestRequest) -> anyhow::Result<AttachGuestReply> {
        let AttachGuestRequest {
            volume,
            path,
            map_doorbells,
            has_name_of_node,
        } = request;
        let attach = async move |data_plane: Rc<DataPlane>| {
            data_plane
                .guests()
                .attach(&volume, path.into(), map_doorbells, has_name_of_node)
                .await
        };
        self.on_data_plane(attach).await?;
        Ok(AttachGuestReply {})
    }

    async fn detach_guest(&self, request: DetachGuestRequest) -> anyhow::Result<DetachGuestReply> {
        let DetachGuestRequest { volume, path } = request;
        let detach =
            async move |data_plane: Rc<DataPlane>| data_plane.guests().detach(&volume, path.as_ref()).await;
        let was_there = self.on_data_plane(detach).await?;
        Ok(DetachGuestReply { was_there })
    }

    /// Runs `work` on the data thread with the current data plane.
    async fn on_data_plane<T: Send + 'static, F: Future<Output = anyhow::Result<T>> + 'static>(
        &self,
        work: impl FnOnce(Rc<DataPlane>) -> F + Send + 'static,
    ) -> anyhow::Result<T> {
        let done = self.data.call(async move |state| {
            let data_plane = state.data_plane.borrow().clone();
            let data_plane = data_plane.context(
                "this agent is not serving yet; wait until it has started, or run `weft init` or `weft \
                 join` if it is in no cluster",
            )?;
            work(data_plane).await
        });
        done.await?
    }

    fn control_address(&self) -> String {
        self.config.control_address()
    }

    fn new_node(&self, data_dir: u32) -> NewNode {
        NewNode {
            name: self.config.name.clone(),
            rack: Some(self.config.rack.clone()),
            control_address: self.control_address(),
            nvme_address: self.config.nvme_address(),
            data_dir,
            max_level: weft_state::Level::MAX,
        }
    }
}

async fn propose(client: &MetadataClient, command: Command) -> anyhow::Result<Reply> {
    Ok(client
        .clone()
        .with_deadline(LEADER_TIMEOUT)
        .propose(command)
        .await?)
}

/// Maps an error to its gRPC status class.
fn admin_error(error: anyhow::Error) -> AdminError {
    let unavailable = matches!(
        error.downcast_ref::<ClientError>(),
        Some(ClientError::Unavailable { .. })
    );
    let message = Message::of_error(error.as_ref());
    if unavailable {
        AdminError::Unavailable(message)
    } else {
        AdminError::Precondition(message)
    }
}
