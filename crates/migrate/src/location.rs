//! Opens a backup for reading, from a local path or an `s3://` URL.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_backup::archive::Archive;
use kvraft_server::RealDisk;

use crate::{
    Reporter,
    bucket::{BucketDisk, MANIFEST, Store, block_on},
    restore::source::Source,
    spool::Spool,
    unpack::unpack,
};

pub(crate) struct Location<'a> {
    path: &'a Path,
    kind: Kind,
    /// The files, if this is a continuous backup.
    pub(crate) archive: Option<Archive>,
}

enum Kind {
    Local,
    Object { store: Store, size_bytes: u64 },
    Prefix { store: Store, disk: BucketDisk, spool: Spool },
}

impl<'a> Location<'a> {
    pub(crate) fn open(path: &'a Path) -> Result<Self> {
        let Some(store) = Store::open(path)? else { return Self::open_local(path) };
        let disk = match BucketDisk::inspect(&store)? {
            Some(disk) => disk,
            None => match block_on(store.size(""))? {
                Some(size_bytes) => {
                    let kind = Kind::Object { store, size_bytes };
                    return Ok(Self { path, kind, archive: None });
                }
                None => BucketDisk::inspect_copy(&store)?,
            },
        };
        let spool = Spool::new(&disk)?;
        let archive = Archive::open(&spool)?;
        ensure!(!archive.is_empty(), "{}: no backup has this name or prefix", path.display());
        Ok(Self { path, kind: Kind::Prefix { store, disk, spool }, archive: Some(archive) })
    }

    fn open_local(path: &'a Path) -> Result<Self> {
        let archive = path.is_dir().then(|| Archive::open(&RealDisk::inspect_folder(path)?));
        let archive = archive.transpose()?.filter(|archive| !archive.is_empty());
        ensure!(
            archive.is_some() || !path.join(MANIFEST).is_file() || path.join("member").exists(),
            "{} is a copy of a backup in a bucket: upload it to a bucket again, or restore one of \
             its `base-` files",
            path.display()
        );
        Ok(Self { path, kind: Kind::Local, archive })
    }

    /// Fails if a bucket has lost its newest commits, so that the archive ends too early.
    pub(crate) fn check_newest(&self) -> Result<()> {
        let (Kind::Prefix { disk, .. }, Some(archive)) = (&self.kind, &self.archive) else {
            return Ok(());
        };
        let Some(lost) = disk.find_lost_manifest()? else { return Ok(()) };
        let reached = archive.choose(None).with_context(|| format!("{lost} is missing"))?;
        bail!(
            "{lost} is missing, so the backup may lack its newest changes. Put that object back, \
             or use --revision {}",
            reached.revision()
        )
    }

    /// The context for an error that has just occurred.
    pub(crate) fn describe(&self) -> String {
        match &self.kind {
            Kind::Prefix { disk, .. } => disk.describe(),
            Kind::Local | Kind::Object { .. } => self.path.display().to_string(),
        }
    }

    /// Keeps no copy of further changes from a bucket, because the caller will read them only once.
    pub(crate) fn stop_spooling(&self) {
        if let Kind::Prefix { spool, .. } = &self.kind {
            spool.stop();
        }
    }

    /// Opens this base of a continuous backup, or else the backup itself. An object is downloaded,
    /// and a compressed file is unpacked.
    pub(crate) fn source(&self, base: Option<String>, reporter: &dyn Reporter) -> Result<Source> {
        let mut source = self.fetch(base, reporter)?;
        let unpacked = unpack(source.file, reporter);
        source.file = unpacked.with_context(|| source.path.display().to_string())?;
        Ok(source)
    }

    fn fetch(&self, base: Option<String>, reporter: &dyn Reporter) -> Result<Source> {
        let (store, (name, size_bytes)) = match (&self.kind, base) {
            (Kind::Local, Some(base)) => return Source::open(&self.path.join(base)),
            (Kind::Local, None) => return Source::open(self.path),
            (Kind::Object { store, size_bytes }, _) => (store, (String::new(), *size_bytes)),
            (Kind::Prefix { store, disk, .. }, base) => {
                (store, disk.object_of(&base.unwrap_or_default())?)
            }
        };
        let file = block_on(store.download(&name, size_bytes, reporter))?;
        Ok(Source::downloaded(store.url(&name), file))
    }
}
