//! Sessions of the console and of Redfish: short-lived tokens that stand for a credential on one agent.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::time::Instant;
use weft_security::Key;

/// A session ends when it has not been used for this long.
pub const SESSION_IDLE: Duration = Duration::from_secs(30 * 60);

/// Sessions of one credential. A further one replaces the one that has been idle for longest, so that a client which
/// never signs out is not locked out.
const SESSIONS_MAX: usize = 64;

/// A session, without its token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    /// Names it in URLs.
    pub id: String,
    /// The name of its credential; `None` in an open cluster.
    pub credential: Option<String>,
}

struct Session {
    info: SessionInfo,
    key: Option<Key>,
    used_at: Instant,
}

/// By the hash of the token, so that the time of a lookup says nothing about tokens.
type Table = BTreeMap<[u8; 32], Session>;

#[derive(Default)]
pub(crate) struct Sessions(Mutex<Table>);

impl Sessions {
    fn live(&self) -> MutexGuard<'_, Table> {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        table.retain(|_, session| session.used_at.elapsed() < SESSION_IDLE);
        table
    }

    /// Returns the new session and its token.
    pub(crate) fn open(&self, credential: Option<&str>, key: Option<Key>) -> (SessionInfo, String) {
        let mut table = self.live();
        let own = table
            .iter()
            .filter(|(_, session)| session.info.credential.as_deref() == credential);
        let own: Vec<_> = own.map(|(hash, session)| (session.used_at, *hash)).collect();
        if let Some((_, idlest)) = own.iter().min().filter(|_| own.len() >= SESSIONS_MAX) {
            table.remove(idlest);
        }
        let token = format!("weft_session_{}", hex::encode(rand::random::<[u8; 32]>()));
        let info = SessionInfo {
            id: hex::encode(rand::random::<[u8; 8]>()),
            credential: credential.map(str::to_owned),
        };
        let session = Session {
            info: info.clone(),
            key,
            used_at: Instant::now(),
        };
        table.insert(Sha256::digest(&token).into(), session);
        (info, token)
    }

    /// Returns the key of the session with this token, which has none in an open cluster.
    pub(crate) fn resume(&self, token: &str) -> Option<Option<Key>> {
        let mut table = self.live();
        let session = table.get_mut(Sha256::digest(token).as_slice())?;
        session.used_at = Instant::now();
        Some(session.key.clone())
    }

    pub(crate) fn list(&self) -> Vec<SessionInfo> {
        self.live().values().map(|session| session.info.clone()).collect()
    }

    /// Returns whether there was a session with this ID.
    pub(crate) fn close(&self, id: &str) -> bool {
        self.live()
            .extract_if(.., |_, session| session.info.id == id)
            .count()
            > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_session_ends_when_it_is_idle_closed_or_replaced_by_its_own_credential() {
        let sessions = Sessions::default();
        let [(_, used), (_, idle), (closed, token)] =
            ["a", "b", "c"].map(|name| sessions.open(Some(name), None));
        assert!(sessions.close(&closed.id) && sessions.resume(&token).is_none());
        for _ in 0..2 {
            tokio::time::advance(SESSION_IDLE * 2 / 3).await;
            assert!(sessions.resume(&used).is_some());
        }
        assert!(sessions.resume(&idle).is_none());
        let (_, first) = sessions.open(Some("d"), None);
        tokio::time::advance(Duration::from_secs(1)).await;
        (0..SESSIONS_MAX).for_each(|_| drop(sessions.open(Some("d"), None)));
        assert!(sessions.resume(&first).is_none() && sessions.resume(&used).is_some());
        assert_eq!(sessions.list().len(), SESSIONS_MAX + 1);
    }
}
