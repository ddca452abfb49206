//! The version of the running binary. Only `weft-node` knows the commit and sets it at startup, so that a new commit does
//! not recompile the crates below it.

use std::sync::OnceLock;

static VERSION: OnceLock<&str> = OnceLock::new();

/// Sets what [`version`] returns. Only the first call has an effect.
pub fn set_version(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// Returns the release and the commit, as `weft --version` prints them.
#[must_use]
pub fn version() -> &'static str {
    VERSION
        .get()
        .unwrap_or(&concat!(env!("CARGO_PKG_VERSION"), " (unknown)"))
}
