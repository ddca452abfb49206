//! Where a host finds its secrets.

use std::fmt;
use std::sync::Arc;

use weft_auth::Keys;

/// The DH-HMAC-CHAP secrets for one subsystem. They are looked up for each attempt to connect, so a path that
/// reconnects follows a rotation.
#[derive(Clone)]
pub struct Keyring(Arc<dyn Fn() -> Option<Vec<Keys>> + Send + Sync>);

impl Keyring {
    /// `lookup` returns the sets to try, in order. It returns an empty list if there are no secrets, and `None` if there
    /// are some that are not at hand.
    pub fn new(lookup: impl Fn() -> Option<Vec<Keys>> + Send + Sync + 'static) -> Self {
        Self(Arc::new(lookup))
    }

    /// Returns a keyring that always has these sets.
    #[must_use]
    pub fn fixed(keys: Vec<Keys>) -> Self {
        Self::new(move || Some(keys.clone()))
    }

    pub(crate) fn keys(&self) -> Option<Vec<Keys>> {
        (self.0)()
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keyring(..)")
    }
}
