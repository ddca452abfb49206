//! Where a repository is: a directory, or `s3://BUCKET/PREFIX`.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use object_store::path::Path;
use weft_message::message;

use crate::{Error, Result};

/// The place of a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// A directory of this machine.
    Directory(PathBuf),
    /// The endpoint and the credentials come from the `AWS_…` variables of the environment.
    S3 {
        /// The bucket, which has to exist.
        bucket: String,
        /// What the names of all objects begin with.
        prefix: Path,
    },
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        // Other tools take a password before the `@`.
        let shown = text
            .rsplit_once('@')
            .map_or(text.to_owned(), |(_, rest)| format!("…@{rest}"));
        let invalid = || {
            Error::Invalid(message!(
                "`{}` is neither a directory nor s3://BUCKET/PREFIX; mount a share and name its directory, or set \
                 AWS_ENDPOINT_URL to the address of an S3 server",
                shown.escape_debug()
            ))
        };
        match text
            .split_once("://")
            .map(|(scheme, rest)| (scheme.to_ascii_lowercase(), rest))
        {
            None if !text.is_empty() && !is_remote(text) => Ok(Self::Directory(text.into())),
            Some((scheme, path)) if scheme == "file" && path.starts_with('/') => {
                Ok(Self::Directory(path.into()))
            }
            Some((scheme, rest)) if scheme == "s3" => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
                if bucket.is_empty() || !bucket.bytes().all(is_name) {
                    return Err(invalid());
                }
                Ok(Self::S3 {
                    bucket: bucket.to_owned(),
                    prefix: Path::parse(prefix).map_err(|_| invalid())?,
                })
            }
            _ => Err(invalid()),
        }
    }
}

/// Whether `text` is what restic, rclone, Borg, NFS or SMB call a remote location, and no directory that exists.
fn is_remote(text: &str) -> bool {
    let has_host = text
        .split('/')
        .next()
        .is_some_and(|first| first.contains([':', '\\']));
    let path = std::path::Path::new(text);
    let is_share = text.starts_with("//") && !path.parent().is_some_and(std::path::Path::is_dir);
    (has_host || is_share) && !path.is_dir()
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

impl Location {
    pub(crate) fn has_no_repository(&self) -> Error {
        let message = message!(
            "{self} has no backups; check the location and that its disk is mounted. `weft backup create` makes a repository"
        );
        Error::NotFound(message.because(weft_message::Reason::NotFound {
            noun: Some("repository".into()),
            name: Some(self.to_string()),
        }))
    }
}
