//! Opens a backup for reading, from a local path or an `s3://` URL.

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use kvraft_backup::archive::{Archive, Chosen};
use kvraft_server::RealDisk;

use crate::{
    Reporter,
    advice::Request,
    bucket::{BucketDisk, MANIFEST, Store, block_on},
    file,
    restore::{point, source::Source},
    unpack::unpack,
};

pub(crate) struct Location<'a> {
    request: Request<'a>,
    kind: Kind,
    /// The files, if this is a continuous backup.
    pub(crate) archive: Option<Archive>,
}

enum Kind {
    Local,
    Object { store: Store, size_bytes: u64, modified_ms: Option<u64> },
    Prefix { store: Store, disk: BucketDisk },
}

impl<'a> Location<'a> {
    pub(crate) fn open(request: Request<'a>) -> Result<Self> {
        let path = request.path;
        let Some(store) = Store::open(path)? else { return Self::open_local(request) };
        let disk = match BucketDisk::inspect(&store)? {
            Some(disk) => disk,
            None => match block_on(store.head(""))? {
                Some(object) => {
                    let modified_ms = u64::try_from(object.last_modified.timestamp_millis()).ok();
                    let kind = Kind::Object { store, size_bytes: object.size, modified_ms };
                    return Ok(Self { request, kind, archive: None });
                }
                None => BucketDisk::inspect_copy(&store)?,
            },
        };
        let disk = disk.with_spool()?;
        let archive = Archive::open(&disk)?;
        ensure!(!archive.is_empty(), "{}: no backup has this name or prefix", path.display());
        Ok(Self { request, kind: Kind::Prefix { store, disk }, archive: Some(archive) })
    }

    fn open_local(request: Request<'a>) -> Result<Self> {
        let path = request.path;
        if !file::is_directory(path)? {
            return Ok(Self { request, kind: Kind::Local, archive: None });
        }
        let archive = Archive::open(&RealDisk::inspect_folder(path)?)?;
        let archive = Some(archive).filter(|archive| !archive.is_empty());
        let has_manifest = file::metadata(&path.join(MANIFEST))?.is_some_and(|it| it.is_file());
        ensure!(
            archive.is_some() || !has_manifest || file::metadata(&path.join("member"))?.is_some(),
            "{} is a copy of a backup in a bucket: upload it to a bucket again, or restore one of \
             its `base-` files",
            path.display()
        );
        Ok(Self { request, kind: Kind::Local, archive })
    }

    /// Selects the requested state of a continuous backup, and returns it with its warnings.
    pub(crate) fn choose(&self, approximate_auth: bool) -> Result<Option<(Chosen<'_>, String)>> {
        let Some(archive) = &self.archive else { return Ok(None) };
        let lost = match &self.kind {
            Kind::Prefix { disk, .. } => disk.find_lost_manifest()?,
            Kind::Local | Kind::Object { .. } => None,
        };
        let choice = point::choose(archive, self.request, approximate_auth);
        let choice = choice.with_context(|| self.describe());
        let Some(lost) = lost else { return choice.map(|it| Some((it.changes, it.notes))) };

        // Without its newest commits, the archive ends too early. Its earlier states are exact.
        let problem = format!("{lost} is missing, so the backup may lack its newest changes");
        let choice =
            choice.map_err(|error| anyhow!("{problem}. Without that object: {error:#}"))?;
        if self.request.point.is_none() {
            let advice = self.request.advise_revision(choice.changes.revision());
            bail!("{problem}. Put that object back, or {advice}");
        }
        Ok(Some((choice.changes, format!("{}Warning: {problem}.\n", choice.notes))))
    }

    /// The context for an error that has just occurred.
    pub(crate) fn describe(&self) -> String {
        match &self.kind {
            Kind::Prefix { disk, .. } => disk.describe(),
            Kind::Local | Kind::Object { .. } => self.request.path.display().to_string(),
        }
    }

    /// Keeps no copy of further changes from a bucket, because the caller will read them only once.
    pub(crate) fn stop_spooling(&self) {
        if let Kind::Prefix { disk: BucketDisk { spool: Some(spool), .. }, .. } = &self.kind {
            spool.lock().stop();
        }
    }

    /// Opens this base of a continuous backup, or else the backup itself. An object is downloaded,
    /// and a compressed file is unpacked.
    pub(crate) fn source(
        &self,
        base: Option<String>,
        reporter: &dyn Reporter,
    ) -> Result<Source<'a>> {
        let mut source = self.fetch(base, reporter)?;
        let unpacked = unpack(source.file, reporter);
        source.file = unpacked.with_context(|| source.path.display().to_string())?;
        Ok(source)
    }

    fn fetch(&self, base: Option<String>, reporter: &dyn Reporter) -> Result<Source<'a>> {
        let mut request = self.request;
        if base.is_none() {
            // `kvraft restore` selects no state in a snapshot, so advice must not include one.
            request.point = None;
        }
        let download = |store: &Store, name: &str, size_bytes, modified_ms| {
            let file = block_on(store.download(name, size_bytes, reporter))?;
            Ok(Source::downloaded(store.url(name), file, modified_ms, request))
        };
        match (&self.kind, base) {
            (Kind::Local, Some(base)) => Source::open(&request.path.join(base), request),
            (Kind::Local, None) => Source::open(request.path, request),
            (Kind::Object { store, size_bytes, modified_ms }, _) => {
                download(store, "", *size_bytes, *modified_ms)
            }
            (Kind::Prefix { store, disk }, base) => {
                let base = base.unwrap_or_default();
                let (name, size_bytes) = disk.object_of(&base)?;
                // The bases of an uploaded folder have no time.
                let saved_ms = Some(disk.saved_ms(&base)?).filter(|saved_ms| *saved_ms > 0);
                download(store, &name, size_bytes, saved_ms)
            }
        }
    }
}
