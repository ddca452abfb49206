//! A repository in a bucket of S3.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ObjectStore as _, ObjectStoreExt as _, PutMode, PutPayload, RetryConfig};
use tokio::sync::Semaphore;
use weft_message::message;

use super::File;
use crate::{Error, Location, Result};

/// Time for which a request is repeated. A backup that fails after it can be resumed.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The range of reads and writes in flight.
const TRANSFERS_MIN: usize = 4;
pub(super) const TRANSFERS_MAX: usize = 64;

/// A slower transfer lowers the number in flight, and a faster one raises it. On a slow link they would otherwise all run
/// into the library's timeout of 30 s.
const SLOW_TRANSFER: Duration = Duration::from_secs(4);

pub(crate) struct Bucket {
    store: PrefixStore<AmazonS3>,
    /// The same bucket, with one request for each deletion.
    single_deletes: PrefixStore<AmazonS3>,
    /// A batch has failed that single requests could then delete.
    avoids_batches: AtomicBool,
    slots: Semaphore,
    slot_count: AtomicUsize,
}

fn if_exists<T>(result: object_store::Result<T>) -> Result<Option<T>> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Repeats a write after the replies that S3 documents as passing, and the library takes for final.
async fn persistently<T, F>(put: impl Fn() -> F) -> object_store::Result<T>
where
    F: Future<Output = object_store::Result<T>>,
{
    let is_passing = |error: &object_store::Error| {
        let text = error.to_string();
        ["RequestTimeout", "ConditionalRequestConflict", "OperationAborted"]
            .iter()
            .any(|code| text.contains(&format!("<Code>{code}</Code>")))
    };
    let started = Instant::now();
    loop {
        match put().await {
            Err(error) if is_passing(&error) && started.elapsed() < RETRY_TIMEOUT => {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            result => return result,
        }
    }
}

async fn delete_in(store: &PrefixStore<AmazonS3>, paths: Vec<Path>) -> Result<()> {
    let mut results = store.delete_stream(stream::iter(paths).map(Ok).boxed());
    while let Some(result) = results.next().await {
        if_exists(result)?;
    }
    Ok(())
}

/// Removes line ends around the settings, and refuses what cannot be in a header or an address. The library would panic.
fn checked(mut builder: AmazonS3Builder) -> Result<AmazonS3Builder> {
    use AmazonS3ConfigKey::{AccessKeyId, Endpoint, Region, S3Endpoint, SecretAccessKey, Token};
    for key in [AccessKeyId, SecretAccessKey, Token, Region, Endpoint, S3Endpoint] {
        let Some(value) = builder.get_config_value(&key) else {
            continue;
        };
        let is_allowed = |c: char| match key {
            Region => c.is_ascii_alphanumeric() || "-_.".contains(c),
            Endpoint | S3Endpoint => c.is_ascii_alphanumeric() || "-_.:/[]%@".contains(c),
            _ => !c.is_control(),
        };
        if !value.trim().chars().all(is_allowed) {
            let name = key.as_ref().to_ascii_uppercase();
            return Err(Error::Invalid(message!(
                "{name} has a character that it cannot have; correct that variable"
            )));
        }
        builder = builder.with_config(key, value.trim());
    }
    // The library prefers the first.
    let endpoints = [
        (S3Endpoint, "AWS_ENDPOINT_URL_S3"),
        (Endpoint, "AWS_ENDPOINT_URL"),
    ];
    let endpoint = endpoints
        .into_iter()
        .find_map(|(key, name)| Some((builder.get_config_value(&key)?, name)));
    if let Some((endpoint, name)) = endpoint {
        let is_plain = |url: url::Url| url.username().is_empty() && url.password().is_none();
        let is_url = endpoint.starts_with("http://") || endpoint.starts_with("https://");
        if !is_url || !endpoint.parse().is_ok_and(is_plain) {
            return Err(Error::Invalid(message!(
                "{name} must be https://HOST[:PORT] or http://HOST[:PORT]"
            )));
        }
        builder = builder.with_allow_http(endpoint.starts_with("http://"));
    }
    Ok(builder)
}

impl Bucket {
    pub(super) fn open(location: &Location, bucket: &str, prefix: Path) -> Result<Self> {
        let retry = RetryConfig {
            retry_timeout: RETRY_TIMEOUT,
            // Enough for the whole time, even with the shortest pauses.
            max_retries: 600,
            backoff: BackoffConfig {
                init_backoff: Duration::from_millis(100),
                max_backoff: Duration::from_secs(5),
                base: 4.0,
            },
        };
        let builder = checked(AmazonS3Builder::from_env())?
            .with_bucket_name(bucket)
            .with_retry(retry);
        // The library would otherwise ask a cloud's metadata address, which a server of one's own does not have.
        if builder
            .get_config_value(&AmazonS3ConfigKey::AccessKeyId)
            .is_none()
        {
            return Err(Error::Invalid(message!(
                "{location} needs credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and AWS_ENDPOINT_URL \
                 unless it is at Amazon"
            )));
        }
        Self::new(builder, prefix)
    }

    fn new(builder: AmazonS3Builder, prefix: Path) -> Result<Self> {
        // Object Lock requires a checksum. This one is computed for the signature anyway.
        let builder = builder.with_checksum_algorithm(Checksum::SHA256);
        let single_deletes = match builder.clone().with_disable_bulk_delete(true).build() {
            Err(object_store::Error::Generic {
                store: "HTTP client",
                source,
            }) => {
                let cause = source.source().map_or(source.to_string(), ToString::to_string);
                return Err(Error::Refused(message!(
                    "cannot prepare connections to S3: {cause}; check that the package ca-certificates is installed"
                )));
            }
            built => built?,
        };
        Ok(Self {
            store: PrefixStore::new(builder.build()?, prefix.clone()),
            single_deletes: PrefixStore::new(single_deletes, prefix),
            avoids_batches: AtomicBool::new(false),
            slots: Semaphore::new(TRANSFERS_MIN),
            slot_count: AtomicUsize::new(TRANSFERS_MIN),
        })
    }

    async fn transfer<T>(&self, request: impl Future<Output = T>) -> T {
        let slot = self.slots.acquire().await.expect("the semaphore stays open");
        let started = Instant::now();
        let result = request.await;
        let change = |by: isize| {
            let changed = |count: usize| {
                count
                    .checked_add_signed(by)
                    .filter(|count| (TRANSFERS_MIN..=TRANSFERS_MAX).contains(count))
            };
            self.slot_count
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, changed)
                .is_ok()
        };
        if started.elapsed() < SLOW_TRANSFER {
            self.slots.add_permits(change(1).into());
        } else if change(-1) {
            slot.forget();
        }
        result
    }

    pub(super) async fn read(&self, path: &Path, bytes_max: usize) -> Result<Option<Vec<u8>>> {
        let request = async {
            match if_exists(self.store.get(path).await)? {
                Some(found) if found.meta.size > bytes_max as u64 => {
                    Err(Error::damaged(path, "is too large"))
                }
                Some(found) => Ok(Some(found.bytes().await?.into())),
                None => Ok(None),
            }
        };
        // Quick replies to small reads say nothing about the link.
        if path.as_ref().starts_with(crate::repository::OBJECTS) {
            self.transfer(request).await
        } else {
            request.await
        }
    }

    pub(super) async fn length(&self, path: &Path) -> Result<Option<u64>> {
        Ok(if_exists(self.store.head(path).await)?.map(|found| found.size))
    }

    pub(super) async fn write(&self, path: &Path, bytes: Vec<u8>) -> Result<()> {
        let payload = PutPayload::from(bytes);
        let put = persistently(|| self.store.put(path, payload.clone()));
        // A lock must not wait behind chunks, and nothing polls those while a manifest is written.
        if path.as_ref().starts_with(crate::repository::OBJECTS) {
            self.transfer(put).await?;
        } else {
            put.await?;
        }
        Ok(())
    }

    pub(super) async fn write_new(&self, path: &Path, bytes: Vec<u8>) -> Result<()> {
        let payload = PutPayload::from(bytes);
        let put = || persistently(|| self.store.put_opts(path, payload.clone(), PutMode::Create.into()));
        let mut result = put().await;
        // The library does not repeat a conditional write after a timeout or a reset.
        if matches!(result, Err(object_store::Error::Generic { .. })) {
            result = put().await;
        }
        match result {
            Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Not every server deletes in batches, and the library does not repeat the keys of a batch that have failed.
    pub(super) async fn delete(&self, paths: Vec<Path>) -> Result<()> {
        let tries_batch = paths.len() > 1 && !self.avoids_batches.load(Ordering::Relaxed);
        if tries_batch && delete_in(&self.store, paths.clone()).await.is_ok() {
            return Ok(());
        }
        delete_in(&self.single_deletes, paths).await?;
        self.avoids_batches.fetch_or(tries_batch, Ordering::Relaxed);
        Ok(())
    }

    pub(super) async fn files<T>(&self, folder: &Path, keep: fn(File) -> Option<T>) -> Result<Vec<T>> {
        let mut objects = self.store.list(Some(folder));
        let mut kept = Vec::new();
        while let Some(object) = objects.try_next().await? {
            if let Some(name) = name_in(folder, &object.location) {
                kept.extend(keep(File {
                    name,
                    bytes: object.size,
                    modified: object.last_modified.into(),
                }));
            }
        }
        Ok(kept)
    }

    pub(super) async fn names(&self, folder: &Path) -> Result<Vec<String>> {
        let found = self.store.list_with_delimiter(Some(folder)).await?;
        let paths = found
            .objects
            .iter()
            .map(|object| &object.location)
            .chain(&found.common_prefixes);
        Ok(paths.filter_map(|path| name_in(folder, path)).collect())
    }
}

/// Returns the name of `path` if it lies directly in `folder`. The marker that consoles make for the folder does not.
fn name_in(folder: &Path, path: &Path) -> Option<String> {
    let mut parts = path.prefix_match(folder)?;
    let name = parts.next()?.as_ref().to_owned();
    parts.next().is_none().then_some(name)
}

/// Describes `error` without the rest of the server's reply, which can quote the access key and the session token.
pub(crate) fn without_secrets(error: &object_store::Error) -> String {
    let whole = error.to_string();
    let element = |name: &str| whole.split_once(&format!("<{name}>"))?.1.split('<').next();
    let parts = [whole.split('<').next(), element("Code"), element("Message")];
    let mut text = Vec::from_iter(
        parts
            .into_iter()
            .flatten()
            .map(|part| part.trim_end_matches([':', ' ', '\n'])),
    )
    .join(": ");
    for name in ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_ACCESS_KEY_ID"] {
        if let Ok(value) = std::env::var(name)
            && value.len() >= 8
        {
            text = text.replace(&value, &format!("${name}"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};

    use super::*;

    /// Returns a bucket whose server gives these replies, and the thread that returns the methods of the requests.
    fn scripted(replies: &'static [(u16, &str)]) -> (Bucket, std::thread::JoinHandle<Vec<String>>) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let builder = AmazonS3Builder::new()
            .with_endpoint(format!("http://{}", listener.local_addr().unwrap()))
            .with_allow_http(true)
            .with_bucket_name("b")
            .with_access_key_id("id")
            .with_secret_access_key("secret");
        let respond = move |(status, code): &(u16, &str)| {
            let mut client = BufReader::new(listener.accept().unwrap().0);
            let lines = client.by_ref().lines().map(Result::unwrap);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            client.read_exact(&mut body).unwrap();
            let body = if *status == 200 {
                (*code).to_owned()
            } else {
                format!("<Error><Code>{code}</Code></Error>")
            };
            let headers = format!(
                "ETag: 1\r\nLast-Modified: Fri, 01 Jan 2027 00:00:00 GMT\r\nConnection: close\r\nContent-Length: {}",
                body.len()
            );
            let reply = format!("HTTP/1.1 {status} X\r\n{headers}\r\n\r\n{body}");
            client.get_mut().write_all(reply.as_bytes()).unwrap();
            let has_checksum = head
                .iter()
                .any(|line| line.starts_with("x-amz-checksum-sha256: "));
            assert!(
                has_checksum || !head[0].starts_with("PUT"),
                "Object Lock refuses {head:?}"
            );
            head[0].split(' ').next().unwrap().to_owned()
        };
        let server = std::thread::spawn(move || replies.iter().map(respond).collect());
        (Bucket::new(builder, Path::default()).unwrap(), server)
    }

    #[tokio::test]
    async fn writes_are_repeated_after_passing_errors_only() {
        let (bucket, server) = scripted(&[
            (400, "RequestTimeout"),
            (200, ""),
            (409, "ConditionalRequestConflict"),
            (200, ""),
            (400, "InvalidArgument"),
        ]);
        bucket.write(&"a".into(), vec![1]).await.unwrap();
        bucket.write_new(&"b".into(), vec![1]).await.unwrap();
        bucket.write(&"c".into(), vec![1]).await.unwrap_err();
        assert_eq!(server.join().unwrap(), ["PUT"; 5]);
    }

    #[tokio::test]
    async fn a_server_that_overwrites_despite_the_condition_gets_no_repository() {
        let location = "s3://b/p".parse().unwrap();
        for (replies, is_refused) in [
            (
                &[(200, ""), (412, "PreconditionFailed"), (200, "\x01"), (200, "")],
                false,
            ),
            (&[(200, ""), (200, ""), (200, "\x02"), (200, "")], true),
        ] {
            let (bucket, server) = scripted(replies);
            let store = crate::store::Store::S3(bucket.into());
            let checked = store.check_conditional_writes(&location, "probe".into()).await;
            assert_eq!(
                matches!(checked, Err(Error::Refused(_))),
                is_refused,
                "{checked:?}"
            );
            assert_eq!(checked.is_err(), is_refused, "{checked:?}");
            assert_eq!(server.join().unwrap(), ["PUT", "PUT", "GET", "DELETE"]);
        }
    }

    #[tokio::test]
    async fn a_server_without_batches_gets_single_deletions() {
        let (bucket, server) = scripted(&[
            (405, "MethodNotAllowed"),
            (200, ""),
            (200, ""),
            (200, ""),
            (200, ""),
        ]);
        for _ in 0..2 {
            bucket.delete(vec!["a".into(), "b".into()]).await.unwrap();
        }
        assert_eq!(
            server.join().unwrap(),
            ["POST", "DELETE", "DELETE", "DELETE", "DELETE"]
        );
    }

    #[tokio::test]
    async fn credentials_that_cannot_delete_create_a_repository_and_give_a_lock_back() {
        let denied = (403, "AccessDenied");
        let replies = vec![
            (200, ""),
            (412, "PreconditionFailed"),
            (200, "\x01"),
            denied,
            denied,
            (200, ""),
        ];
        let (bucket, server) = scripted(replies.leak());
        let store = crate::store::Store::S3(bucket.into());
        let location = "s3://b/p".parse().unwrap();
        store
            .check_conditional_writes(&location, "probe".into())
            .await
            .unwrap();
        store.withdraw(&"lock".into()).await.unwrap();
        assert_eq!(server.join().unwrap()[3..], ["DELETE", "DELETE", "PUT"]);
    }

    #[test]
    fn both_variables_for_the_endpoint_are_checked() {
        for endpoint in ["host:9000", "http://user:secret@host", "http://a b"] {
            let builder = AmazonS3Builder::new().with_endpoint("https://host");
            let error = checked(builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint)).unwrap_err();
            weft_message::assert_says!(error, "^AWS_ENDPOINT_URL_S3 ");
        }
    }

    #[test]
    fn a_line_end_is_removed_from_a_setting_and_one_inside_it_is_refused() {
        let with = |id| checked(AmazonS3Builder::new().with_access_key_id(id));
        assert_eq!(
            with("id\r\n")
                .unwrap()
                .get_config_value(&AmazonS3ConfigKey::AccessKeyId)
                .unwrap(),
            "id"
        );
        weft_message::assert_says!(with("i\nd").unwrap_err(), "^AWS_ACCESS_KEY_ID has");
    }

    #[test]
    fn an_error_keeps_only_the_code_and_the_message_of_a_reply() {
        let reply =
            "403: <?xml?><Error><Code>Denied</Code><Message>No</Message><Token-0>hidden</Token-0></Error>";
        let error = object_store::Error::Generic {
            store: "S3",
            source: reply.into(),
        };
        assert_eq!(without_secrets(&error), "Generic S3 error: 403: Denied: No");
    }
}
