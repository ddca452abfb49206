//! An attachment: the socket that serves one guest, and the NVMe-oF paths to the guest's volume.

use std::cell::RefCell;
use std::os::unix::net::UnixListener;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use weft_block::BlockDevice as _;
use weft_common::config::GuestsConfig;
use weft_common::guest_socket::{self, SocketFile};
use weft_common::identify::{MODEL, NSID, serial};
use weft_common::supervisor;
use weft_incarnation::forwarding::COMMAND_QUIESCE;
use weft_initiator::{ConnectOptions, HostIdentity, Multipath, MultipathOptions, PathState};
use weft_proto::nvme::log::AnaState;
use weft_proto::tcp::Digests;
use weft_state::secrets::SecretSet;
use weft_target::reservation::table::Notice;
use weft_target::vfio_user::{self, Doorbells};
use weft_target::{
    AllowedHosts, Files, NamespaceConfig, Profile, Registry, RegistryConfig, Source, SubsystemConfig,
    vhost_user,
};

use super::control::{AttachmentStatus, PathStatus};
use super::credentials::Credentials;
use super::paths;
use super::record::{Protocol, Record};

/// Keep-alive timeout of the paths.
const KATO: Duration = Duration::from_secs(2);

/// The command timeout on a path whose Keep Alives complete. It is long because the volume may be throttled, or wait for
/// drives.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// How long commands are retried: in effect for ever, so that guests wait instead of getting errors.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20 * 365 * 86_400);

/// The interval at which paths that are down are replaced, and the number of such rounds after which discovery runs even
/// if all paths are up.
const PATH_ROUND: Duration = Duration::from_secs(10);
const ROUNDS_PER_DISCOVERY: usize = 30;

/// The interval for checking whether QEMU waits for commands in flight. A wait seen twice in a row is logged.
const MONITOR_CHECK: Duration = Duration::from_secs(5);

/// The pause between attempts to bind a socket whose directory does not exist yet.
const LISTEN_RETRY: Duration = Duration::from_secs(1);

enum Server {
    VfioUser(Box<vfio_user::Server>, Rc<Registry>),
    VhostUser(Box<vhost_user::Server>),
}

/// The state of a connected guest, for the adapter process that takes over.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum GuestImage {
    VfioUser(Box<vfio_user::Image>),
    VhostUser(Box<vhost_user::Image>),
}

/// An attachment's listening socket and guest state, for the adapter process that takes over.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Image {
    listener: Option<usize>,
    guest: Option<GuestImage>,
}

pub(super) struct Attachment {
    record: RefCell<Record>,
    /// The record's secrets, shared by the paths.
    credentials: Arc<Credentials>,
    multipath: Multipath,
    server: Server,
    listener: RefCell<Option<UnixListener>>,
    record_changed: Arc<Notify>,
    stopped: Notify,
    task: RefCell<Option<JoinHandle<()>>>,
}

/// Binds a guest's socket. Uses a blocking thread, because the socket's file system may be slow.
pub(super) async fn listen(
    record: Record,
    sockets: &GuestsConfig,
) -> anyhow::Result<(UnixListener, SocketFile)> {
    let is_confined = !record.confined_to.is_empty();
    let sockets = GuestsConfig {
        socket_directories: record.confined_to,
        ..sockets.clone()
    };
    tokio::task::spawn_blocking(move || guest_socket::bind(&record.socket, &sockets, is_confined)).await?
}

impl Attachment {
    /// Returns an attachment that has no paths yet, and does not serve its socket.
    pub(super) fn new(record: Record, record_changed: &Arc<Notify>) -> anyhow::Result<Rc<Self>> {
        let Some(&first) = record.addresses.first() else {
            bail!("no node presents volume {}", record.volume)
        };
        let host = HostIdentity {
            hostnqn: record.host.clone(),
            hostid: record.hostid,
        };
        let credentials = Credentials::new(&record)?;
        let connect = ConnectOptions {
            kato: KATO,
            command_timeout: COMMAND_TIMEOUT,
            keyring: Some(credentials.keyring()),
            dialer: Some(credentials.clone()),
            // The servers copy a guest's data before they submit it, so a guest that changes its buffer causes no mismatch.
            digests: record.digests.unwrap_or(Digests::ALL),
            rdma: weft_rdma::Verbs::for_transport(record.transport),
            ..ConnectOptions::new(first, record.subnqn.clone(), host)
        };
        let options = MultipathOptions {
            retry_timeout: RETRY_TIMEOUT,
            ..MultipathOptions::new(connect, Vec::new(), NSID)
        };
        let multipath = Multipath::open(options, crate::record::device_info(&record)?);
        let server = match record.protocol {
            Protocol::VfioUser => nvme_server(&record, &multipath)?,
            Protocol::VhostUser => {
                let multipath = multipath.clone();
                Server::VhostUser(Box::new(vhost_user::Server::new(
                    move || multipath.session(),
                    serial(record.uuid),
                )))
            }
        };
        Ok(Rc::new(Self {
            record: RefCell::new(record),
            credentials,
            multipath,
            server,
            listener: RefCell::default(),
            record_changed: Arc::clone(record_changed),
            stopped: Notify::new(),
            task: RefCell::default(),
        }))
    }

