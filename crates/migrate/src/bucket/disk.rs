//! The files of one manifest as a [`Disk`], with only the operations that an archive uses.
//!
//! Changes stay in memory, and a sync does nothing: they become durable together when
//! [`BucketWriter::update`](super::BucketWriter::update) returns.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use anyhow::ensure;
use kvraft_backup::archive::is_archive_file;
use kvraft_base::{Disk, DiskError, DiskErrorKind, DiskFile};
use parking_lot::Mutex;

use super::{
    Store, block_on,
    commits::{Newest, manifest_name, manifests_missing},
    manifest::{FileEntry, HEAD_SIZE_BYTES_MAX, Run, parse_object},
    pieces::Cursor,
    receipts,
    store::Result,
};
use crate::spool::Spool;

/// The names of an archive's files start with one of these.
pub(super) const BASES: &str = "base-";
pub(super) const CHANGES: &str = "changes-";

/// A file, which outlives its name while it is open.
pub(super) type SharedEntry = Arc<Mutex<FileEntry>>;

#[derive(Debug, Default)]
pub(super) struct Directory {
    pub(super) files: BTreeMap<String, SharedEntry>,
    /// The files that were removed since the last commit.
    pub(super) removed: Vec<(String, SharedEntry)>,
    /// Bases without their object. They are committed like `files`, but hidden from the archive.
    pub(super) lost_bases: BTreeMap<String, SharedEntry>,
    /// The changes files that are known to be damaged.
    pub(super) damaged: BTreeSet<String>,
    /// The lost or damaged files that are not reported yet.
    pub(super) losses: Vec<String>,
    /// The first object that a read has not found.
    missing: Option<String>,
}

impl Directory {
    pub(super) fn insert(&mut self, name: &str, entry: SharedEntry) {
        self.remove(name);
        self.files.insert(name.to_owned(), entry);
    }

    /// Returns whether the file existed.
    pub(super) fn remove(&mut self, name: &str) -> bool {
        let removed = self.files.remove_entry(name).or_else(|| self.lost_bases.remove_entry(name));
        let Some(removed) = removed else { return false };
        self.removed.push(removed);
        self.damaged.remove(name);
        true
    }
}

/// Lock `directory` before a file's entry, and hold neither during a request.
#[derive(Clone, Debug)]
pub(crate) struct BucketDisk {
    pub(super) store: Store,
    pub(super) directory: Arc<Mutex<Directory>>,
    /// The numbered manifest from which the files were read.
    number: Option<u64>,
    /// The cluster that the inspected manifest names.
    pub(crate) cluster: Option<u64>,
    /// The copy of downloaded bytes. A writer has none, because its files change.
    pub(crate) spool: Option<Arc<Mutex<Spool>>>,
}

impl BucketDisk {
    pub(super) fn new(store: Store, files: BTreeMap<String, FileEntry>) -> Self {
        let files = files.into_iter().map(|(name, entry)| (name, Arc::new(entry.into()))).collect();
        let directory = Arc::new(Directory { files, ..Directory::default() }.into());
        Self { store, directory, number: None, cluster: None, spool: None }
    }

    /// Keeps a local copy of the bytes that are read from now on.
    pub(crate) fn with_spool(self) -> Result<Self> {
        let spool = Some(Arc::new(Mutex::new(Spool::new(&self)?)));
        Ok(Self { spool, ..self })
    }

    /// Opens the last commit for reading. Returns `None` if the prefix has no manifest.
    pub(crate) fn inspect(store: &Store) -> anyhow::Result<Option<Self>> {
        let Some(Newest { manifest, .. }) = block_on(Newest::read(store))? else { return Ok(None) };
        let number = (!manifest.is_legacy()).then_some(manifest.number);
        let cluster = Some(manifest.cluster);
        Ok(Some(Self { number, cluster, ..Self::new(store.clone(), manifest.files) }))
    }

    /// Returns the URL of a lost manifest that is newer than the inspected one.
    pub(crate) fn find_lost_manifest(&self) -> anyhow::Result<Option<String>> {
        let Some(number) = self.number else { return Ok(None) };
        let lost = block_on(receipts::find_lost_manifest(&self.store, number))?;
        Ok(lost.map(|lost| self.store.url(&manifest_name(lost))))
    }

    /// Opens a prefix without a manifest for reading, as the copy of a backup's folder.
    pub(crate) fn inspect_copy(store: &Store) -> anyhow::Result<Self> {
        let mut files = BTreeMap::<_, FileEntry>::new();
        for kind in [BASES, CHANGES] {
            let mut listing = store.list(kind);
            while let Some(page) = block_on(listing.next_page())? {
                for (name, size_bytes) in page {
                    ensure!(parse_object(&name).is_none(), manifests_missing(store));
                    if is_archive_file(&name) {
                        let run = Run { epoch: 0, first: 0, count: 1 };
                        files.entry(name).or_default().extend(run, size_bytes);
                    }
                }
            }
        }
        Ok(Self::new(store.clone(), files))
    }

    /// The name and size of the object that holds a base.
    pub(crate) fn object_of(&self, base: &str) -> Result<(String, u64)> {
        let entry = self.entry(base)?.lock().clone();
        let object = entry.objects(base).next().ok_or_else(|| self.not_found(base))?;
        Ok((object, entry.body_size_bytes))
    }

