//! Requests to one prefix of a bucket, with timeouts and retries.
//!
//! A failed request may have taken effect, or may still do so. The library does not retry every
//! such request, and has one timeout for all sizes, so this file does both.

use std::{error::Error as StdError, fmt, iter, ops::Range, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kvraft_base::{DiskError, DiskErrorKind};
use object_store::{
    Error, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, RetryError, UpdateVersion,
    list::PaginatedListStore, multipart::MultipartStore, path::Path as Key,
};
use tokio_util::sync::CancellationToken;

use super::{
    manifest::{MANIFEST, MANIFEST_SIZE_BYTES_MAX},
    settings,
};
use crate::Reporter;

/// The first timeout is this, plus the time to transfer the body at `BYTES_PER_S_MIN`. Each timeout
/// doubles the next one.
const TIMEOUT_MIN: Duration = Duration::from_secs(4);
const BYTES_PER_S_MIN: u64 = 64 << 10;
const TIMEOUT_COUNT_MAX: u32 = 3;
const ATTEMPT_COUNT_MAX: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(125);
/// S3 lists and deletes at most this many objects in one request.
pub(super) const PAGE_COUNT_MAX: usize = 1000;
/// A deletion gets the timeout of a transfer of this size.
const DELETION_SIZE_BYTES: u64 = 1 << 20;

pub(super) type Result<T> = std::result::Result<T, DiskError>;

pub(super) trait Backend: ObjectStore + MultipartStore + PaginatedListStore {}

impl<T: ObjectStore + MultipartStore + PaginatedListStore> Backend for T {}

/// A prefix of a bucket. Names are relative to it, and the empty name is the prefix itself.
#[derive(Clone)]
pub(crate) struct Store {
    pub(super) backend: Arc<dyn Backend>,
    bucket: String,
    prefix: Key,
    has_keys: bool,
    sends_checksums: bool,
    /// If set, transient failures are reported, and retried until the token is cancelled.
    supervisor: Option<(Arc<dyn Reporter>, CancellationToken)>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url(""))
    }
}

