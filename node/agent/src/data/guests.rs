//! The guests of this server: volumes presented as emulated NVMe controllers on vfio-user sockets.
//!
//! An attachment is persisted in the data directory ([`persisted_guests`]) until it is detached. After an agent restart, the
//! guest's socket returns as soon as this node presents the volume. A virtual machine monitor cannot reconnect a running
//! guest's controller, so the guest has to be restarted too. `weft adapter` serves guests that outlive the agent.
//!
//! A guest's host NQN derives from the volume, so a node has at most one guest per volume. The guest's host ID, which
//! identifies the guest in reservations, derives from both the volume and the node.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use sha2::{Digest as _, Sha256};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use weft_client::view;
use weft_common::config::GuestsConfig;
use weft_common::data_thread::DataThread;
use weft_common::guest_socket::{self, SocketFile};
use weft_proto::id::{ClusterId, HostId, NodeId};
use weft_proto::nqn::Nqn;
use weft_state::ClusterMap;
use weft_state::hosts::guest_of_node;
use weft_state::map::Volume;
use weft_state::security::Phase;
use weft_target::vfio_user::{Attachment, Doorbells, serve};

use super::persisted_guests::{self, PersistedGuest, PersistedGuests};
use super::shard::Shard;
use super::shards::Shards;

/// How long an attach request waits for the volume and its guest to appear in this node's cluster map.
const PRESENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between attempts to bind the socket of a restored attachment.
const LISTEN_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A volume's UUID. Unlike the volume's name, the UUID never changes and is never reused.
type VolumeUuid = [u8; 16];

struct Guest {
    /// The volume's name in the latest map, or in the state file until a map has been seen.
    volume: String,
    persisted: PersistedGuest,
    stop: oneshot::Sender<()>,
    serving: JoinHandle<anyhow::Result<()>>,
}

/// The guest attachments of one data plane.
pub(crate) struct Guests {
    presented: Presented,
    config: GuestsConfig,
    /// The file in which the attachments are persisted.
    state_file: PathBuf,
    writing: tokio::sync::Mutex<()>,
    guests: RefCell<BTreeMap<VolumeUuid, Guest>>,
}

/// Resolves a volume to the subsystem that this node presents to the volume's guest.
#[derive(Clone)]
struct Presented {
    shards: Arc<Shards>,
    cluster: ClusterId,
    node: NodeId,
    map: watch::Receiver<Arc<ClusterMap>>,
}

impl Guests {
    pub(crate) fn new(
        shards: Arc<Shards>,
        cluster: ClusterId,
        node: NodeId,
        map: watch::Receiver<Arc<ClusterMap>>,
        state_file: PathBuf,
        config: GuestsConfig,
    ) -> Self {
        Self {
            presented: Presented {
                shards,
                cluster,
                node,
                map,
            },
            config,
            state_file,
            writing: tokio::sync::Mutex::default(),
            guests: RefCell::default(),
        }
    }

    /// Restores the persisted attachments, each as soon as its volume is presented.
    pub(crate) fn restore(&self) {
        let attachments = persisted_guests::read(&self.state_file).unwrap_or_else(|error| {
            tracing::error!(
                "cannot read the persisted guests; attach them again with `weft volume attach`: {error:#}"
            );
            PersistedGuests::new()
        });
        for (volume, persisted) in attachments {
            let (stop, stopped) = oneshot::channel::<()>();
            let presented = self.presented.clone();
            let (name, config) = (volume.clone(), self.config.clone());
            let PersistedGuest {
                uuid,
                path: socket,
                map_doorbells,
                confined,
                has_name_of_node,
            } = persisted.clone();
            let serving = tokio::task::spawn_local(async move {
                let mut stopped = stopped;
                let attachment = tokio::select! {
                    // Also completes when the sender is dropped.
                    _ = &mut stopped => return Ok(()),
                    attachment = presented.wait(|volume| volume.uuid == uuid, map_doorbells, has_name_of_node) => attachment,
                };
                // `None` means that the data plane has stopped.
                let Some((_, attachment)) = attachment else {
                    return Ok(());
                };
                let (listener, file) = tokio::select! {
                    _ = &mut stopped => return Ok(()),
                    listening = listen_with_retry(&socket, &config, confined, &name) => listening,
                };
                tracing::info!(volume = name, path = %socket.display(), "guest reattached");
                let served = attachment.serve(listener, stopped).await;
                file.remove().await;
                served.context("serve the guest's socket")
            });
            let guest = Guest {
                volume,
                persisted,
                stop,
                serving,
            };
            self.guests.borrow_mut().insert(uuid, guest);
        }
    }

