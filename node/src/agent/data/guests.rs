//! The guests of this server: volumes presented as emulated NVMe controllers on vfio-user sockets.
//!
//! An attachment outlives the agent: it is on record in the data folder (`persisted_guests`) until it is detached, and
//! after a restart its socket is there again as soon as this node presents the volume. A monitor cannot reconnect to a
//! guest's running controller, so the guest itself has to be started anew.
//!
//! A guest is known by a name and an identifier that belong to the volume and not to the node, so that what it had
//! reserved is still its own after it moved. Hence one guest for each volume of a node.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use tokio::net::UnixListener;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use weft_proto::id::{ClusterId, HostId};
use weft_state::ClusterMap;
use weft_state::map::Volume;
use weft_target::Registry;
use weft_target::vfio_user::{Attachment, Doorbells, serve};

use super::persisted_guests::{self, Recorded, Records};
use crate::view;

/// How long an attachment waits for this node to hear of the volume and of its guest.
const MAP_WAIT: Duration = Duration::from_secs(10);

/// Between attempts to listen where a guest was attached before a restart.
const LISTEN_RETRY: Duration = Duration::from_secs(1);

/// Longest path of a socket: `sun_path` with its end.
const PATH_BYTES_MAX: usize = 107;

struct Guest {
    recorded: Recorded,
    stop: oneshot::Sender<()>,
    serving: JoinHandle<anyhow::Result<()>>,
}

/// The guests of one member.
pub(crate) struct Guests {
    presented: Presented,
    /// Where they are on record.
    record: PathBuf,
    writing: tokio::sync::Mutex<()>,
    /// By volume.
    guests: RefCell<BTreeMap<String, Guest>>,
}

/// What this node presents, and to which guests.
#[derive(Clone)]
struct Presented {
    registry: Rc<Registry>,
    cluster: ClusterId,
    map: watch::Receiver<Arc<ClusterMap>>,
}

impl Guests {
    pub(crate) fn new(
        registry: Rc<Registry>,
        cluster: ClusterId,
        map: watch::Receiver<Arc<ClusterMap>>,
        record: PathBuf,
    ) -> Self {
        Self {
            presented: Presented {
                registry,
                cluster,
                map,
            },
            record,
            writing: tokio::sync::Mutex::default(),
            guests: RefCell::default(),
        }
    }

    /// Serves what is on record, each as soon as its volume is presented.
    pub(crate) fn restore(&self) {
        let records = persisted_guests::read(&self.record).unwrap_or_else(|error| {
            tracing::error!("guests have to be attached again: {error:#}");
            Records::new()
        });
        for (volume, recorded) in records {
            let (stop, stopped) = oneshot::channel::<()>();
            let presented = self.presented.clone();
            let name = volume.clone();
            let Recorded {
                uuid,
                path: socket,
                map_doorbells,
            } = recorded.clone();
            let serving = tokio::task::spawn_local(async move {
                let registry = Rc::clone(&presented.registry);
                let mut stopped = stopped;
                let attachment = tokio::select! {
                    // The end of its sender too.
                    _ = &mut stopped => return Ok(()),
                    attachment = presented.wait(&name, map_doorbells) => attachment,
                };
                // Without one this member has ended.
                let Some(attachment) = attachment else {
                    return Ok(());
                };
                if attachment.hostid.0 != uuid {
                    tracing::warn!(
                        volume = name,
                        "not attached again: this is another volume of that name"
                    );
                    return Ok(());
                }
                let (listener, file) = tokio::select! {
                    _ = &mut stopped => return Ok(()),
                    listening = listen_in_time(&socket, &name) => listening,
                };
                tracing::info!(volume = name, path = %socket.display(), "attached again");
                let served = serve(listener, registry, attachment, async { drop(stopped.await) }).await;
                file.remove().await;
                served.context("a guest's socket")
            });
            let guest = Guest {
                recorded,
                stop,
                serving,
            };
            self.guests.borrow_mut().insert(volume, guest);
        }
    }