impl Store {
    /// Returns `None` for a local path. Sends no request.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Option<Self>> {
        let location = settings::parse_location(path).with_context(|| path.display().to_string());
        let Some((bucket, prefix)) = location? else { return Ok(None) };
        let variables = settings::variables();
        let store = Self::new(Arc::new(settings::client(bucket, &variables)?), bucket, prefix);
        Ok(Some(Self {
            has_keys: variables.contains_key("AWS_ACCESS_KEY_ID"),
            sends_checksums: settings::sends_checksums(&variables),
            ..store
        }))
    }

    pub(super) fn new(backend: Arc<dyn Backend>, bucket: &str, prefix: Key) -> Self {
        Self {
            backend,
            bucket: bucket.to_owned(),
            prefix,
            has_keys: true,
            sends_checksums: true,
            supervisor: None,
        }
    }

    /// Makes requests outlast any outage.
    pub(super) fn retry_until(self, stop: CancellationToken, reporter: Arc<dyn Reporter>) -> Self {
        Self { supervisor: Some((reporter, stop)), ..self }
    }

    /// Whether the location is a whole bucket or a continuous backup. With a key that may only
    /// upload, the latter goes undetected.
    pub(crate) async fn is_prefix(&self) -> anyhow::Result<bool> {
        if self.prefix.as_ref().is_empty() {
            return Ok(true);
        }
        match if_found(self.get(MANIFEST, 0, MANIFEST_SIZE_BYTES_MAX).await) {
            Err(error) if error.kind == DiskErrorKind::Denied => Ok(false),
            found => Ok(found?.is_some()),
        }
    }

    /// Whether the location is known to be one object. A policy for a prefix may deny reading the
    /// object with the prefix's own name.
    pub(super) async fn is_object(&self) -> bool {
        matches!(self.size("").await, Ok(Some(_)))
    }

    pub(super) fn key(&self, name: &str) -> Key {
        name.split_terminator('/').fold(self.prefix.clone(), Key::join)
    }

    pub(crate) fn url(&self, name: &str) -> String {
        format!("s3://{}/{}", self.bucket, self.key(name))
    }

    pub(super) fn error(&self, operation: &'static str, name: &str, detail: &str) -> DiskError {
        let path = self.url(name);
        let detail = detail.to_owned();
        DiskError { kind: DiskErrorKind::Failed, operation, path, detail }
    }

    /// Sends a request that transfers about `size_bytes`, and that is safe to repeat. A failed
    /// precondition has the kind `Locked`.
    pub(super) async fn request<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        operation: &'static str,
        name: &str,
        size_bytes: u64,
        send: impl Fn() -> F,
    ) -> Result<T> {
        let first_timeout = TIMEOUT_MIN + Duration::from_secs(size_bytes / BYTES_PER_S_MIN);
        let mut attempt_count = 0;
        let mut timeout_count = 0;
        loop {
            let timeout = first_timeout * (1 << timeout_count.min(TIMEOUT_COUNT_MAX));
            let (kind, mut detail) = match tokio::time::timeout(timeout, send()).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => classify(&error),
                Err(_) => {
                    timeout_count += 1;
                    (None, format!("no response within {} s", timeout.as_secs()))
                }
            };
            if operation == "write" && kind == Some(DiskErrorKind::Failed) {
                let advice = settings::checksum_advice(&detail, self.sends_checksums);
                detail.extend(advice);
            }
            if !self.has_keys {
                detail += " (AWS_ACCESS_KEY_ID is not set, so the machine's role is used)";
            }
            let error = self.error(operation, name, &detail);
            if let Some(kind) = kind {
                return Err(DiskError { kind, ..error });
            }
            attempt_count += 1;
            match &self.supervisor {
                Some((reporter, stop)) if !stop.is_cancelled() => {
                    if attempt_count % 30 == 3 {
                        reporter.warn(&format!("the bucket is unavailable; retrying: {error}"));
                    }
                }
                None if attempt_count < ATTEMPT_COUNT_MAX && timeout_count < TIMEOUT_COUNT_MAX => {}
                _ => return Err(error),
            }
            // Even an empty pause would make the order of a test's requests depend on a timer.
            if !cfg!(test) {
                tokio::time::sleep(PAUSE_MIN * (1 << (attempt_count - 1).min(4))).await;
            }
        }
    }

    /// The size of an object, or `None` if it is missing. Some stores present a prefix as an empty
    /// object, so that counts as missing.
    pub(crate) async fn size(&self, name: &str) -> Result<Option<u64>> {
        Ok(self.head(name).await?.map(|object| object.size))
    }

    /// As [`Self::size`], with all of the object's metadata.
    pub(crate) async fn head(&self, name: &str) -> Result<Option<ObjectMeta>> {
        let key = self.key(name);
        if key.as_ref().is_empty() {
            return Ok(None);
        }
        let found = if_found(self.request("read", name, 0, || self.backend.head(&key)).await)?;
        Ok(found.filter(|object| object.size > 0))
    }

    /// Reads a whole object, and its version.
    pub(super) async fn get(
        &self,
        name: &str,
        size_bytes_usual: usize,
        size_bytes_max: usize,
    ) -> Result<(Bytes, UpdateVersion)> {
        let key = self.key(name);
        let get = || async {
            let found = self.backend.get(&key).await?;
            if found.meta.size > size_bytes_max as u64 {
                return Ok(None);
            }
            let version = UpdateVersion { e_tag: found.meta.e_tag.clone(), version: None };
            Ok(Some((found.bytes().await?, version)))
        };
        let found = self.request("read", name, size_bytes_usual as u64, get).await?;
        found.ok_or_else(|| self.error("read", name, "the object is too large to be from kvraft"))
    }

    pub(super) async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        let key = self.key(name);
        let size = range.end - range.start;
        let get = || self.backend.get_range(&key, range.clone());
        let bytes = self.request("read", name, size, get).await?;
        let is_complete = bytes.len() as u64 == size;
        is_complete.then_some(bytes).ok_or_else(|| self.error("read", name, "it is truncated"))
    }

    pub(super) async fn put(
        &self,
        name: &str,
        body: Bytes,
        mode: PutMode,
    ) -> Result<UpdateVersion> {
        let key = self.key(name);
        let put = || self.backend.put_opts(&key, body.clone().into(), mode.clone().into());
        Ok(self.request("write", name, body.len() as u64, put).await?.into())
    }

    /// Deletes objects, which need not exist.
    pub(super) async fn delete(&self, names: impl IntoIterator<Item = String>) -> Result<()> {
        let mut pages = stream::iter(names).chunks(PAGE_COUNT_MAX);
        while let Some(page) = pages.next().await {
            self.delete_page(&page).await?;
        }
        Ok(())
    }

    async fn delete_page(&self, names: &[String]) -> Result<()> {
        let delete = || async {
            let keys: Vec<_> = names.iter().map(|name| Ok(self.key(name))).collect();
            let mut outcomes = self.backend.delete_stream(stream::iter(keys).boxed());
            while let Some(outcome) = outcomes.next().await {
                if !matches!(outcome, Err(Error::NotFound { .. })) {
                    outcome?;
                }
            }
            Ok(())
        };
        self.request("delete", &names[0], DELETION_SIZE_BYTES, delete).await
    }
}

