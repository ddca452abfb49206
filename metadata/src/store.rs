//! The state machine: the state in memory, snapshots in files, and parts of the state in sled.
//!
//! What was acknowledged is in the log, which is durable before it counts; a log is purged only up to a snapshot, and a
//! snapshot counts once its file has been synced ([`snapshots`]). What sled has spares a restart most of the replay
//! ([`parts`]), and nothing rests on it.
//!
//! `docs/format/raft.md`.

mod copies;
mod database;
mod feed;
#[cfg(test)]
mod fixtures;
mod parts;
mod snapshots;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weft_proto::id::{MapVersion, VolumeId};
use weft_state::copy::StateCopy;
use weft_state::delta::{Changed, NodeView, ViewUpdate};
use weft_state::{ClusterMap, ClusterState, Command, Level, Reply, Touched};

use crate::envelope::{self, Kind};
use crate::metrics;
use crate::raft::TypeConfig;
use crate::raft::types::{LogId, Snapshot, SnapshotMeta, StoredMembership};
use copies::Copies;
use feed::Feed;
pub(crate) use feed::Update;
use parts::Parts;
use snapshots::Snapshots;

/// How far the log has been applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Applied {
    last: Option<LogId>,
    membership: StoredMembership,
}

/// The body of a snapshot.
#[derive(Serialize, Deserialize)]
struct SnapshotBody {
    applied: Applied,
    state: ClusterState,
}

/// State and position, read by the service while openraft applies.
#[derive(Debug)]
pub(crate) struct Shared {
    inner: RwLock<Inner>,
    map: watch::Sender<Arc<ClusterMap>>,
    feed: Mutex<Feed>,
}

#[derive(Debug, Default)]
struct Inner {
    state: ClusterState,
    applied: Applied,
    /// The parts that have changed since the last write of [`parts`] began.
    unstored: Touched,
    copies: Copies,
}

impl Inner {
    /// Applies a command, and adds the changes of the map to `unpublished`.
    fn apply(&mut self, command: Command, unpublished: &mut Changed) -> Reply {
        let reply = self.state.apply(command);
        let mut changed = Changed::default();
        self.state.note_last_changes(&mut changed);
        let touched = self.state.take_touched();
        self.unstored.merge(&touched);
        self.copies.note(&touched, &changed);
        unpublished.drives.extend(changed.drives);
        unpublished.volumes.extend(changed.volumes);
        reply
    }
}

impl Shared {
    /// Looks at the state, between two commands.
    pub(crate) fn read<T>(&self, visit: impl FnOnce(&ClusterState) -> T) -> T {
        // A panic while applying leaves the lock poisoned and stops the member; what was applied before is whole.
        visit(&self.inner.read().unwrap_or_else(PoisonError::into_inner).state)
    }

    /// The cluster's level, as far as this member has applied the log.
    pub(crate) fn level(&self) -> Level {
        self.read(|state| state.map.level)
    }

    /// The map as it changes.
    pub(crate) fn watch_map(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map.subscribe()
    }

    fn write<T>(&self, change: impl FnOnce(&mut Inner) -> T) -> T {
        change(&mut self.inner.write().unwrap_or_else(PoisonError::into_inner))
    }

    fn publish(&self, changed: &Changed) {
        if let Some(map) = self.read(|state| self.feed().advance(&state.map, changed)) {
            self.map.send_replace(map);
        }
    }

    /// Returns the next update for a watcher that has `version`, if there is one.
    pub(crate) fn map_update(&self, version: MapVersion, accepts_deltas: bool) -> Option<Update> {
        self.feed().after(version, accepts_deltas)
    }

    /// Returns the latest map, and the volumes that have changed since `version` if they are known.
    pub(crate) fn map_since(
        &self,
        version: Option<MapVersion>,
    ) -> (Arc<ClusterMap>, Option<BTreeSet<VolumeId>>) {
        let feed = self.feed();
        let changed = version.and_then(|version| feed.versions().volumes_changed_since(version));
        (Arc::clone(feed.versions().current()), changed)
    }

    /// Returns what the node of `view` lacks of the latest map.
    pub(crate) fn view_update(&self, view: &mut NodeView, even_empty: bool) -> ViewUpdate {
        view.update(self.feed().versions(), even_empty)
    }

    fn feed(&self) -> MutexGuard<'_, Feed> {
        self.feed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// openraft's state machine.
#[derive(Debug)]
pub(crate) struct StateMachine {
    shared: Arc<Shared>,
    snapshots: Snapshots,
    parts: Parts,
}

impl StateMachine {
    /// Opens the state machine in `directory`, or begins one. `log_end` is the last entry that the log has. What
    /// changes is stored once in `store_entries`.
    pub(crate) fn open(directory: &Path, log_end: Option<LogId>, store_entries: u64) -> io::Result<Self> {
        let snapshots = Snapshots::open(&directory.join("snapshots"))?;
        let (parts, inner) = Parts::open(&directory.join("state"), log_end, store_entries)?;
        check_level(inner.state.map.level)?;
        let first = Arc::new(inner.state.map.clone());
        let (feed, (map, _)) = (Mutex::new(Feed::new(Arc::clone(&first))), watch::channel(first));
        Ok(Self {
            shared: Arc::new(Shared {
                inner: RwLock::new(inner),
                map,
                feed,
            }),
            snapshots,
            parts,
        })
    }

