//! Blocking access to the folder or S3 bucket of a backup, through the crate `object_store`.
//!
//! An object appears whole or not at all. Objects with names that no backup has are never listed,
//! and so never deleted. A request that fails for a passing reason is repeated on its own, so a
//! transfer keeps its progress.

mod connector;
mod folder;
mod listing;
mod runs;
mod timeline_folder;
mod upload;

use std::{
    env,
    error::Error,
    fmt, fs,
    future::ready,
    ops::Range,
    path::PathBuf,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt, TryStreamExt,
    future::{BoxFuture, try_join_all},
    stream,
};
use object_store::{
    ObjectStore, ObjectStoreExt, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    local::LocalFileSystem,
    path::Path as ObjectPath,
};
use tokio::runtime::{Builder, Runtime};
use url::Url;

pub(super) use self::{
    listing::ListedFile,
    runs::{SegmentRun, SegmentSpan, StoreListing},
};
use super::{claim::ClaimCache, error::BackupError, name::ObjectName};

/// The bytes of one request, and how many such requests run at once.
pub(super) const PART_BYTES: u64 = 8 << 20;
pub(super) const PARALLEL_PARTS: usize = 4;
/// The client's own retries only bridge brief faults, because nothing reports them.
const RETRIES_MAX: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after a reported failure doubles between these bounds.
pub(super) const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
pub(super) const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Decides whether a request that has been failing for so long is repeated.
pub(crate) type RetryPolicy<'a> = dyn Fn(&BackupError, Duration) -> bool + Send + Sync + 'a;

/// The value of `backup-url`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoreUrl {
    Folder(PathBuf),
    Bucket(String, ObjectPath),
}

impl FromStr for StoreUrl {
    type Err = &'static str;

    /// The error does not repeat the text, which may have a password.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const SYNTAX: &str = "The URL must be s3://BUCKET/PATH or file:///PATH. The endpoint and the \
                              credentials belong in the AWS_* environment variables";
        if text.starts_with('/') {
            return Ok(Self::Folder(PathBuf::from(text).components().collect()));
        }
        let url = Url::parse(text).ok().filter(|url| is_plain(url) && url.port().is_none());
        let url = url.ok_or(SYNTAX)?;
        match (url.scheme(), url.host_str()) {
            ("file", None) => {
                Ok(Self::Folder(url.to_file_path().map_err(|()| SYNTAX)?.components().collect()))
            }
            ("s3", Some(bucket)) if is_host_name(bucket) => {
                let prefix = ObjectPath::from_url_path(url.path()).map_err(|_| SYNTAX)?;
                Ok(Self::Bucket(bucket.to_owned(), prefix))
            }
            _ => Err(SYNTAX),
        }
    }
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => write!(f, "file://{}", path.display()),
            Self::Bucket(bucket, prefix) => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// An object of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StoredObject {
    pub(crate) name: ObjectName,
    pub(crate) bytes: u64,
    /// When it was uploaded, by the store's clock.
    pub(super) stored_ms: u64,
}

/// A client of the store. Several threads may use it at once.
pub(crate) struct BackupStore {
    objects: Arc<dyn ObjectStore>,
    /// For a bucket: the usual client, and one that sends checksums and deletes objects one by one.
    /// Some stores need the second, and others refuse it.
    bucket: Option<[AmazonS3; 2]>,
    needs_checksums: AtomicBool,
    pub(super) url: StoreUrl,
    /// For reads and listings. By default none is repeated.
    pub(crate) retry_policy: Box<RetryPolicy<'static>>,
    pub(super) claim_cache: ClaimCache,
    runtime: Runtime,
}

impl BackupStore {
    /// Creates the client. A folder must exist.
    pub(crate) fn open(url: &StoreUrl) -> Result<Self, BackupError> {
        check_folder(url)?;
        let (objects, bucket): (Arc<dyn ObjectStore>, _) = match url {
            StoreUrl::Folder(path) => {
                let folder = LocalFileSystem::new_with_prefix(path)?;
                (Arc::new(folder.with_fsync(true).with_automatic_cleanup(true)), None)
            }
            StoreUrl::Bucket(bucket, _) => {
                let clients = open_bucket(bucket)?;
                (Arc::new(clients[0].clone()), Some(clients))
            }
        };
        let runtime = Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(PARALLEL_PARTS)
            .build()?;
        Ok(Self {
            objects,
            bucket,
            needs_checksums: AtomicBool::new(false),
            url: url.clone(),
            retry_policy: Box::new(|_, _| false),
            claim_cache: ClaimCache::default(),
            runtime,
        })
    }