    /// Presents a volume on a socket.
    ///
    /// # Errors
    /// The volume is not presented here or already has a guest, the socket cannot be bound, or the attachment cannot be
    /// persisted.
    pub(crate) async fn attach(
        &self,
        volume: &str,
        path: PathBuf,
        map_doorbells: bool,
        has_name_of_node: bool,
    ) -> anyhow::Result<()> {
        let (uuid, attachment) = self
            .presented
            .attachment(volume, map_doorbells, has_name_of_node)
            .await?;
        if let Some(guest) = self.guests.borrow().get(&uuid)
            && !guest.serving.is_finished()
        {
            bail!(
                "volume {volume} already has a guest on this node, at {}; detach it first",
                guest.persisted.path.display()
            );
        }
        self.check_path_is_free(uuid, &path).await?;
        let confined = self.presented.map.borrow().security.phase != Phase::Open;
        let (listener, socket) = listen(&path, &self.config, confined).await?;
        let persisted = PersistedGuest {
            uuid,
            path,
            map_doorbells,
            confined,
            has_name_of_node,
        };
        let (stop, stopped) = oneshot::channel();
        let serving = tokio::task::spawn_local(async move {
            let served = attachment.serve(listener, stopped).await;
            socket.remove().await;
            served.context("serve the guest's socket")
        });
        let guest = Guest {
            volume: volume.to_owned(),
            persisted,
            stop,
            serving,
        };
        self.guests.borrow_mut().insert(uuid, guest);
        if let Err(error) = self.persist().await {
            // Roll back: an attachment must survive a restart.
            let guest = self.guests.borrow_mut().remove(&uuid);
            if let Some(Guest { stop, serving, .. }) = guest {
                drop(stop);
                let _ = serving.await;
            }
            return Err(error);
        }
        // The task that follows the map may have seen a deletion or a rename just before this guest was added.
        if self.follow_map() {
            self.persist_or_warn().await;
        }
        ensure!(
            self.guests.borrow().contains_key(&uuid),
            "volume {volume} was deleted or detached while its guest was being attached"
        );
        Ok(())
    }

    /// Checks that no other volume's guest has `path`. Binding would not detect that: after a restart, such a guest's socket
    /// is stale until its volume is presented.
    async fn check_path_is_free(&self, volume: VolumeUuid, path: &Path) -> anyhow::Result<()> {
        let others = |guests: &BTreeMap<VolumeUuid, Guest>| {
            let others = guests.iter().filter(|(uuid, _)| **uuid != volume);
            Vec::from_iter(others.map(|(_, guest)| guest.persisted.path.clone()))
        };
        let taken = others(&self.guests.borrow());
        let wanted = path.to_owned();
        let is_taken = move || {
            taken
                .iter()
                .any(|other| guest_socket::is_same_path(other, &wanted))
        };
        ensure!(
            !tokio::task::spawn_blocking(is_taken).await?,
            "socket {} is already in use for another volume; choose another path",
            path.display()
        );
        Ok(())
    }

    /// Stops a guest's controller, and removes its socket and its persisted attachment. Returns false if the volume has
    /// no guest here, as on a repeated request.
    ///
    /// # Errors
    /// The guest is attached at another path, or the change cannot be persisted.
    pub(crate) async fn detach(&self, volume: &str, path: &Path) -> anyhow::Result<bool> {
        self.wait_for_rename(volume, path).await;
        let guest = {
            let mut guests = self.guests.borrow_mut();
            let found = guests.values().find(|guest| guest.volume == volume);
            if let Some(guest) = found {
                ensure!(
                    guest.persisted.path == path,
                    "the guest of volume {volume} on this node is at {}, not at {}; detach that path",
                    guest.persisted.path.display(),
                    path.display()
                );
            }
            let uuid = found.map(|guest| guest.persisted.uuid);
            uuid.and_then(|uuid| guests.remove(&uuid))
        };
        let was_attached = guest.is_some();
        if let Some(guest) = guest {
            // The task may have exited already.
            let _ = guest.stop.send(());
            let served = guest.serving.await.context("stop the guest's controller")?;
            if let Err(error) = served {
                tracing::warn!(
                    volume,
                    "guest detached; its controller had already failed: {error:#}"
                );
            }
        }
        self.persist().await?;
        Ok(was_attached)
    }