    /// Checks that the state or the snapshot includes every purged entry. openraft would refuse to start too, but its
    /// error does not tell damage from a failed read, so the operator would get no advice.
    pub(crate) fn check_covers(&self, purged: Option<LogId>) -> io::Result<()> {
        let applied = self.shared.write(|inner| inner.applied.last);
        if applied.max(self.snapshots.last_log_id()) < purged {
            let text = "the snapshot is missing, or ends before the Raft log starts";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(())
    }

    /// Waits until the parts that are being stored are stored.
    #[cfg(test)]
    pub(crate) async fn settle(&mut self) {
        self.parts.settle().await;
    }

    /// For readers.
    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }
}

/// Stops a member whose release is too old for the cluster: it would apply later entries by the wrong rules.
fn check_level(level: Level) -> io::Result<()> {
    if level <= Level::MAX {
        return Ok(());
    }
    let text = format!(
        "the cluster is at level {level}, and this release supports level {} at most; install the release that the \
         other nodes run",
        Level::MAX
    );
    Err(io::Error::new(io::ErrorKind::Unsupported, text))
}

/// Does what waits for a disk where no task waits behind it: elections and leases do not wait for a slow file system.
async fn beside_tasks<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)?
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.shared.write(|inner| inner.applied.clone());
        Ok((applied.last, applied.membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let (mut replies, mut changed) = (Vec::new(), Changed::default());
        while let Some((entry, responder)) = entries.try_next().await? {
            let log_id = entry.log_id;
            let reply = self.shared.write(|inner| {
                inner.applied.last = Some(log_id);
                match entry.payload {
                    EntryPayload::Blank => Reply::Unchanged,
                    EntryPayload::Normal(proposal) => {
                        let reply = inner.apply(proposal.0, &mut changed);
                        metrics::command(result_label(&reply));
                        reply
                    }
                    EntryPayload::Membership(membership) => {
                        inner.applied.membership = StoredMembership::new(Some(log_id), membership);
                        Reply::Applied
                    }
                }
            });
            check_level(self.shared.level())?;
            replies.extend(responder.map(|responder| (responder, reply)));
        }
        self.parts.store_if_due(&self.shared).await?;
        // The map is out before the reply: whoever proposed a change finds it in the map it watches here.
        self.shared.publish(&changed);
        for (responder, reply) in replies {
            responder.send(reply);
        }
        let (index, version) = self.shared.write(|inner| {
            (
                inner.applied.last.map_or(0, |last| last.index),
                inner.state.map.version.0,
            )
        });
        metrics::applied(index, version);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            shared: self.shared(),
            snapshots: self.snapshots.clone(),
            _files: self.parts.files(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        let (snapshots, announced) = (self.snapshots.clone(), meta.clone());
        let (body, map) = beside_tasks(move || {
            let body: SnapshotBody = envelope::open(Kind::SNAPSHOT, &snapshot)?;
            check_level(body.state.map.level)?;
            if body.applied.last != announced.last_log_id {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the snapshot is not the one that was announced",
                ));
            }
            snapshots.save(&snapshot, announced)?;
            let map = Arc::new(body.state.map.clone());
            Ok((body, map))
        })
        .await?;
        metrics::snapshot("installed");
        let former = self.shared.write(|inner| {
            inner.applied = body.applied;
            inner.copies.restart(&body.state);
            std::mem::replace(&mut inner.state, body.state)
        });
        tokio::task::spawn_blocking(move || drop(former));
        self.parts.outdate();
        self.parts.store_if_due(&self.shared).await?;
        *self.shared.feed() = Feed::new(Arc::clone(&map));
        self.shared.map.send_replace(map);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        // A leader asks again and again while a member that lags behind cannot be reached.
        let snapshots = self.snapshots.clone();
        beside_tasks(move || snapshots.current()).await
    }
}

fn result_label(reply: &Reply) -> &'static str {
    match reply {
        Reply::Refused(_) => "refused",
        Reply::Unchanged => "unchanged",
        _ => "applied",
    }
}

/// Writes a snapshot of the state as it is when its copy is complete.
#[derive(Debug)]
pub(crate) struct SnapshotBuilder {
    shared: Arc<Shared>,
    snapshots: Snapshots,
    /// This may outlive a member that stops. Until it is done no other one is started on the same files.
    _files: database::Files,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (shared, snapshots) = (Arc::clone(&self.shared), self.snapshots.clone());
        beside_tasks(move || {
            let running = shared.write(|inner| inner.copies.begin(StateCopy::whole(&inner.state)));
            let (StateCopy { state, .. }, applied) = running.finish(&shared);
            let body = SnapshotBody { applied, state };
            let snapshot = Bytes::from(envelope::seal_at(body.state.map.level, Kind::SNAPSHOT, &body));
            let meta = meta(&body.applied);
            snapshots.save(&snapshot, meta.clone())?;
            metrics::snapshot("built");
            Ok(Snapshot { meta, snapshot })
        })
        .await
    }
}

