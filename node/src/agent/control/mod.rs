//! The control side of an agent, from its first start to its end.

mod admin;
mod identity;
mod incarnation;
mod inspector;
mod membership;

use std::net::TcpListener;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::FutureExt as _;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tonic::service::Routes;
use weft_metadata::client::{ClientError, MetadataClient};
use weft_metadata::service::{self, MetadataService};
use weft_proto::grpc::admin::admin_server::AdminServer;
use weft_proto::grpc::admin::{AttachGuestReply, AttachGuestRequest, DetachGuestReply, DetachGuestRequest};
use weft_proto::id::{ClusterId, NodeId};
use weft_state::Command;
use weft_state::command::{NewNode, Reply};
use weft_state::map::member as member_number;

use super::data::thread::DataThread;
use super::data::{Member, Plane, persisted_guests};
use crate::config::Config;
use crate::signals::Signals;
use admin::{AdminService, Order, Refused};
use identity::{DataDir, NodeIdentity};
use incarnation::MemberStart;
use inspector::Inspector;

/// Where the metadata service keeps its files, in the data folder.
const METADATA: &str = "metadata";

/// How long `init` and `join` wait for a leader.
pub(super) const LEADER_WAIT: Duration = Duration::from_secs(20);

/// Between looks whether the metadata service has stopped, and so between attempts to start it again: the disk under
/// `data_dir` may have room by then.
const METADATA_LOOK: Duration = Duration::from_secs(10);

/// How long an ending agent waits for its data thread, which lets go of drives and connections meanwhile.
const DATA_THREAD_WAIT: Duration = Duration::from_secs(2);

/// Why an agent ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// By signal, or because standard input ended.
    Asked,
    /// This incarnation has been fenced.
    Fenced,
}

/// Starts an agent and runs it to its end.
///
/// # Errors
/// Names the configuration key, file or address that stands in the way.
pub(crate) fn run(config: Config, exit_with_stdin: bool) -> anyhow::Result<Ending> {
    raise_file_limit();
    let data_dir = DataDir::open(&config.data_dir)?;
    // One thread, this one: whatever waits for a disk has threads of its own, and a second one would spend more on
    // waking the first than on work.
    let control = tokio::runtime::Builder::new_current_thread()
        .thread_name("weft-blocking")
        .enable_all()
        .build()
        .context("start the control runtime")?;
    let polling = Duration::from_micros(config.fabric.polling_us);
    let (data, thread) = DataThread::spawn(polling, Plane::default).context("start the data thread")?;
    if let Some(cpu) = config.fabric.data_cpu {
        let pinned = control.block_on(data.call(move |_| async move { crate::affinity::pin(cpu) }))?;
        pinned.with_context(|| format!("fabric.data_cpu = {cpu}"))?;
    }
    let ending = control.block_on(Life::live(config, data_dir, data, exit_with_stdin));
    // Whatever still runs has nobody to answer to.
    control.shutdown_background();
    // What comes next, an exit or a new program image, ends all threads: better one that has let go of its drives.
    if !thread.joined_within(DATA_THREAD_WAIT) {
        tracing::warn!("the data thread does not end");
    }
    ending
}

/// Each host has a socket for each of its processors, on each path of each volume: the 1024 files that a shell or a
/// service manager gives by default are those of some sixty volumes.
fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "the limit of open files stays as it is");
    }
}

fn asked_by(what: &str) -> Ending {
    tracing::info!(by = what, "asked to end");
    Ending::Asked
}

pub(super) struct Life {
    pub(super) config: Config,
    pub(super) data_dir: DataDir,
    pub(super) data: DataThread<Plane>,
    control_listener: TcpListener,
    nvme_listener: TcpListener,
    discovery_listener: TcpListener,
    admin: AdminService,
    inspector: Inspector,
    /// The running gRPC server; dropping the sender ends it.
    server: Option<tokio::sync::oneshot::Sender<()>>,
    pub(super) membership: Option<Membership>,
    /// How the incarnation has ended: fenced, or why it cannot serve.
    ended: mpsc::Sender<anyhow::Result<()>>,
}

