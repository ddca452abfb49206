//! Where a repository is: a directory, or `s3://BUCKET/PREFIX`.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, RetryConfig};

use crate::{Error, Result};

/// Time for which a request to S3 is repeated. A backup that fails after it can be resumed.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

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
        let invalid = || Error::Invalid(format!("`{text}` is neither a directory nor s3://BUCKET/PREFIX"));
        match text
            .split_once("://")
            .map(|(scheme, rest)| (scheme.to_ascii_lowercase(), rest))
        {
            None if !text.is_empty() => Ok(Self::Directory(text.into())),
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

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

impl Location {
    /// Returns its store. With `create` a missing directory is made, but not its parent: that may be a mount point.
    pub(crate) fn open(&self, create: bool) -> Result<Arc<dyn ObjectStore>> {
        match self {
            Self::Directory(path) if !path.is_dir() && !create => Err(self.has_no_repository()),
            Self::Directory(path) => {
                if !path.is_dir() {
                    let made = std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700)
                        .create(path);
                    made.map_err(|error| {
                        Error::Invalid(format!("cannot create the directory {self}: {error}"))
                    })?;
                }
                Ok(Arc::new(LocalFileSystem::new_with_prefix(path)?.with_fsync(true)))
            }
            Self::S3 { bucket, prefix } => {
                let retry = RetryConfig {
                    retry_timeout: RETRY_TIMEOUT,
                    ..RetryConfig::default()
                };
                let builder = AmazonS3Builder::from_env()
                    .with_bucket_name(bucket)
                    .with_retry(retry);
                // The library would otherwise ask a cloud's metadata address, which a server of one's own does not have.
                if builder
                    .get_config_value(&AmazonS3ConfigKey::AccessKeyId)
                    .is_none()
                {
                    return Err(Error::Invalid(format!(
                        "{self} needs credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and AWS_ENDPOINT_URL \
                         unless it is at Amazon"
                    )));
                }
                // Who names such an endpoint has chosen it.
                let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint);
                let builder = match endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")) {
                    true => builder.with_allow_http(true),
                    false => builder,
                };
                Ok(Arc::new(PrefixStore::new(builder.build()?, prefix.clone())))
            }
        }
    }

    pub(crate) fn has_no_repository(&self) -> Error {
        Error::NotFound(format!(
            "{self} has no backups; `weft backup create` makes the repository"
        ))
    }
}