fn meta(applied: &Applied) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: applied.last,
        last_membership: applied.membership.clone(),
    }
}

/// Judges bytes as the envelope of a snapshot or of a stored part, by `judge`.
#[cfg(fuzzing)]
pub(crate) fn fuzz(kind: u8, judge: &mut crate::fuzzing::judge::Judge<'_>) {
    match kind {
        0 => judge.judge::<SnapshotBody>(Kind::SNAPSHOT),
        1 => judge.judge::<parts::MapPart>(Kind::PART),
        _ => judge.judge::<Applied>(Kind::PART),
    }
}

/// The envelope of a snapshot of `state`, and of the map's part.
#[cfg(fuzzing)]
pub(crate) fn fuzz_seeds(state: &ClusterState) -> [Vec<u8>; 3] {
    let applied = Applied::default();
    let part = parts::MapPart {
        map: state.map.clone(),
        next: state.next,
        retired_nqns: state.retired_nqns.clone(),
        security: state.security.clone(),
        secrets: state.secrets.clone(),
    };
    let snapshot = SnapshotBody {
        applied: applied.clone(),
        state: state.clone(),
    };
    [
        envelope::seal(Kind::SNAPSHOT, &snapshot),
        envelope::seal(Kind::PART, &part),
        envelope::seal(Kind::PART, &applied),
    ]
}

#[cfg(test)]
mod tests {
    use openraft::testing::log::{StoreBuilder, Suite};
    use tempfile::TempDir;

    use super::*;
    use crate::log::LogStore;

    struct Builder;

    impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Builder {
        async fn build(
            &self,
        ) -> Result<(TempDir, LogStore, StateMachine), openraft::StorageError<TypeConfig>> {
            let directory = tempfile::tempdir().unwrap();
            // Small segments, so that the suite crosses many.
            let log = LogStore::open(&directory.path().join("log"), 4096).unwrap();
            let machine = StateMachine::open(directory.path(), None, 1).unwrap();
            Ok((directory, log, machine))
        }
    }

    #[tokio::test]
    async fn a_member_stops_at_a_level_that_its_release_does_not_support() {
        let directory = tempfile::tempdir().unwrap();
        let mut machine = StateMachine::open(directory.path(), None, 1).unwrap();
        let cluster = weft_state::map::Cluster {
            id: weft_proto::id::ClusterId([1; 16]),
            name: "test".into(),
            authentication_key: [2; 32],
            fencing_host_id: weft_proto::id::HostId([3; 16]),
            fencing_key: 4,
            absences: Vec::new(),
            generation: 0,
            settings: weft_state::map::Settings::default(),
        };
        let raise = Command::RaiseLevel {
            level: Level(Level::MAX.0 + 1),
            supported_by: BTreeSet::new(),
        };
        let entries = (1..)
            .zip([Command::Init(cluster), raise])
            .map(|(index, command)| {
                let entry = crate::raft::types::Entry {
                    log_id: openraft::testing::log_id::<TypeConfig>(1, 1, index),
                    payload: EntryPayload::Normal(crate::raft::Proposal(command)),
                };
                Ok((entry, None))
            });
        let error = machine
            .apply(futures_util::stream::iter(entries))
            .await
            .unwrap_err();
        weft_message::assert_says!(error, "install the release");
    }

    /// [`Applied`] embeds openraft's types, so a new version of the library could change its bytes.
    #[test]
    fn applied_position_has_the_bytes_of_the_released_versions() {
        use crate::raft::golden::{self, assert_body, cbor};

        let applied = Applied {
            last: Some(golden::log_id(9)),
            membership: golden::stored_membership(),
        };
        let expected = cbor![
            b"\xa2\x64last",
            golden::log_id_cbor(9),
            b"\x6amembership",
            golden::stored_membership_cbor()
        ];
        let part = envelope::seal(Kind::PART, &applied);
        assert_body(&part, &expected);
        assert_eq!(envelope::open::<Applied>(Kind::PART, &part).unwrap(), applied);
        assert_body(
            &envelope::seal(Kind::PART, &Applied::default()),
            b"\xa2\x64last\xf6\x6amembership\xa2\x66log_id\xf6\x6amembership\xa2\x67configs\x80\x65nodes\xa0",
        );
        let state = ClusterState::default();
        let snapshot = envelope::seal(Kind::SNAPSHOT, &SnapshotBody { applied, state });
        let start = cbor![b"\xa2\x67applied", expected, b"\x65state"];
        assert_body(&snapshot[..24 + start.len()], &start);
    }

    #[test]
    fn log_and_state_machine_keep_openrafts_contract() {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap()
            .block_on(Suite::test_all(Builder))
            .unwrap();
    }
}