/// What the control side of a member holds.
pub(super) struct Membership {
    pub(super) identity: NodeIdentity,
    pub(super) client: MetadataClient,
    /// `None` while it cannot be started again.
    service: Option<MetadataService>,
}

impl Life {
    async fn live(
        config: Config,
        data_dir: DataDir,
        data: DataThread<Plane>,
        exit_with_stdin: bool,
    ) -> anyhow::Result<Ending> {
        let listen = |key: &str, address| -> anyhow::Result<TcpListener> {
            let listener = TcpListener::bind(address)
                .with_context(|| format!("{key} = \"{address}\": cannot listen"))?;
            listener.set_nonblocking(true)?;
            Ok(listener)
        };
        let control_listener = listen("control_listen", config.control_listen)?;
        let nvme_listener = listen("nvme_listen", config.nvme_listen)?;
        let discovery_listener = listen("discovery_listen", config.discovery_listen)?;
        crate::metrics::serve(config.metrics_listen)?;
        let inspector = Inspector::new(data.clone(), data_dir.join(persisted_guests::FILE));
        let (admin, orders) = AdminService::new(inspector.clone());
        let (ended, has_ended) = mpsc::channel(1);
        let mut life = Self {
            config,
            data_dir,
            data,
            control_listener,
            nvme_listener,
            discovery_listener,
            admin,
            inspector,
            server: None,
            membership: None,
            ended,
        };
        life.open_drives().await?;
        match life.data_dir.identity()? {
            Some(identity) => {
                let identity = life.with_log(identity).await?;
                life.become_member(identity).await?;
            }
            None => {
                life.serve_control(None)?;
                tracing::info!(control = %life.config.control_listen, "waiting for `weft init` or `weft join`");
            }
        }
        life.attend(orders, has_ended, exit_with_stdin).await
    }