    /// Presents a volume on a socket.
    ///
    /// # Errors
    /// The volume is not there or has a guest, there can be no socket at that path, or it cannot be put on record.
    pub(crate) async fn attach(
        &self,
        volume: &str,
        path: PathBuf,
        map_doorbells: bool,
    ) -> anyhow::Result<()> {
        if let Some(guest) = self.guests.borrow().get(volume)
            && !guest.serving.is_finished()
        {
            bail!(
                "volume {volume} has a guest on this node already, at {}; detach it first",
                guest.recorded.path.display()
            );
        }
        let attachment = self.presented.attachment(volume, map_doorbells).await?;
        let (listener, socket) = listen(&path).await?;
        let recorded = Recorded {
            uuid: attachment.hostid.0,
            path,
            map_doorbells,
        };
        let (stop, stopped) = oneshot::channel();
        // The end of its sender is the end of this member.
        let stopped = async move { drop(stopped.await) };
        let registry = Rc::clone(&self.presented.registry);
        let serving = tokio::task::spawn_local(async move {
            let served = serve(listener, registry, attachment, stopped).await;
            socket.remove().await;
            served.context("a guest's socket")
        });
        let guest = Guest {
            recorded,
            stop,
            serving,
        };
        self.guests.borrow_mut().insert(volume.to_owned(), guest);
        if let Err(error) = self.write_record().await {
            // As it was before: an attachment that a restart forgets is none.
            let guest = self.guests.borrow_mut().remove(volume);
            if let Some(Guest { stop, serving, .. }) = guest {
                drop(stop);
                let _ = serving.await;
            }
            return Err(error);
        }
        // Whoever follows the map may have looked for guests of deleted volumes a moment too early.
        let deleted = self.of_deleted(&self.presented.map.borrow());
        if let Some((_, path)) = deleted.iter().find(|(name, _)| name == volume) {
            self.detach(volume, path).await?;
            bail!("volume {volume} was deleted meanwhile");
        }
        Ok(())
    }

    /// Ends a guest's controller, removes its socket and takes it off the record. False if the volume has none here, as
    /// when this is repeated.
    ///
    /// # Errors
    /// Its guest is at another path, or the record cannot be written.
    pub(crate) async fn detach(&self, volume: &str, path: &Path) -> anyhow::Result<bool> {
        let guest = {
            let mut guests = self.guests.borrow_mut();
            if let Some(guest) = guests.get(volume) {
                ensure!(
                    guest.recorded.path == path,
                    "volume {volume} has its guest at {} on this node, and none at {}",
                    guest.recorded.path.display(),
                    path.display()
                );
            }
            guests.remove(volume)
        };
        let was_there = guest.is_some();
        if let Some(guest) = guest {
            // Whoever is gone already needs no telling.
            let _ = guest.stop.send(());
            let served = guest.serving.await.context("the guest's controller")?;
            if let Err(error) = served {
                tracing::warn!(volume, "the guest that is detached had ended: {error:#}");
            }
        }
        self.write_record().await?;
        Ok(was_there)
    }

    /// Guests whose volume the cluster has no more.
    pub(crate) fn of_deleted(&self, map: &ClusterMap) -> Vec<(String, PathBuf)> {
        let guests = self.guests.borrow();
        let is_there = |name: &str, guest: &Guest| {
            map.volume_named(name)
                .is_some_and(|volume| volume.uuid == guest.recorded.uuid)
        };
        let deleted = guests.iter().filter(|(name, guest)| !is_there(name, guest));
        deleted
            .map(|(name, guest)| (name.clone(), guest.recorded.path.clone()))
            .collect()
    }

    async fn write_record(&self) -> anyhow::Result<()> {
        // One at a time, so that the latest is what stays.
        let _writing = self.writing.lock().await;
        let records = self
            .guests
            .borrow()
            .iter()
            .map(|(volume, guest)| (volume.clone(), guest.recorded.clone()))
            .collect();
        let record = self.record.clone();
        // The I/O of this thread does not wait for a disk that stalls.
        tokio::task::spawn_blocking(move || persisted_guests::write(&record, &records)).await?
    }

    /// The live state as a tree.
    pub(crate) fn inspect(&self) -> serde_json::Value {
        let guests = self.guests.borrow();
        let paths = guests
            .iter()
            .map(|(volume, guest)| (volume, guest.recorded.path.display().to_string()));
        serde_json::json!(paths.collect::<BTreeMap<_, _>>())
    }
}