pub(super) fn if_found<T>(outcome: Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(error) if error.kind == DiskErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Returns the kind of a permanent failure, or `None` if a retry may succeed, and a description.
fn classify(error: &Error) -> (Option<DiskErrorKind>, String) {
    let failed = causes(error).find_map(|cause| cause.downcast_ref::<RetryError>());
    let status = failed.and_then(RetryError::status);
    let field = |name: &str| {
        let (_, rest) = failed?.body()?.split_once(&format!("<{name}>"))?;
        let text = rest.split('<').next()?.trim_end_matches('.');
        Some(text.chars().filter(|it| !it.is_control()).take(500).collect::<String>())
    };
    let code = field("Code");
    let kind = match (error, status.map(|status| status.as_u16()), code.as_deref()) {
        (_, Some(501), _) | (_, _, Some("NoSuchBucket")) => Some(DiskErrorKind::Failed),
        // 409 is a conflict with a concurrent request. Completing an upload can fail with 200.
        (_, Some(408 | 409 | 429 | 500..), _)
        | (_, _, Some("RequestTimeout" | "InternalError" | "SlowDown" | "ServiceUnavailable"))
        | (Error::Generic { .. }, None, _) => None,
        (Error::NotFound { .. }, ..) => Some(DiskErrorKind::NotFound),
        (Error::AlreadyExists { .. } | Error::Precondition { .. }, ..) => {
            Some(DiskErrorKind::Locked)
        }
        (Error::PermissionDenied { .. }, ..) | (_, Some(401 | 403), _) => {
            Some(DiskErrorKind::Denied)
        }
        _ => Some(DiskErrorKind::Failed),
    };
    let summary = status.map_or_else(|| root_cause(error), |status| status.to_string());
    let parts: Vec<_> = iter::once(summary).chain(code).chain(field("Message")).collect();
    let advice = match (kind, failed, status) {
        (Some(DiskErrorKind::Denied), ..) => ". Check the credentials and their permissions",
        (None, Some(_), None) => ". Check AWS_ENDPOINT_URL, AWS_REGION and AWS_CA_BUNDLE",
        _ => "",
    };
    (kind, parts.join(": ") + advice)
}

fn causes<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    iter::successors(Some(error), |error| (*error).source())
}

/// The innermost message. The library's outer ones repeat it.
pub(super) fn root_cause(error: &Error) -> String {
    causes(error).last().map(ToString::to_string).unwrap_or_default()
}