    /// Carries out orders until the end. That waits for none of them: one may take as long as a drive that hangs.
    async fn attend(
        &mut self,
        mut orders: mpsc::Receiver<Order>,
        mut ended: mpsc::Receiver<anyhow::Result<()>>,
        exit_with_stdin: bool,
    ) -> anyhow::Result<Ending> {
        let mut signals = Signals::listen()?;
        let stdin = async {
            if exit_with_stdin {
                let mut sink = Vec::new();
                let _ = tokio::io::stdin().read_to_end(&mut sink).await;
            } else {
                std::future::pending::<()>().await;
            }
        };
        let mut looks = tokio::time::interval(METADATA_LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let work = async {
            loop {
                tokio::select! {
                    order = orders.recv() => match order {
                        Some(order) => self.carry_out(order).await,
                        None => break,
                    },
                    _ = looks.tick() => {
                        if let Err(error) = self.record_members().await {
                            tracing::warn!("where the members are is not on record: {error:#}");
                        }
                        if let Err(error) = self.keep_metadata().await {
                            tracing::error!("this node takes no part in the metadata service: {error:#}");
                        }
                    },
                }
            }
        };
        tokio::select! {
            () = work => bail!("the control service has ended"),
            // Its sender is part of this value.
            Some(ended) = ended.recv() => ended.map(|()| Ending::Fenced),
            name = signals.next() => Ok(asked_by(name)),
            () = stdin => Ok(asked_by("the end of standard input")),
        }
    }

    async fn carry_out(&mut self, order: Order) {
        // Nobody may be waiting for the answer any more; what was done stays done.
        match order {
            Order::Init(request, answer) => {
                let _ = answer.send(self.init(request).await.map_err(refused));
            }
            Order::Join(request, answer) => {
                let _ = answer.send(self.join(request).await.map_err(refused));
            }
            Order::AddDrive(request, answer) => {
                let _ = answer.send(self.add_drive(request).await.map_err(refused));
            }
            Order::AttachGuest(request, answer) => {
                let _ = answer.send(self.attach_guest(request).await.map_err(refused));
            }
            Order::DetachGuest(request, answer) => {
                let _ = answer.send(self.detach_guest(request).await.map_err(refused));
            }
        }
    }

    /// Starts the gRPC server, or replaces it: a member serves metadata beside administration.
    fn serve_control(&mut self, service: Option<&MetadataService>) -> anyhow::Result<()> {
        let listener = self
            .control_listener
            .try_clone()
            .context("share control_listen")?;
        let listener = tokio::net::TcpListener::from_std(listener).context("control_listen")?;
        let mut routes = Routes::new(AdminServer::new(self.admin.clone()));
        if let Some(service) = service {
            routes = service.add_to(routes);
            self.inspector.takes_part(service);
        }
        let router = tonic::transport::Server::builder().add_routes(routes);
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        // The former server, if any, finishes the request it is answering and lets go of its clone of the listener.
        self.server = Some(stop);
        tokio::spawn(async move {
            let ended = router
                .serve_with_incoming_shutdown(service::incoming(listener), stopped.map(drop))
                .await;
            if let Err(error) = ended {
                tracing::error!(%error, "the control service has failed");
            }
        });
        Ok(())
    }

    /// What this node has promised as a voter was in its log. Where that is lost, another member of the metadata
    /// service is here from now on.
    async fn with_log(&self, mut identity: NodeIdentity) -> anyhow::Result<NodeIdentity> {
        if !service::has_log(&self.data_dir.join(METADATA)) {
            tracing::warn!(
                "the Raft log is gone: this node takes part as another member, if the others have a leader"
            );
            identity.data_dir = membership::draw_data_dir();
            self.data_dir.write_identity(&identity).await?;
        }
        Ok(identity)
    }

    /// Starts the metadata service and everything that follows. Where its files cannot be used, drives and volumes are
    /// served without it, and it is tried again every [`METADATA_LOOK`].
    async fn become_member(&mut self, identity: NodeIdentity) -> anyhow::Result<()> {
        let service = self
            .start_metadata(Some(identity.cluster), identity.node, identity.data_dir)
            .await;
        let service = service
            .inspect_err(|error| {
                tracing::error!("this node takes no part in the metadata service: {error:#}")
            })
            .ok();
        self.serve_control(service.as_ref())?;
        let client = self.client(&identity, service.as_ref());
        self.start_member(Membership {
            identity,
            client,
            service,
        })
        .await
    }

    /// `cluster` is `None` until this node has begun it.
    async fn start_metadata(
        &self,
        cluster: Option<ClusterId>,
        node: NodeId,
        data_dir: u32,
    ) -> anyhow::Result<MetadataService> {
        let member = member_number(node, data_dir);
        let mut config = weft_metadata::Config::new(self.data_dir.join(METADATA), member);
        config.cluster = cluster;
        MetadataService::start(config)
            .await
            .context("start the metadata service")
    }

    /// Starts the metadata service again if it has stopped. Drives and volumes are served all the while: they need a
    /// leader, and not this node's member.
    async fn keep_metadata(&mut self) -> anyhow::Result<()> {
        let Some(membership) = &mut self.membership else {
            return Ok(());
        };
        if let Some(stopped) = membership.service.take_if(|service| service.has_stopped()) {
            stopped.shutdown().await;
        }
        if membership.service.is_some() {
            return Ok(());
        }
        ensure!(
            service::has_log(&self.data_dir.join(METADATA)),
            "its log is gone; start the agent again, and it takes part as another member"
        );
        let NodeIdentity {
            cluster,
            node,
            data_dir,
            ..
        } = membership.identity;
        let service = self.start_metadata(Some(cluster), node, data_dir).await?;
        if let Err(error) = self.serve_control(Some(&service)) {
            service.shutdown().await;
            return Err(error);
        }
        tracing::info!("this node takes part in the metadata service again");
        if let Some(membership) = &mut self.membership {
            service.set_guide(&membership.client);
            membership.service = Some(service);
        }
        Ok(())
    }

    /// Has on record where the members are, for a start without the metadata service, which knows them from its own
    /// files.
    async fn record_members(&mut self) -> anyhow::Result<()> {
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
        // Members may have moved since the identity was written, this one too.
        let members = identity.members.iter().cloned().chain([self.control_address()]);
        let client = MetadataClient::new(members).for_cluster(identity.cluster);
        if let Some(service) = service {
            client.learn(&service.local_map().borrow());
        }
        client
    }

    /// Starts the incarnation in the background: it needs a leader, and orders are answered meanwhile.
    async fn start_member(&mut self, membership: Membership) -> anyhow::Result<()> {
        if let Some(service) = &membership.service {
            service.set_guide(&membership.client);
        }
        let start = MemberStart {
            client: membership.client.clone(),
            node: membership.identity.node,
            new_node: self.new_node(membership.identity.data_dir),
            data_dir: self.config.data_dir.clone(),
            nvme: self.nvme_listener.try_clone().context("share nvme_listen")?,
            discovery: self
                .discovery_listener
                .try_clone()
                .context("share discovery_listen")?,
            engine: self.config.engine.clone(),
            fabric: self.config.fabric.clone(),
            data: self.data.clone(),
        };
        let ended = self.ended.clone();
        tokio::spawn(async move {
            // What is wrong would be wrong again: it is not for another incarnation, but for whoever started this
            // agent.
            let how = start.run(&ended).await.context("the agent cannot serve");
            let _ = ended.send(how).await;
        });
        self.membership = Some(membership);
        self.inspector.becomes_member();
        Ok(())
    }

    async fn attach_guest(&self, request: AttachGuestRequest) -> anyhow::Result<AttachGuestReply> {
        let AttachGuestRequest {
            volume,
            path,
            map_doorbells,
        } = request;
        let attach =
            async move |member: Rc<Member>| member.guests().attach(&volume, path.into(), map_doorbells).await;
        self.on_member(attach).await?;
        Ok(AttachGuestReply {})
    }

    async fn detach_guest(&self, request: DetachGuestRequest) -> anyhow::Result<DetachGuestReply> {
        let DetachGuestRequest { volume, path } = request;
        let detach = async move |member: Rc<Member>| member.guests().detach(&volume, path.as_ref()).await;
        let was_there = self.on_member(detach).await?;
        Ok(DetachGuestReply { was_there })
    }

    /// Does something with the data side of this member.
    async fn on_member<T: Send + 'static, F: Future<Output = anyhow::Result<T>> + 'static>(
        &self,
        work: impl FnOnce(Rc<Member>) -> F + Send + 'static,
    ) -> anyhow::Result<T> {
        let done = self.data.call(async move |plane| {
            let member = plane.member.borrow().clone();
            let member = member.context("this agent is not a member that serves, yet")?;
            work(member).await
        });
        done.await?
    }

    fn control_address(&self) -> String {
        self.config.control_listen.to_string()
    }

    fn new_node(&self, data_dir: u32) -> NewNode {
        NewNode {
            name: self.config.name.clone(),
            rack: Some(self.config.rack.clone()),
            control_address: self.control_address(),
            nvme_address: self.config.nvme_listen.to_string(),
            data_dir,
        }
    }
}

async fn propose(client: &MetadataClient, command: Command) -> anyhow::Result<Reply> {
    Ok(client.clone().with_deadline(LEADER_WAIT).propose(command).await?)
}

fn refused(error: anyhow::Error) -> Refused {
    let unavailable = matches!(
        error.downcast_ref::<ClientError>(),
        Some(ClientError::Unavailable { .. })
    );
    let sentence = format!("{error:#}");
    if unavailable {
        Refused::Unavailable(sentence)
    } else {
        Refused::Precondition(sentence)
    }
}
