//! One process's connection to a bucket in memory, with seeded faults. A request yields before
//! and after it takes effect.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream::BoxStream,
};
use kvraft_base::Prng;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartId, MultipartUpload,
    ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions,
    PutPayload, PutResult, Result,
    list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore},
    memory::InMemory,
    multipart::{MultipartStore, PartId},
    path::Path,
};
use parking_lot::Mutex;
use tokio::task::yield_now;

#[derive(Clone)]
pub(super) struct Faulty {
    objects: Arc<InMemory>,
    pub(super) faults: Arc<Mutex<Faults>>,
}

#[derive(Default)]
pub(super) struct Faults {
    /// `None` for a connection that loses no request.
    prng: Option<Prng>,
    /// The number of requests after which the process counts as killed.
    pub(super) request_count_max: u64,
    pub(super) read_bytes: u64,
    pub(super) quirk: Option<Quirk>,
    /// Requests that have failed for their sender, and may still arrive.
    pub(super) delayed: Vec<BoxFuture<'static, ()>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quirk {
    IgnoresConditions,
    /// Sends ETags in quotes, but matches them only without.
    MatchesUnquotedETags,
    ListsInReverse,
    DeniesReads,
}

impl Faulty {
    pub(super) fn new(objects: &Arc<InMemory>, seed: u64) -> Self {
        let link = Self::reliable(objects, None);
        link.faults.lock().prng = Some(Prng::new(seed));
        link
    }

    pub(super) fn reliable(objects: &Arc<InMemory>, quirk: Option<Quirk>) -> Self {
        let faults = Faults { request_count_max: u64::MAX, quirk, ..Faults::default() };
        Self { objects: Arc::clone(objects), faults: Arc::new(faults.into()) }
    }

    fn has(&self, quirk: Quirk) -> bool {
        self.faults.lock().quirk == Some(quirk)
    }

    async fn send<T: 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        path: &Path,
        request: impl FnOnce(Arc<InMemory>, Path) -> F,
    ) -> Result<T> {
        let failure = || Error::Generic { store: "faulty", source: "injected failure".into() };
        let request = request(Arc::clone(&self.objects), path.clone());
        let fault = {
            let mut faults = self.faults.lock();
            faults.request_count_max =
                faults.request_count_max.checked_sub(1).ok_or_else(failure)?;
            let bound = if faults.request_count_max == 0 { 3 } else { 16 };
            faults.prng.as_mut().map(|prng| prng.below(bound))
        };
        yield_now().await;
        let mut response = Err(failure());
        match fault {
            Some(0) => {}
            Some(1) => drop(request.await),
            Some(2) => self.faults.lock().delayed.push(request.map(drop).boxed()),
            _ => response = request.await,
        }
        yield_now().await;
        response
    }
}

impl fmt::Debug for Faulty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty")
    }
}

impl fmt::Display for Faulty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

#[async_trait]
impl ObjectStore for Faulty {
    async fn put_opts(&self, path: &Path, body: PutPayload, opts: PutOptions) -> Result<PutResult> {
        let mut opts =
            if self.has(Quirk::IgnoresConditions) { PutOptions::default() } else { opts };
        if let PutMode::Update(version) = &mut opts.mode
            && self.has(Quirk::MatchesUnquotedETags)
        {
            version.e_tag = version.e_tag.take().map(|it| format!("\"{it}\""));
        }
        self.send(path, |it, path| async move { it.put_opts(&path, body, opts).await }).await
    }

    async fn get_opts(&self, path: &Path, opts: GetOptions) -> Result<GetResult> {
        if self.has(Quirk::DeniesReads) {
            return Err(Error::PermissionDenied { path: path.to_string(), source: "403".into() });
        }
        let got = self.send(path, |it, path| async move { it.get_opts(&path, opts).await }).await?;
        self.faults.lock().read_bytes += got.range.end - got.range.start;
        Ok(got)
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let delete = |it: Arc<InMemory>, last| async move {
            for path in paths.collect::<Vec<_>>().await {
                it.delete(&path?).await?;
            }
            Ok(last)
        };
        async move { this.send(&Path::default(), delete).await }.into_stream().boxed()
    }

    fn list(&self, _: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        unreachable!("listings are read in pages")
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        unreachable!("uploads use `MultipartStore`")
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        unreachable!("listings are read in pages")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("objects are never copied")
    }
}

#[async_trait]
impl PaginatedListStore for Faulty {
    async fn list_paginated(
        &self,
        start: Option<&str>,
        options: PaginatedListOptions,
    ) -> Result<PaginatedListResult> {
        let list = |it: Arc<InMemory>, _| it.list(None).try_collect::<Vec<_>>();
        let mut objects = self.send(&Path::default(), list).await?;
        let is_reversed = self.has(Quirk::ListsInReverse);
        objects.retain(|object| {
            let key = object.location.as_ref();
            let follows = |last: &str| if is_reversed { key < last } else { key > last };
            key.starts_with(start.unwrap()) && options.page_token.as_deref().is_none_or(follows)
        });
        objects.retain(|object| Some(object.location.as_ref()) > options.offset.as_deref());
        if is_reversed {
            objects.reverse();
        }
        let count = options.max_keys.unwrap_or(1000);
        let page_token = (objects.len() > count).then(|| objects[count - 1].location.to_string());
        objects.truncate(count);
        let result =
            ListResult { objects, common_prefixes: Vec::new(), extensions: options.extensions };
        Ok(PaginatedListResult { result, page_token })
    }
}

#[async_trait]
impl MultipartStore for Faulty {
    async fn create_multipart(&self, path: &Path) -> Result<MultipartId> {
        self.send(path, |it, path| async move { it.create_multipart(&path).await }).await
    }

    async fn put_part(
        &self,
        path: &Path,
        id: &MultipartId,
        index: usize,
        body: PutPayload,
    ) -> Result<PartId> {
        let id = id.clone();
        self.send(path, |it, path| async move { it.put_part(&path, &id, index, body).await }).await
    }

    /// The response is always lost.
    async fn complete_multipart(
        &self,
        path: &Path,
        id: &MultipartId,
        parts: Vec<PartId>,
    ) -> Result<PutResult> {
        let id = id.clone();
        self.send(path, |it, path| async move { it.complete_multipart(&path, &id, parts).await })
            .await?;
        Err(Error::Generic { store: "faulty", source: "lost response".into() })
    }

    async fn abort_multipart(&self, path: &Path, id: &MultipartId) -> Result<()> {
        self.objects.abort_multipart(path, id).await
    }
}
