//! One process's connection to a bucket in memory, with seeded faults.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::BoxStream};
use kvraft_base::Prng;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartId, MultipartUpload,
    ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload,
    PutResult, Result,
    memory::InMemory,
    multipart::{MultipartStore, PartId},
    path::Path,
};
use parking_lot::Mutex;

#[derive(Clone)]
pub(super) struct Faulty {
    objects: Arc<InMemory>,
    pub(super) faults: Arc<Mutex<Faults>>,
}

pub(super) struct Faults {
    prng: Prng,
    /// The number of requests after which the process counts as killed.
    pub(super) request_count_max: u64,
    pub(super) ignores_conditions: bool,
    /// Requests that have failed for their sender, and may still arrive.
    pub(super) delayed: Vec<BoxFuture<'static, ()>>,
}

impl Faulty {
    pub(super) fn new(objects: &Arc<InMemory>, seed: u64) -> Self {
        let (prng, delayed) = (Prng::new(seed), Vec::new());
        let faults =
            Faults { prng, request_count_max: u64::MAX, ignores_conditions: false, delayed };
        Self { objects: Arc::clone(objects), faults: Arc::new(faults.into()) }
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
            faults.prng.below(bound)
        };
        match fault {
            0 => {}
            1 => drop(request.await),
            2 => self.faults.lock().delayed.push(request.map(drop).boxed()),
            _ => return request.await,
        }
        Err(failure())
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
        let opts = if self.faults.lock().ignores_conditions { PutOptions::default() } else { opts };
        self.send(path, |it, path| async move { it.put_opts(&path, body, opts).await }).await
    }

    async fn get_opts(&self, path: &Path, opts: GetOptions) -> Result<GetResult> {
        self.send(path, |it, path| async move { it.get_opts(&path, opts).await }).await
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

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.objects.list(prefix)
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