    /// If a guest is attached at `path`, waits until this node's map has the name `volume`.
    ///
    /// The guest may be listed under the volume's former name, because the client reads the leader's map, which may be ahead
    /// of this node's map.
    async fn wait_for_rename(&self, volume: &str, path: &Path) {
        if self
            .guests
            .borrow()
            .values()
            .any(|guest| guest.persisted.path == path)
        {
            let mut map = self.presented.map.clone();
            let named = map.wait_for(|map| map.volume_named(volume).is_some());
            let _ = tokio::time::timeout(PRESENT_TIMEOUT, named).await;
            // The caller persists the result.
            self.follow_map();
        }
    }

    /// Applies the latest map: stops the guests that have lost their volume or their access, and updates the names of
    /// renamed volumes. Returns whether the attachments have to be persisted.
    pub(crate) fn follow_map(&self) -> bool {
        let map = self.presented.map.borrow();
        let mut changed = false;
        let mut guests = self.guests.borrow_mut();
        let mut volumes = BTreeMap::new();
        for volume in map.volumes.values().take_while(|_| !guests.is_empty()) {
            if guests.contains_key(&volume.uuid) {
                volumes.entry(volume.uuid).or_insert(volume);
            }
        }
        // Dropping a guest stops its task, which removes the socket.
        guests.retain(|uuid, guest| {
            let Some(volume) = volumes.get(uuid) else {
                tracing::info!(volume = guest.volume, "volume deleted; guest detached");
                changed = true;
                return false;
            };
            let host = self.presented.guest_nqn(volume, guest.persisted.has_name_of_node);
            if map.outdated.is_none() && !volume.allowed_hosts.contains(&host) {
                tracing::info!(
                    volume = guest.volume,
                    "the guest has lost its access; guest detached"
                );
                changed = true;
                return false;
            }
            if guest.volume != volume.name {
                guest.volume.clone_from(&volume.name);
                changed = true;
            }
            true
        });
        changed
    }

    /// Persists what [`Self::follow_map`] has changed. A failure loses nothing, since a restart applies the map again.
    pub(crate) async fn persist_or_warn(&self) {
        if let Err(error) = self.persist().await {
            tracing::warn!("cannot persist the guests after a volume was renamed or deleted: {error:#}");
        }
    }

    async fn persist(&self) -> anyhow::Result<()> {
        // Serialize the writes, so that the latest state is written last.
        let _writing = self.writing.lock().await;
        let attachments = self
            .guests
            .borrow()
            .values()
            .map(|guest| (guest.volume.clone(), guest.persisted.clone()))
            .collect();
        let state_file = self.state_file.clone();
        // On a blocking thread, so that a stalled disk does not hold up the data thread.
        tokio::task::spawn_blocking(move || persisted_guests::write(&state_file, &attachments)).await?
    }

    /// Returns the socket path of each volume's guest as JSON.
    pub(crate) fn inspect(&self) -> serde_json::Value {
        let guests = self.guests.borrow();
        let paths = guests
            .values()
            .map(|guest| (&guest.volume, guest.persisted.path.display().to_string()));
        serde_json::json!(paths.collect::<BTreeMap<_, _>>())
    }
}

impl Presented {
    fn guest_nqn(&self, volume: &Volume, has_name_of_node: bool) -> Nqn {
        if has_name_of_node {
            guest_of_node(self.cluster, self.node)
        } else {
            view::guest_nqn_of(self.cluster, volume)
        }
    }