    /// Serves an attachment whose previous adapter has exited, possibly with writes in flight. Sends nothing until those
    /// writes can no longer take effect: a target accepts commands for three quarters of a KATO, and may forward them.
    pub(super) fn restart(
        record: Record,
        sockets: &GuestsConfig,
        record_changed: &Arc<Notify>,
    ) -> anyhow::Result<Rc<Self>> {
        let attachment = Self::new(record, record_changed)?;
        attachment.start_listening(sockets, KATO * 3 / 4 + COMMAND_QUIESCE);
        Ok(attachment)
    }

    pub(super) fn record(&self) -> Record {
        self.record.borrow().clone()
    }

    pub(super) fn set_secrets(&self, secrets: SecretSet, secrets_are_pending: bool) -> anyhow::Result<()> {
        let record = Record {
            secrets,
            secrets_are_pending,
            ..self.record()
        };
        self.credentials.update(&record)?;
        self.record.replace(record);
        Ok(())
    }

    /// Applies the addresses of a repeated attach request. The caller has already set the request's secrets.
    pub(super) fn update(&self, new: Record) -> anyhow::Result<()> {
        let old = self.record();
        ensure!(
            (
                old.uuid,
                old.protocol,
                old.map_doorbells,
                old.transport,
                old.digests.unwrap_or(Digests::ALL),
                &old.host
            ) == (
                new.uuid,
                new.protocol,
                new.map_doorbells,
                new.transport,
                new.digests.or(old.digests).unwrap_or(Digests::ALL),
                &new.host
            ),
            "{} serves volume {} over {}, with other settings; detach it first",
            old.socket.display(),
            old.volume,
            old.protocol.label()
        );
        self.record.replace(Record {
            size_bytes: old.size_bytes,
            digests: old.digests,
            ..new
        });
        // An attachment without paths is waiting after a restart, and chooses its paths when that wait ends.
        if !self.multipath.paths().is_empty() {
            self.choose_paths(0);
        }
        Ok(())
    }

    fn choose_paths(&self, round: usize) {
        let record = self.record.borrow();
        self.multipath.set_preferred(record.local);
        self.multipath
            .set_addresses(&paths::choose(&record, &self.multipath.paths(), round));
    }

    /// Opens the paths, and waits up to `limit` for the first path to connect.
    pub(super) async fn connect(&self, limit: Duration) -> anyhow::Result<()> {
        self.choose_paths(0);
        if tokio::time::timeout(limit, self.multipath.connected())
            .await
            .is_err()
        {
            let status = self.status();
            let paths: Vec<String> = status
                .paths
                .iter()
                .map(|path| format!("{}: {}", path.address, path.state))
                .collect();
            bail!(
                "the adapter reaches volume {} through no node ({}); check the network",
                status.volume,
                paths.join("; ")
            );
        }
        Ok(())
    }

    /// Serves a socket that is already bound.
    pub(super) fn start(self: &Rc<Self>, listener: UnixListener, file: Option<SocketFile>) {
        self.listener.replace(Some(listener));
        self.spawn(Duration::ZERO, std::future::ready(file));
    }

    /// Serves the socket as soon as it can be bound. After a reboot the socket's directory may not exist yet.
    pub(super) fn start_listening(self: &Rc<Self>, sockets: &GuestsConfig, quiet: Duration) {
        let (this, sockets) = (Rc::clone(self), sockets.clone());
        self.spawn(quiet, async move {
            let volume = this.record().volume;
            let mut is_logged = false;
            loop {
                match listen(this.record(), &sockets).await {
                    Ok((listener, file)) => {
                        this.listener.replace(Some(listener));
                        return Some(file);
                    }
                    Err(_) if std::mem::replace(&mut is_logged, true) => {}
                    Err(error) => {
                        tracing::error!(volume, "cannot bind the guest's socket; will retry: {error:#}")
                    }
                }
                sleep(LISTEN_RETRY).await;
            }
        });
    }

