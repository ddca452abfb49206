//! The reservation table of a namespace that several threads serve, and the file that persists the table.
//!
//! Each thread checks commands against its own copy of the table. A change is made to the shared table, and completes only
//! when every copy has applied the change.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use tokio::sync::Notify;
use weft_proto::id::HostId;

use super::ReservationError;
use super::file::{self, ReservationFileError};
use super::table::{Effects, Notice, Refused, ReservationTable};

/// The reservations of one namespace, for [`ReservedNamespace::join`](super::ReservedNamespace::join) on another thread.
pub struct SharedReservations {
    pub(super) uuid: [u8; 16],
    pub(super) is_single_path: AtomicBool,
    path: Option<PathBuf>,
    /// Held by the thread that writes the file, so that no second write can start if the caller's future is dropped.
    writing: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<State>,
    /// Notified when a copy has made progress or is gone.
    progress: Notify,
}

struct State {
    table: ReservationTable,
    /// Counts changes of the table.
    version: u64,
    /// The version that is on the medium.
    stored: u64,
    /// Whether the file on the medium says that the table persists.
    stored_ptpl: bool,
    copies: Vec<TableCopy>,
}

/// The progress of one thread's copy of the table, and the changes that the copy has yet to apply.
struct TableCopy {
    news: News,
    /// The version that the thread checks commands against.
    applied: u64,
    /// The thread no longer executes any command that a Preempt and Abort up to this version has aborted.
    drained: u64,
    /// Whether the copy is closed. The thread's commands may still be executing, and their end will not be reported.
    is_closed: bool,
    waker: Waker,
}

/// The effects of the changes that a copy has not applied yet.
#[derive(Default)]
pub(super) struct News {
    pub(super) aborted: Vec<HostId>,
    pub(super) notices: Vec<Notice>,
}

/// The stage that the other copies have to reach for a version.
#[derive(Clone, Copy)]
pub(super) enum Stage {
    Applied,
    Drained,
}

impl SharedReservations {
    pub(super) fn open(uuid: [u8; 16], path: Option<PathBuf>) -> Result<Arc<Self>, ReservationFileError> {
        let table = path.as_ref().map(|path| file::load(path, uuid)).transpose()?;
        let table = table.unwrap_or_else(ReservationTable::new);
        Ok(Arc::new(Self {
            uuid,
            is_single_path: AtomicBool::new(false),
            path,
            writing: Arc::default(),
            state: Mutex::new(State {
                stored_ptpl: table.ptpl(),
                table,
                version: 0,
                stored: 0,
                copies: Vec::new(),
            }),
            progress: Notify::new(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn can_persist(&self) -> bool {
        self.path.is_some()
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&ReservationTable) -> T) -> T {
        read(&self.state().table)
    }

    pub(super) fn version(&self) -> u64 {
        self.state().version
    }

    /// Adds a copy, and returns its index, version and table. `waker` is woken when the copy has to catch up.
    pub(super) fn add_copy(&self, waker: Waker) -> (usize, u64, ReservationTable) {
        let mut state = self.state();
        // A sole copy reports no progress, so wake that copy to report now.
        state.copies.iter().for_each(|copy| copy.waker.wake_by_ref());
        let version = state.version;
        state.copies.push(TableCopy {
            news: News::default(),
            applied: version,
            drained: version,
            is_closed: false,
            waker,
        });
        (state.copies.len() - 1, version, state.table.clone())
    }

    pub(super) fn close_copy(&self, copy: usize) {
        self.state().copies[copy].is_closed = true;
        self.progress.notify_waiters();
    }

    /// Changes the table. Returns the new version and, if `aborts` is set, the preempted hosts, whose commands must be
    /// aborted.
    pub(super) fn change(
        &self,
        aborts: bool,
        change: impl FnOnce(&mut ReservationTable) -> Result<Effects, Refused>,
    ) -> Result<(u64, Vec<HostId>), Refused> {
        let mut state = self.state();
        let effects = change(&mut state.table)?;
        let aborted = Vec::from_iter(effects.preempted.into_iter().filter(|_| aborts));
        state.version += 1;
        let is_shared = state.copies.len() > 1;
        for copy in state.copies.iter_mut().filter(|copy| !copy.is_closed) {
            copy.news.aborted.extend(&aborted);
            copy.news.notices.extend(&effects.notices);
            if is_shared {
                copy.waker.wake_by_ref();
            }
        }
        Ok((state.version, aborted))
    }

    /// Returns the latest version and table, with the effects that `copy` has to apply. Returns `None` if that version is
    /// `have`.
    pub(super) fn take_news(&self, copy: usize, have: u64) -> Option<(u64, ReservationTable, News)> {
        let mut state = self.state();
        let news = std::mem::take(&mut state.copies[copy].news);
        (state.version != have).then(|| (state.version, state.table.clone(), news))
    }

    /// Records that `copy` has applied `version` and, if `is_drained` is set, that the aborted commands have ended.
    pub(super) fn acknowledge(&self, copy: usize, version: u64, is_drained: bool) {
        let mut state = self.state();
        let copy = &mut state.copies[copy];
        copy.applied = version;
        if is_drained {
            copy.drained = version;
        }
        drop(state);
        self.progress.notify_waiters();
    }

    /// Waits until every copy but `own` has reached `stage` for `version`.
    pub(super) async fn wait_for_others(
        &self,
        own: usize,
        version: u64,
        stage: Stage,
    ) -> Result<(), ReservationError> {
        loop {
            let mut progress = pin!(self.progress.notified());
            progress.as_mut().enable();
            let is_behind = |(index, copy): &(usize, &TableCopy)| {
                let reached = match stage {
                    Stage::Applied => copy.applied,
                    Stage::Drained => copy.drained,
                };
                *index != own && reached < version
            };
            let behind = {
                let state = self.state();
                let behind = state.copies.iter().enumerate().filter(is_behind);
                behind.map(|(_, copy)| copy.is_closed).max()
            };
            match behind {
                None => return Ok(()),
                Some(true) => return Err(ReservationError::NotPersisted("the drive is being closed".into())),
                Some(false) => progress.await,
            }
        }
    }

    /// Stores every change that was made before the call. Concurrent callers share one write.
    pub(super) async fn persist(&self) -> Result<(), ReservationError> {
        let Some(path) = self.path.clone() else {
            return Ok(());
        };
        let wanted = self.version();
        let guard = Arc::clone(&self.writing).lock_owned().await;
        let (bytes, ptpl, version) = {
            let mut state = self.state();
            let ptpl = state.table.ptpl();
            if state.stored >= wanted || !ptpl && !state.stored_ptpl {
                return Ok(());
            }
            // Even a write that fails may have replaced the file.
            state.stored_ptpl |= ptpl;
            (file::encode(self.uuid, &state.table), ptpl, state.version)
        };
        let written = tokio::task::spawn_blocking(move || (file::store(&path, &bytes), guard));
        let error = match written.await {
            Ok((Ok(()), _guard)) => {
                let mut state = self.state();
                (state.stored, state.stored_ptpl) = (version, ptpl);
                return Ok(());
            }
            Ok((Err(error), _)) => crate::error_chain(&error),
            Err(join) => join.to_string(),
        };
        tracing::error!(
            %error,
            "cannot persist reservations; the change is in effect but may not survive a restart"
        );
        Err(ReservationError::NotPersisted(error.into()))
    }
}
