//! The table `[encryption]`: where the agent gets the cluster keys.

use std::path::PathBuf;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

/// The source of the cluster keys: a list with one key on each line, the newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EncryptionConfig {
    /// A file with the keys, outside the data directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    /// A program and its arguments, which prints the keys. No shell is involved.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub key_command: Vec<String>,
}

impl EncryptionConfig {
    pub(super) const KEYS: &[&str] = &["key_file", "key_command"];

    pub(super) fn check(&self, data_dir: &std::path::Path) -> anyhow::Result<()> {
        if let Some(file) = &self.key_file {
            ensure!(
                !file.starts_with(data_dir),
                "encryption.key_file = {file:?} lies in data_dir, beside the keys that it protects; move it elsewhere"
            );
        }
        Ok(())
    }
}