    /// The time at which a base was uploaded, in milliseconds since 1970.
    pub(crate) fn saved_ms(&self, base: &str) -> Result<u64> {
        Ok(self.entry(base)?.lock().saved_ms)
    }

    /// The location for error messages. It names a missing object, which the archive reports only
    /// as damage.
    pub(crate) fn describe(&self) -> String {
        match &self.directory.lock().missing {
            Some(object) => format!("{} is missing", self.store.url(object)),
            None => self.store.url(""),
        }
    }

    pub(super) fn entry(&self, name: &str) -> Result<SharedEntry> {
        self.directory.lock().files.get(name).cloned().ok_or_else(|| self.not_found(name))
    }

    fn not_found(&self, name: &str) -> DiskError {
        let error = self.store.error("open", name, "the manifest has no such file");
        DiskError { kind: DiskErrorKind::NotFound, ..error }
    }

    fn require(&self, is_supported: bool, operation: &'static str, name: &str) -> Result<()> {
        if !is_supported {
            return Err(self.store.error(operation, name, "not possible in a bucket"));
        }
        Ok(())
    }
}

impl Disk for BucketDisk {
    fn handle(&self) -> Box<dyn Disk> {
        Box::new(self.clone())
    }

    fn open(&self, name: &str) -> Result<Box<dyn DiskFile>> {
        let entry = self.entry(name)?;
        let cursor = Mutex::default();
        Ok(Box::new(BucketFile { disk: self.clone(), name: name.into(), entry, cursor }))
    }

    fn create(&self, name: &str) -> Result<Box<dyn DiskFile>> {
        self.directory.lock().insert(name, SharedEntry::default());
        self.open(name)
    }

    fn create_dir(&self, name: &str) -> Result<()> {
        self.require(false, "create directory", name)
    }

    fn rename(&self, source: &str, target: &str) -> Result<()> {
        let entry = self.entry(source)?;
        // Objects are named after their file.
        self.require(entry.lock().runs.is_empty(), "rename", source)?;
        let mut directory = self.directory.lock();
        directory.files.remove(source);
        directory.insert(target, entry);
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<()> {
        let is_removed = self.directory.lock().remove(name);
        if is_removed { Ok(()) } else { Err(self.not_found(name)) }
    }

    fn list(&self, _: &str) -> Result<Vec<String>> {
        Ok(self.directory.lock().files.keys().cloned().collect())
    }

    fn sync_dir(&self, _: &str) -> Result<()> {
        Ok(())
    }
}

#[derive(Debug)]
struct BucketFile {
    disk: BucketDisk,
    name: String,
    entry: SharedEntry,
    cursor: Mutex<Cursor>,
}

impl BucketFile {
    /// From a missing object on, the body reads as zeroes. These fail the archive's checksums, and
    /// the changes before them can still be restored.
    fn download(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let entry = self.entry.lock();
        let end = offset.saturating_add(buffer.len() as u64);
        if end > entry.size_bytes() {
            return Err(self.disk.store.error("read", &self.name, "the file is too short"));
        }
        buffer.fill(0);
        let mut copy = |at: u64, bytes: &[u8]| {
            let skip = |count: u64, size: usize| usize::try_from(count).unwrap_or(size).min(size);
            let source = &bytes[skip(offset.saturating_sub(at), bytes.len())..];
            let start = skip(at.saturating_sub(offset), buffer.len());
            let size = source.len().min(buffer.len() - start);
            buffer[start..start + size].copy_from_slice(&source[..size]);
        };
        let body_offset = entry.head.len() as u64;
        let in_body = |at: u64| at.saturating_sub(body_offset).min(entry.body_size_bytes);
        let range = in_body(offset)..in_body(end);
        copy(0, &entry.head);
        copy(body_offset + entry.body_size_bytes, &entry.tail);
        if range.is_empty() {
            return Ok(());
        }
        let body = entry.body();
        drop(entry);
        let mut cursor = self.cursor.lock();
        let take = |at, bytes: &[u8]| copy(body_offset + at, bytes);
        let missing = block_on(cursor.read(&self.disk.store, &self.name, &body, range, take))?;
        if let Some(object) = missing {
            self.disk.directory.lock().missing.get_or_insert(object);
        }
        Ok(())
    }
}

impl DiskFile for BucketFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let Some(spool) = &self.disk.spool else { return self.download(offset, buffer) };
        spool.lock().read_at(&self.name, offset, buffer, |at, rest| self.download(at, rest))
    }

    /// Rewrites the start of the head, or appends after the head.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        let mut entry = self.entry.lock();
        if entry.size_bytes() == 0 {
            entry.head.resize(HEAD_SIZE_BYTES_MAX, 0);
        }
        if offset == entry.size_bytes() {
            entry.tail.extend_from_slice(bytes);
        } else {
            self.disk.require(
                offset == 0 && bytes.len() <= entry.head.len(),
                "rewrite",
                &self.name,
            )?;
            entry.head[..bytes.len()].copy_from_slice(bytes);
        }
        Ok(())
    }

    fn size(&self) -> Result<u64> {
        Ok(self.entry.lock().size_bytes())
    }

    /// Commits are atomic, so no file has a torn end to cut off.
    fn set_len(&self, size: u64) -> Result<()> {
        self.disk.require(size == self.size()?, "resize", &self.name)
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }
}
