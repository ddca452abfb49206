//! One guest's socket, and the paths to its volume.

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

/// A path that answers Keep Alives is given up only after this. Its volume may be throttled, or wait for drives.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// Guests wait for ever.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20 * 365 * 86_400);

/// How often paths that are down are replaced, and after how many such rounds new nodes are looked for anyway.
const PATH_ROUND: Duration = Duration::from_secs(10);
const ROUNDS_PER_DISCOVERY: usize = 30;

/// A monitor that is found waiting twice at this interval is logged.
const MONITOR_CHECK: Duration = Duration::from_secs(5);

/// Between two attempts to bind a socket whose directory does not exist yet.
const LISTEN_RETRY: Duration = Duration::from_secs(1);

enum Server {
    VfioUser(Box<vfio_user::Server>, Rc<Registry>),
    VhostUser(Box<vhost_user::Server>),
}

/// A connected guest, for the next adapter.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum GuestImage {
    VfioUser(Box<vfio_user::Image>),
    VhostUser(Box<vhost_user::Image>),
}

/// An attachment's descriptors and guest, for the next adapter.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Image {
    listener: Option<usize>,
    guest: Option<GuestImage>,
}

pub(super) struct Attachment {
    record: RefCell<Record>,
    /// The secrets of the record, for the paths.
    credentials: Arc<Credentials>,
    multipath: Multipath,
    server: Server,
    listener: RefCell<Option<UnixListener>>,
    record_changed: Arc<Notify>,
    stopped: Notify,
    task: RefCell<Option<JoinHandle<()>>>,
}

/// Binds a guest's socket, on a thread that may wait for its file system.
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
    /// Returns one that has no paths yet, and does not serve.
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

    /// Serves an attachment of an adapter that has ended, perhaps with writes on their way. Nothing is sent until those can
    /// no longer take effect: a target takes commands for three quarters of a KATO, and may forward them.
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

    /// Takes the addresses of a repeated attach, whose secrets have been set.
    pub(super) fn update(&self, new: Record) -> anyhow::Result<()> {
        let old = self.record();
        ensure!(
            (
                old.uuid,
                old.protocol,
                old.map_doorbells,
                old.transport,
                &old.host
            ) == (
                new.uuid,
                new.protocol,
                new.map_doorbells,
                new.transport,
                &new.host
            ),
            "{} serves volume {} over {}, with other settings; detach it first",
            old.socket.display(),
            old.volume,
            old.protocol.label()
        );
        self.record.replace(Record {
            size_bytes: old.size_bytes,
            ..new
        });
        // One that waits after a restart chooses them then.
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

    /// Opens its paths, and waits for the first.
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

    /// Serves a socket that is bound.
    pub(super) fn start(self: &Rc<Self>, listener: UnixListener, file: Option<SocketFile>) {
        self.listener.replace(Some(listener));
        self.spawn(Duration::ZERO, std::future::ready(file));
    }

    /// Serves its socket as soon as it can be bound. After a reboot its directory may be created later.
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

    /// Runs until [`Self::stop`]. Paths are opened after `quiet`; `bound` sets the listener.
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

    /// Whether its task has ended without [`Self::stop`].
    pub(super) fn has_failed(&self) -> bool {
        self.task.borrow().as_ref().is_some_and(|task| task.is_finished())
    }

    /// Closes the paths of an attachment that has failed, and returns a new one for its socket. Its guest is disconnected
    /// when this one is dropped.
    pub(super) fn replacement(&self, sockets: &GuestsConfig) -> anyhow::Result<Rc<Self>> {
        self.multipath.set_addresses(&[]);
        Self::restart(self.record(), sockets, &self.record_changed)
    }

    /// Whether it has a guest that cannot connect again after a restart.
    pub(super) fn has_nvme_guest(&self) -> bool {
        matches!(&self.server, Server::VfioUser(server, _) if server.has_client())
    }

    /// Disconnects its guest and removes its socket.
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

    /// Logs why QEMU does not respond, since neither QEMU nor libvirt does.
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

    /// The caller knows the thread.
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

    /// Stops taking commands from its guest, or goes on.
    pub(super) fn set_paused(&self, is_paused: bool) {
        match &self.server {
            Server::VfioUser(server, _) => server.set_paused(is_paused),
            Server::VhostUser(server) => server.set_paused(is_paused),
        }
    }

    /// Whether it still waits for the writes from before a restart to expire.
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

    /// It has to be drained.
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

    /// Takes the guest of `image`, without serving it yet. Returns its listener.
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