    /// Waits up to [`PRESENT_TIMEOUT`] until this node presents the volume to its guest.
    async fn attachment(
        &self,
        volume: &str,
        map_doorbells: bool,
        has_name_of_node: bool,
    ) -> anyhow::Result<(VolumeUuid, PlacedAttachment)> {
        let presented = self.wait(|known| known.name == volume, map_doorbells, has_name_of_node);
        let found = tokio::time::timeout(PRESENT_TIMEOUT, presented).await;
        found.ok().flatten().with_context(|| {
            format!(
                "this node does not present volume {volume} to its guest; see `weft volume show {volume}`"
            )
        })
    }

    /// Waits until this node presents the wanted volume to its guest. Returns `None` if the map watch closes.
    async fn wait(
        &self,
        is_wanted: impl Fn(&Volume) -> bool,
        map_doorbells: bool,
        has_name_of_node: bool,
    ) -> Option<(VolumeUuid, PlacedAttachment)> {
        let mut map = self.map.clone();
        loop {
            let known = map
                .borrow_and_update()
                .volumes
                .values()
                .find(|volume| is_wanted(volume))
                .cloned();
            let known = known.map(|known| (self.guest_nqn(&known, has_name_of_node), known));
            let Some((hostnqn, known)) =
                known.filter(|(hostnqn, known)| known.allowed_hosts.contains(hostnqn))
            else {
                map.changed().await.ok()?;
                continue;
            };
            let names = (known.subnqn.clone(), hostnqn.clone());
            if let Some(shard) = self.shards.of_volume(known.id)
                && shard
                    .call(async move |shard| shard.registry.allows(&names.0, &names.1))
                    .await
                    .ok()?
            {
                let digest = Sha256::new()
                    .chain_update(known.uuid)
                    .chain_update(self.node.0.to_le_bytes())
                    .finalize();
                let attachment = Attachment {
                    subsystem: known.subnqn,
                    hostnqn,
                    hostid: HostId(*digest.first_chunk().expect("it has 32 bytes")),
                    doorbells: if map_doorbells {
                        Doorbells::Mapped
                    } else {
                        Doorbells::Trapped
                    },
                };
                let shard = shard.clone();
                return Some((known.uuid, PlacedAttachment { shard, attachment }));
            }
            // The registry follows the map a moment later.
            tokio::select! {
                changed = map.changed() => changed.ok()?,
                () = tokio::time::sleep(Duration::from_millis(10)) => {}
            }
        }
    }
}

/// A guest's controller, and the shard that presents its volume.
struct PlacedAttachment {
    shard: DataThread<Shard>,
    attachment: Attachment,
}

impl PlacedAttachment {
    /// Serves the guest until `stopped` completes, which it also does when the data plane stops.
    async fn serve(self, listener: UnixListener, stopped: oneshot::Receiver<()>) -> anyhow::Result<()> {
        let Self { shard, attachment } = self;
        let served = shard.call(async move |shard| {
            let listener = tokio::net::UnixListener::from_std(listener)?;
            serve(listener, Rc::clone(&shard.registry), attachment, async {
                drop(stopped.await)
            })
            .await
        });
        Ok(served.await??)
    }
}

/// Binds a socket at `path`, retrying until that succeeds. After a reboot, the socket's directory may be created only after
/// the agent has started.
async fn listen_with_retry(
    path: &Path,
    config: &GuestsConfig,
    confined: bool,
    volume: &str,
) -> (UnixListener, SocketFile) {
    let mut logged = false;
    loop {
        match listen(path, config, confined).await {
            Ok(listening) => return listening,
            Err(error) if logged => {
                tracing::debug!(volume, "cannot bind the guest's socket; will retry: {error:#}")
            }
            Err(error) => tracing::error!(volume, "cannot bind the guest's socket; will retry: {error:#}"),
        }
        logged = true;
        tokio::time::sleep(LISTEN_RETRY_INTERVAL).await;
    }
}

/// Binds a socket at `path`, replacing a stale socket file.
async fn listen(
    path: &Path,
    config: &GuestsConfig,
    confined: bool,
) -> anyhow::Result<(UnixListener, SocketFile)> {
    let (path, config) = (path.to_owned(), config.clone());
    // On a blocking thread, because the path may be on a file system that hangs.
    tokio::task::spawn_blocking(move || guest_socket::bind(&path, &config, confined)).await?
}