    /// When an object was uploaded, by the store's clock. `None` if it does not exist.
    pub(super) fn stored_ms(&self, name: &str) -> Result<Option<u64>, BackupError> {
        match self.block_on(self.objects.head(&self.path(name))) {
            Err(object_store::Error::NotFound { .. }) => check_folder(&self.url).map(|()| None),
            found => Ok(Some(listing::stored_ms(&found?))),
        }
    }

    /// Reads ranges of objects concurrently.
    pub(super) fn read(
        &self,
        ranges: impl Iterator<Item = (ObjectName, Range<u64>)>,
    ) -> Result<Vec<Bytes>, BackupError> {
        let read = |(name, range): (ObjectName, Range<u64>)| async move {
            if range.is_empty() {
                return Ok(Bytes::new());
            }
            let path = self.path(&name.to_string());
            self.retry(&self.retry_policy, &|| self.objects.get_range(&path, range.clone()).boxed())
                .await
        };
        if self.bucket.is_some() {
            return self.block_on(try_join_all(ranges.map(read)));
        }
        let ranges: Vec<_> = ranges.collect();
        folder::in_parallel(&ranges, &|range| self.block_on(read(range.clone())))
            .into_iter()
            .collect()
    }

    /// Reads small objects concurrently. `None` for one that does not exist.
    pub(super) fn read_whole(&self, names: &[&str]) -> Result<Vec<Option<Bytes>>, BackupError> {
        let reads = names.iter().map(|name| async move {
            let read = || async move {
                match self.objects.get(&self.path(name)).await {
                    Err(object_store::Error::NotFound { .. }) => Ok(None),
                    found => found?.bytes().await.map(Some),
                }
            };
            self.retry(&self.retry_policy, &|| read().boxed()).await
        });
        self.block_on(try_join_all(reads))
    }

    pub(super) fn delete(&self, names: &[String]) -> Result<(), BackupError> {
        let delete_with = |client: &dyn ObjectStore| {
            let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
            let deleted = client.delete_stream(stream::iter(paths).boxed());
            self.block_on(deleted.try_for_each(|_| ready(Ok(()))))
        };
        match (delete_with(&self.objects), &self.bucket) {
            (Err(_), Some([_, one_by_one])) => Ok(delete_with(one_by_one)?),
            (result, _) => Ok(result?),
        }
    }

    fn block_on<T>(&self, request: impl Future<Output = T>) -> T {
        if self.bucket.is_some() {
            self.runtime.block_on(request)
        } else {
            folder::block_on(request)
        }
    }

    /// Repeats a request while its failure may pass and the policy agrees.
    async fn retry<'a, T>(
        &self,
        policy: &RetryPolicy<'_>,
        request: &dyn Fn() -> BoxFuture<'a, object_store::Result<T>>,
    ) -> Result<T, BackupError> {
        let (started, mut delay) = (Instant::now(), RETRY_DELAY_MIN);
        loop {
            let error = match request().await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            // A bucket with Object Lock names the headers that it demands.
            let text = error.to_string().to_lowercase();
            if ["content-md5", "x-amz-checksum"].iter().any(|header| text.contains(header))
                && text.contains("status code: 400")
                && !self.needs_checksums.swap(true, Ordering::Relaxed)
            {
                continue;
            }
            let error = BackupError::from(error);
            if !matches!(error, BackupError::Unavailable(_)) || !policy(&error, started.elapsed()) {
                return Err(error);
            }
            tokio::time::sleep(delay).await;
            delay = (2 * delay).min(RETRY_DELAY_MAX);
        }
    }

    fn path(&self, name: &str) -> ObjectPath {
        match &self.url {
            StoreUrl::Folder(_) => name.into(),
            StoreUrl::Bucket(_, prefix) => {
                prefix.parts().chain(ObjectPath::from(name).parts()).collect()
            }
        }
    }
}

