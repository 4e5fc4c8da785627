//! The files of one manifest as a [`Disk`], with only the operations that an archive uses.
//!
//! Changes stay in memory, and a sync does nothing: they become durable together when
//! [`BucketWriter::update`](super::BucketWriter::update) returns.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use anyhow::ensure;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvraft_base::{Disk, DiskError, DiskErrorKind, DiskFile};
use parking_lot::Mutex;

use super::{
    Store, block_on,
    manifest::{FileEntry, HEAD_SIZE_BYTES_MAX, MANIFEST, Manifest, Run, parse_object},
    store::{Result, if_found},
};

/// The largest object of a changes file.
pub(super) const PIECE_SIZE_BYTES_MAX: usize = 1 << 20;
pub(super) const PIECES_IN_FLIGHT: usize = 16;

/// A file, which outlives its name while it is open.
pub(super) type SharedEntry = Arc<Mutex<FileEntry>>;

#[derive(Debug, Default)]
pub(super) struct Directory {
    pub(super) files: BTreeMap<String, SharedEntry>,
    /// The files that were removed since the last commit.
    pub(super) removed: Vec<(String, SharedEntry)>,
    /// The first object that a read has not found.
    missing: Option<String>,
}

impl Directory {
    pub(super) fn insert(&mut self, name: &str, entry: SharedEntry) {
        let replaced = self.files.insert(name.to_owned(), entry);
        self.removed.extend(replaced.map(|entry| (name.to_owned(), entry)));
    }
}

/// Lock `directory` before a file's entry, and hold neither during a request.
#[derive(Clone, Debug)]
pub(crate) struct BucketDisk {
    pub(super) store: Store,
    pub(super) directory: Arc<Mutex<Directory>>,
}

impl BucketDisk {
    pub(super) fn new(store: Store, files: BTreeMap<String, FileEntry>) -> Self {
        let files = files.into_iter().map(|(name, entry)| (name, Arc::new(entry.into()))).collect();
        Self { store, directory: Arc::new(Directory { files, ..Directory::default() }.into()) }
    }

    /// Opens the last commit for reading. Returns `None` if the prefix has no manifest.
    pub(crate) fn inspect(store: &Store) -> anyhow::Result<Option<Self>> {
        Ok(block_on(Manifest::read(store))?.map(|(it, _)| Self::new(store.clone(), it.files)))
    }

    /// Opens a prefix without a manifest for reading, as the copy of a backup's folder.
    pub(crate) fn inspect_copy(store: &Store) -> anyhow::Result<Self> {
        let (mut files, mut has_pieces) = (BTreeMap::<_, FileEntry>::new(), false);
        block_on(store.list(async |page| {
            for (name, size_bytes) in page {
                let run = Run { epoch: 0, first: 0, count: 1 };
                match parse_object(&name) {
                    Some(_) => has_pieces = true,
                    None => files.entry(name).or_default().extend(run, size_bytes),
                }
            }
            Ok(())
        }))?;
        ensure!(
            !has_pieces,
            "{} is missing. A `base-` object can still be restored by its full name",
            store.url(MANIFEST)
        );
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

    fn entry(&self, name: &str) -> Result<SharedEntry> {
        self.directory.lock().files.get(name).cloned().ok_or_else(|| self.not_found(name))
    }

    fn not_found(&self, name: &str) -> DiskError {
        let error = self.store.error("open", name, "the manifest has no such file");
        DiskError { kind: DiskErrorKind::NotFound, ..error }
    }

    fn require(&self, is_supported: bool, operation: &'static str, name: &str) -> Result<()> {
        let error = || self.store.error(operation, name, "not possible in a bucket");
        is_supported.then_some(()).ok_or_else(error)
    }
}

impl Disk for BucketDisk {
    fn handle(&self) -> Box<dyn Disk> {
        Box::new(self.clone())
    }

    fn open(&self, name: &str) -> Result<Box<dyn DiskFile>> {
        Ok(Box::new(BucketFile { disk: self.clone(), name: name.into(), entry: self.entry(name)? }))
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
        let mut directory = self.directory.lock();
        let removed = directory.files.remove_entry(name).ok_or_else(|| self.not_found(name))?;
        directory.removed.push(removed);
        Ok(())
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
}

impl BucketFile {
    /// Passes pieces of the body that cover `range` to `take`, each with its offset in the body.
    /// Stops at a missing object.
    async fn read_body(
        &self,
        entry: &FileEntry,
        range: Range<u64>,
        mut take: impl FnMut(u64, &[u8]),
    ) -> Result<()> {
        let (store, range, size) = (&self.disk.store, &range, PIECE_SIZE_BYTES_MAX);
        // The sizes of pieces are not recorded, so reading starts at the first one. An archive
        // reads changes files from their start anyway.
        let is_one_object = matches!(entry.runs[..], [Run { count: 1, .. }]);
        let get = |object: String| async move {
            let bytes = match is_one_object {
                true => store.get_range(&object, range.clone()).await,
                false => store.get(&object, size, size).await.map(|(bytes, _)| bytes),
            };
            Result::Ok((if_found(bytes)?, object))
        };
        let in_flight = if range.end == entry.body_size_bytes { PIECES_IN_FLIGHT } else { 1 };
        let mut pieces = stream::iter(entry.objects(&self.name)).map(get).buffered(in_flight);
        let mut offset = if is_one_object { range.start } else { 0 };
        while offset < range.end
            && let Some((bytes, object)) = pieces.try_next().await?
        {
            let Some(bytes) = bytes else {
                self.disk.directory.lock().missing.get_or_insert(object);
                break;
            };
            take(offset, &bytes);
            offset += bytes.len() as u64;
        }
        Ok(())
    }
}

impl DiskFile for BucketFile {
    /// From a missing object on, the body reads as zeroes. These fail the archive's checksums, and
    /// the changes before them can still be restored.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let (entry, end) = (self.entry.lock().clone(), offset.saturating_add(buffer.len() as u64));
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
        if !range.is_empty() {
            block_on(self.read_body(&entry, range, |at, bytes| copy(body_offset + at, bytes)))?;
        }
        copy(body_offset + entry.body_size_bytes, &entry.tail);
        Ok(())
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