    /// Spawns the task that serves until [`Self::stop`]. Paths are opened after the delay `quiet`; `bound` sets the
    /// listener.
    fn spawn(self: &Rc<Self>, quiet: Duration, bound: impl Future<Output = Option<SocketFile>> + 'static) {
        let this = Rc::clone(self);
        let serve = async move {
            let serving = async {
                let _file = tokio::select! {
                    file = bound => file,
                    () = this.stopped.notified() => return Ok(()),
                };
                let listener = this
                    .listener
                    .borrow()
                    .as_ref()
                    .expect("it has been bound")
                    .try_clone()?;
                let (listener, stop) = (
                    tokio::net::UnixListener::from_std(listener)?,
                    this.stopped.notified(),
                );
                match &this.server {
                    Server::VfioUser(server, _) => server.serve(listener, stop).await,
                    Server::VhostUser(server) => server.serve(listener, stop).await,
                }
            };
            let served = tokio::select! {
                served = serving => served,
                () = this.keep_paths(quiet) => unreachable!("it never ends"),
                () = this.watch_monitor() => unreachable!("it never ends"),
                () = this.follow_size() => unreachable!("it never ends"),
            };
            this.listener.take();
            if let Err(error) = served {
                tracing::error!(volume = this.record().volume, %error, "cannot serve the guest's socket");
            }
        };
        self.task
            .replace(Some(supervisor::spawn_local("attachment", serve)));
    }

    /// Whether the attachment's task has ended without [`Self::stop`].
    pub(super) fn has_failed(&self) -> bool {
        self.task.borrow().as_ref().is_some_and(|task| task.is_finished())
    }

    /// Closes the paths of a failed attachment, and returns a new attachment for the same socket. The guest is
    /// disconnected when the failed attachment is dropped.
    pub(super) fn replacement(&self, sockets: &GuestsConfig) -> anyhow::Result<Rc<Self>> {
        self.multipath.set_addresses(&[]);
        Self::restart(self.record(), sockets, &self.record_changed)
    }

    /// Whether a vfio-user guest is connected. Such a guest cannot reconnect after a restart of the adapter.
    pub(super) fn has_nvme_guest(&self) -> bool {
        matches!(&self.server, Server::VfioUser(server, _) if server.has_client())
    }

    /// Disconnects the guest and removes the socket.
    pub(super) async fn stop(&self) {
        self.stopped.notify_one();
        if let Some(task) = self.task.take() {
            let _ = task.await;
        }
        self.multipath.set_addresses(&[]);
    }

    async fn keep_paths(&self, quiet: Duration) {
        sleep(quiet).await;
        for round in 0.. {
            self.choose_paths(round);
            sleep(PATH_ROUND).await;
            let known = self.multipath.paths();
            let is_due = round % ROUNDS_PER_DISCOVERY == 0
                || known.iter().any(|path| path.state != PathState::Connected);
            if is_due
                && let Some(addresses) = paths::current_addresses(&self.record(), known).await
                && addresses != self.record.borrow().addresses
            {
                self.record.borrow_mut().addresses = addresses;
                self.record_changed.notify_one();
            }
        }
    }

    async fn follow_size(&self) {
        loop {
            let changed = self.multipath.changed();
            let bytes = self.multipath.info().bytes();
            if std::mem::replace(&mut self.record.borrow_mut().size_bytes, bytes) != bytes {
                self.record_changed.notify_one();
                match &self.server {
                    Server::VfioUser(_, registry) => {
                        drop(registry.namespace_resized(&self.record.borrow().subnqn, NSID))
                    }
                    Server::VhostUser(server) => server.check_size(),
                }
            }
            changed.await;
        }
    }

    fn monitor_waits(&self) -> bool {
        matches!(&self.server, Server::VhostUser(server) if server.is_stopping())
    }

    /// Logs why QEMU does not respond, because neither QEMU nor libvirt reports the reason.
    async fn watch_monitor(&self) {
        let mut checks = 0u64;
        loop {
            sleep(MONITOR_CHECK).await;
            checks = if self.monitor_waits() { checks + 1 } else { 0 };
            if checks == 2 {
                tracing::warn!(
                    volume = self.record().volume,
                    "QEMU is pausing or resetting its guest, and does not respond until the volume completes its \
                     commands; see `weft status`"
                );
            }
        }
    }