/// Divides `0..len` into parts.
pub(super) fn split_range(len: u64, part_bytes: u64) -> Vec<Range<u64>> {
    (0..len).step_by(part_bytes as usize).map(|at| at..len.min(at + part_bytes)).collect()
}

/// An upload would create a missing folder, even below the mount point of a volume that is gone.
fn check_folder(url: &StoreUrl) -> Result<(), BackupError> {
    let StoreUrl::Folder(path) = url else { return Ok(()) };
    fs::read_dir(path).map(drop).map_err(|error| BackupError::Store(format!("{url}: {error}")))
}

fn open_bucket(bucket: &str) -> Result<[AmazonS3; 2], BackupError> {
    use AmazonS3ConfigKey::{AccessKeyId, Endpoint, Region, S3Endpoint, SecretAccessKey, Token};
    // It only fails if a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = AmazonS3Builder::from_env().with_http_connector(connector::BucketConnector);
    let value = |key| builder.get_config_value(&key);
    let is_token = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
    // The client panics on a value that is invalid in a request.
    for key in [AccessKeyId, SecretAccessKey, Token, Region, Endpoint, S3Endpoint] {
        let is_valid = value(key).is_none_or(|text| match key {
            Region => is_host_name(&text),
            Endpoint | S3Endpoint => is_endpoint(&text),
            _ => is_token(&text),
        });
        if !is_valid {
            let name = if key == Endpoint { "aws_endpoint_url" } else { key.as_ref() };
            return Err(BackupError::Store(format!("{} is malformed", name.to_uppercase())));
        }
    }
    let is_http = value(S3Endpoint).or(value(Endpoint)).is_some_and(|url| url.starts_with("http:"));
    let retry = RetryConfig {
        max_retries: RETRIES_MAX,
        retry_timeout: RETRY_TIMEOUT,
        ..RetryConfig::default()
    };
    let usual = builder.with_bucket_name(bucket).with_allow_http(is_http).with_retry(retry);
    let other = usual.clone().with_checksum_algorithm(Checksum::SHA256);
    Ok([usual.build()?, other.with_disable_bulk_delete(true).build()?])
}

fn is_host_name(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

fn is_endpoint(text: &str) -> bool {
    (text.starts_with("http://") || text.starts_with("https://"))
        && Url::parse(text).is_ok_and(|url| is_plain(&url))
        && text.parse::<hyper::Uri>().is_ok()
}

/// Whether a URL has no part that could be a credential.
fn is_plain(url: &Url) -> bool {
    url.username().is_empty() && url.password().or(url.query()).or(url.fragment()).is_none()
}

impl From<object_store::Error> for BackupError {
    /// The body of an S3 error can repeat the request's credentials, so only its code is kept.
    fn from(error: object_store::Error) -> Self {
        let full = error.to_string();
        let mut text = full.split(['<', '{', '\r', '\n']).next().unwrap_or_default().to_owned();
        let cause = std::iter::successors(error.source(), |&error| error.source()).last();
        if let Some((_, rest)) = full.split_once("<Code>") {
            text.extend(rest.chars().take_while(char::is_ascii_alphanumeric));
        } else if let Some(cause) =
            cause.map(ToString::to_string).filter(|cause| !full.contains(cause))
        {
            text = format!("{text}: {}", cause.lines().next().unwrap_or_default());
        }
        let secrets = ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"].into_iter().flat_map(env::var);
        let secrets = secrets.filter(|secret| !secret.is_empty());
        let text = secrets.fold(text, |text, secret| text.replace(&secret, "(redacted)"));
        // The client exposes the status of a response only in its message.
        let status = full.split_once("status code: ").and_then(|(_, rest)| rest.get(..3));
        let may_pass = matches!(status, None | Some("408" | "429" | "500" | "502" | "503" | "504"))
            || text.ends_with("RequestTimeout");
        match error {
            object_store::Error::Generic { store: "S3", .. } if may_pass => Self::Unavailable(text),
            _ => Self::Store(text),
        }
    }
}