impl Presented {
    /// Waits until this node presents the volume to its guest, for a while.
    async fn attachment(&self, volume: &str, map_doorbells: bool) -> anyhow::Result<Attachment> {
        let found = tokio::time::timeout(MAP_WAIT, self.wait(volume, map_doorbells)).await;
        found.ok().flatten().with_context(|| {
            format!(
                "this node does not present volume {volume} to {}; see `weft volume show {volume}`",
                view::guest_nqn(self.cluster, volume)
            )
        })
    }

    /// Waits until this node presents the volume to its guest; `None` if the map ends.
    async fn wait(&self, volume: &str, map_doorbells: bool) -> Option<Attachment> {
        let hostnqn = view::guest_nqn(self.cluster, volume);
        let mut map = self.map.clone();
        loop {
            let known = map.borrow_and_update().volume_named(volume).cloned();
            let known: Option<Volume> = known.filter(|known| known.allowed_hosts.contains(&hostnqn));
            let Some(known) = known else {
                map.changed().await.ok()?;
                continue;
            };
            if self.registry.allows(&known.subnqn, &hostnqn) {
                return Some(Attachment {
                    subsystem: known.subnqn,
                    hostnqn,
                    hostid: HostId(known.uuid),
                    doorbells: if map_doorbells {
                        Doorbells::Mapped
                    } else {
                        Doorbells::Trapped
                    },
                });
            }
            // The registry follows the map a moment later.
            tokio::select! {
                changed = map.changed() => changed.ok()?,
                () = tokio::time::sleep(Duration::from_millis(10)) => {}
            }
        }
    }
}

/// The file of a socket that this agent listens on. Dropping it takes the file away.
struct SocketFile(PathBuf);

impl SocketFile {
    /// Takes the file away beside the I/O of this thread: its file system may hang by now.
    async fn remove(self) {
        // It fails only with the runtime.
        let _ = tokio::task::spawn_blocking(move || drop(self)).await;
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::debug!(path = %self.0.display(), %error, "socket not removed");
        }
    }
}

/// A socket at `path` as soon as there can be one: after a server has started, its folder may be made later than this
/// agent.
async fn listen_in_time(path: &Path, volume: &str) -> (UnixListener, SocketFile) {
    let mut is_known = false;
    loop {
        match listen(path).await {
            Ok(listening) => return listening,
            Err(error) if is_known => tracing::debug!(volume, "not attached again yet: {error:#}"),
            Err(error) => tracing::error!(volume, "not attached again yet: {error:#}"),
        }
        is_known = true;
        tokio::time::sleep(LISTEN_RETRY).await;
    }
}

/// A socket at `path`, in place of one that nobody listens on.
async fn listen(path: &Path) -> anyhow::Result<(UnixListener, SocketFile)> {
    let path = path.to_owned();
    // Beside the I/O of this thread: the path may lead to a file system that hangs.
    let (listener, socket) = tokio::task::spawn_blocking(move || bind(&path)).await??;
    Ok((UnixListener::from_std(listener)?, socket))
}

fn bind(path: &Path) -> anyhow::Result<(net::UnixListener, SocketFile)> {
    let shown = path.display();
    ensure!(path.is_absolute(), "{shown} is not an absolute path");
    ensure!(
        path.as_os_str().len() <= PATH_BYTES_MAX,
        "{shown} is longer than the {PATH_BYTES_MAX} bytes that a socket's path may have"
    );
    if let Ok(found) = std::fs::symlink_metadata(path) {
        ensure!(
            found.file_type().is_socket(),
            "{shown} exists and is not a socket"
        );
        ensure!(!is_listened_at(path)?, "somebody listens at {shown} already");
        drop(SocketFile(path.to_owned()));
    }
    let listener = net::UnixListener::bind(path).with_context(|| format!("listen at {shown}"))?;
    let socket = SocketFile(path.to_owned());
    listener.set_nonblocking(true)?;
    // Whoever may connect has the volume.
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
        .with_context(|| format!("set the permissions of {shown}"))?;
    Ok((listener, socket))
}

/// Whether anybody listens there, or has connections that wait to be taken.
fn is_listened_at(path: &Path) -> anyhow::Result<bool> {
    let socket = socket_with(
        AddressFamily::UNIX,
        SocketType::STREAM,
        SocketFlags::NONBLOCK | SocketFlags::CLOEXEC,
        None,
    )?;
    let connected = connect(&socket, &SocketAddrUnix::new(path)?);
    Ok(matches!(connected, Ok(()) | Err(Errno::AGAIN)))
}