    /// Returns the attachment's status. `thread` is 0, for the caller to fill in.
    pub(super) fn status(&self) -> AttachmentStatus {
        let Record {
            volume,
            uuid,
            socket,
            protocol,
            host,
            transport,
            ..
        } = self.record();
        let path = |path: weft_initiator::PathStatus| PathStatus {
            address: path.address,
            usable: path.state == PathState::Connected && path.ana.is_none_or(AnaState::is_accessible),
            state: match (path.state, path.ana) {
                (PathState::Connected, Some(ana)) => format!("{ana:?}"),
                (PathState::Connected, None) => "change".to_owned(),
                (PathState::Connecting, _) => "connecting".to_owned(),
                (PathState::Disconnected(reason), _) => reason.to_string(),
            },
        };
        AttachmentStatus {
            volume,
            uuid,
            socket,
            protocol,
            host,
            transport,
            thread: 0,
            listening: self.listener.borrow().is_some(),
            guest_connected: match &self.server {
                Server::VfioUser(server, _) => server.has_client(),
                Server::VhostUser(server) => server.has_client(),
            },
            monitor_waits: self.monitor_waits(),
            encrypted: self.credentials.is_encrypted(),
            outstanding: self.multipath.outstanding(),
            retries: self.multipath.host_retries(),
            paths: self.multipath.paths().into_iter().map(path).collect(),
        }
    }

    /// Pauses or resumes taking commands from the guest.
    pub(super) fn set_paused(&self, is_paused: bool) {
        match &self.server {
            Server::VfioUser(server, _) => server.set_paused(is_paused),
            Server::VhostUser(server) => server.set_paused(is_paused),
        }
    }

    /// Whether the attachment still waits for writes from before a restart to expire.
    pub(super) fn is_restarting(&self) -> bool {
        self.multipath.paths().is_empty()
    }

    /// Whether no command is in flight, not even from before a restart.
    pub(super) fn is_drained(&self) -> bool {
        !self.has_failed()
            && !self.is_restarting()
            && match &self.server {
                Server::VfioUser(server, _) => server.is_drained(),
                Server::VhostUser(server) => server.is_drained(),
            }
    }

    /// Returns the state for the adapter process that takes over, and adds descriptors to `files`. The attachment must be
    /// drained.
    pub(super) fn image(&self, files: &mut Files) -> std::io::Result<Image> {
        Ok(Image {
            listener: self
                .listener
                .borrow()
                .as_ref()
                .map(|listener| files.add(listener))
                .transpose()?,
            guest: match &self.server {
                Server::VfioUser(server, _) => server.image(files)?.map(Box::new).map(GuestImage::VfioUser),
                Server::VhostUser(server) => server.image(files)?.map(Box::new).map(GuestImage::VhostUser),
            },
        })
    }

    /// Restores the guest from `image`, without serving it yet. Returns the image's listening socket.
    pub(super) fn restore(&self, image: &Image, files: &Files) -> anyhow::Result<Option<UnixListener>> {
        match (&self.server, &image.guest) {
            (_, None) => {}
            (Server::VfioUser(server, _), Some(GuestImage::VfioUser(guest))) => {
                server.restore(guest, files)?
            }
            (Server::VhostUser(server), Some(GuestImage::VhostUser(guest))) => {
                server.restore(guest, files)?
            }
            _ => bail!("its guest has another protocol"),
        }
        Ok(image
            .listener
            .map(|listener| files.get(listener))
            .transpose()?
            .map(UnixListener::from))
    }
}

/// Returns an NVMe controller with the identity that agents give the volume.
fn nvme_server(record: &Record, multipath: &Multipath) -> anyhow::Result<Server> {
    let registry = Registry::new(RegistryConfig {
        io_queues_max: vfio_user::IO_QUEUES_MAX,
        fused_per_association: false,
        devices_reorder: true,
        ..RegistryConfig::default()
    });
    let (subnqn, hostid) = (record.subnqn.clone(), record.hostid);
    registry.add_subsystem(SubsystemConfig {
        nqn: subnqn.clone(),
        serial: serial(record.uuid),
        model: MODEL.to_owned(),
        hosts: AllowedHosts::Any,
        namespaces_max: NSID,
        traffic_keeps_alive: false,
    })?;
    let paths = multipath.clone();
    let source = Source::PerAssociation(Rc::new(move |_, _| paths.session()));
    registry.add_namespace(
        &subnqn,
        NamespaceConfig {
            nsid: NSID,
            uuid: record.uuid,
            ana_group: 1,
            ana_state: AnaState::OPTIMIZED,
            source,
        },
    )?;
    registry.set_profile(&subnqn, NSID, Profile::SharedVolume)?;
    let attachment = vfio_user::Attachment {
        subsystem: subnqn.clone(),
        hostnqn: record.host.clone(),
        hostid,
        doorbells: if record.map_doorbells {
            Doorbells::Mapped
        } else {
            Doorbells::Trapped
        },
    };
    let notified = Rc::downgrade(&registry);
    multipath.on_notification(move |kind| {
        if let Some(registry) = notified.upgrade() {
            registry.notify(&subnqn, NSID, Notice { host: hostid, kind });
        }
    });
    Ok(Server::VfioUser(
        Box::new(vfio_user::Server::new(Rc::clone(&registry), attachment)),
        registry,
    ))
}
