//! The manifest, which describes all files of a continuous backup in a bucket.
//!
//! ```text
//! manifest  magic, version, cluster, epoch, nonce, status, list of files,
//!           since version 2: number and list of retired files, checksum of the above
//! marker    magic, version, checksum of the above
//! file      name, time saved, size of head, head without trailing zeroes, size of body,
//!           list of runs, tail
//! run       epoch, first number, count
//! ```

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use kvraft_backup::archive::is_archive_file;
use kvraft_base::{Reader, Writer, checksum};

pub(crate) const MANIFEST: &str = "manifest";
pub(super) const NUMBER_MAX: u64 = 999_999_999_999_999_999;
pub(super) const MANIFEST_SIZE_BYTES_MAX: usize = 64 << 20;
/// The part of a file that can be rewritten: the header sector of a changes file.
pub(super) const HEAD_SIZE_BYTES_MAX: usize = 512;
const MAGIC: u64 = u64::from_le_bytes(*b"kvraftMF");
const LEGACY_VERSION: u32 = 1;
const VERSION: u32 = 2;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Manifest {
    pub(super) cluster: u64,
    /// Counts the processes that have written this backup.
    pub(super) epoch: u64,
    /// A random number, by which a writer recognizes its commit after a lost response.
    pub(super) nonce: u64,
    pub(super) status: Status,
    pub(super) files: BTreeMap<String, FileEntry>,
    /// The position among the commits, or 0 in format 1.
    pub(super) number: u64,
    /// Removed files, whose objects a reader of an earlier manifest may still need.
    pub(super) retired: Vec<(String, FileEntry)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Status {
    /// The writer may still be running.
    #[default]
    Running = 0,
    /// The cluster has lost the saved history, so only a successor may continue the backup.
    Closed = 1,
    /// The writer has made its last commit.
    Stopped = 2,
}

/// A file, whose bytes are `head`, then the body in the objects of `runs`, then `tail`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FileEntry {
    /// The time of a base's upload or a retired file's removal, in milliseconds since 1970.
    pub(super) saved_ms: u64,
    pub(super) head: Vec<u8>,
    pub(super) body_size_bytes: u64,
    pub(super) runs: Vec<Run>,
    /// Bytes that are too few for an object of their own.
    pub(super) tail: Vec<u8>,
}

/// Objects with consecutive numbers. Epoch 0 stands for one object that has the file's own name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) epoch: u64,
    pub(super) first: u64,
    pub(super) count: u64,
}

impl Run {
    pub(super) fn objects(self, file: &str) -> impl Iterator<Item = String> {
        (self.first..self.first + self.count).map(move |number| self.object(file, number))
    }

    pub(super) fn object(self, file: &str, number: u64) -> String {
        match self.epoch {
            0 => file.to_owned(),
            epoch => format!("{file}.{epoch}.{number}"),
        }
    }
}

/// Splits an object's name into its file, epoch and number. Returns `None` for foreign objects.
pub(super) fn parse_object(name: &str) -> Option<(&str, u64, u64)> {
    let (rest, number) = name.rsplit_once('.')?;
    let (file, epoch) = rest.rsplit_once('.').filter(|(file, _)| is_archive_file(file))?;
    Some((file, epoch.parse().ok()?, number.parse().ok()?))
}

impl FileEntry {
    pub(super) fn size_bytes(&self) -> u64 {
        self.body_size_bytes + (self.head.len() + self.tail.len()) as u64
    }

    pub(super) fn objects(&self, file: &str) -> impl Iterator<Item = String> {
        self.runs.iter().flat_map(move |run| run.objects(file))
    }

    /// Whether this object is part of the body.
    pub(super) fn has(&self, epoch: u64, number: u64) -> bool {
        let mut runs = self.runs.iter().filter(|run| run.epoch == epoch);
        runs.any(|run| (run.first..run.first + run.count).contains(&number))
    }

    /// A copy with only the body.
    pub(super) fn body(&self) -> Self {
        Self { body_size_bytes: self.body_size_bytes, runs: self.runs.clone(), ..Self::default() }
    }

    /// Appends objects to the body.
    pub(super) fn extend(&mut self, run: Run, size_bytes: u64) {
        self.body_size_bytes += size_bytes;
        match self.runs.last_mut() {
            Some(last) if (last.epoch, last.first + last.count) == (run.epoch, run.first) => {
                last.count += run.count;
            }
            _ => self.runs.push(run),
        }
    }

    fn encode(&self, writer: &mut Writer) {
        let used = self.head.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        writer.u64(self.saved_ms).count(self.head.len()).bytes(&self.head[..used]);
        writer.u64(self.body_size_bytes).count(self.runs.len());
        for run in &self.runs {
            writer.u64(run.epoch).u64(run.first).u64(run.count);
        }
        writer.bytes(&self.tail);
    }

    fn decode(reader: &mut Reader) -> Result<Self> {
        let saved_ms = number(reader, "time")?;
        let head_size = reader.u32("size of head")? as usize;
        ensure!(head_size <= HEAD_SIZE_BYTES_MAX, "a file's head is too large");
        let mut head = reader.bytes("head")?.to_vec();
        head.resize(head_size, 0);
        let body_size_bytes = number(reader, "size of body")?;
        let mut runs = Vec::new();
        for _ in 0..reader.count("runs", 24)? {
            let epoch = number(reader, "epoch")?;
            let first = number(reader, "first number")?;
            runs.push(Run { epoch, first, count: number(reader, "count")? });
        }
        Ok(Self { saved_ms, head, body_size_bytes, runs, tail: reader.bytes("tail")?.to_vec() })
    }
}

/// Reads a number that is small enough for sums not to overflow.
fn number(reader: &mut Reader, what: &'static str) -> Result<u64> {
    Some(reader.u64(what)?).filter(|it| *it < 1 << 48).with_context(|| format!("invalid {what}"))
}

fn decode_files(reader: &mut Reader) -> Result<Vec<(String, FileEntry)>> {
    let mut files = Vec::new();
    for _ in 0..reader.count("files", 36)? {
        let name = String::from_utf8(reader.bytes("name")?.to_vec())?;
        files.push((name, FileEntry::decode(reader)?));
    }
    Ok(files)
}

/// Encodes an object whose fields `write` adds.
fn seal(version: u32, write: impl FnOnce(&mut Writer)) -> Bytes {
    let mut writer = Writer::new();
    write(writer.u64(MAGIC).u32(version));
    let sum = checksum(writer.as_slice());
    writer.u32(sum);
    writer.finish()
}

impl Manifest {
    /// The object that states only the format.
    pub(super) fn marker() -> Bytes {
        seal(VERSION, |_| {})
    }

    pub(super) fn is_legacy(&self) -> bool {
        self.number == 0
    }

    /// Whether an earlier writer left this object behind, so that no later manifest can list it.
    pub(super) fn is_orphan(&self, object: &str) -> bool {
        let Some((file, epoch, number)) = parse_object(object) else { return false };
        let retired = self.retired.iter().filter(|(name, _)| name == file).map(|(_, it)| it);
        let mut entries = self.files.get(file).into_iter().chain(retired);
        epoch < self.epoch && !entries.any(|entry| entry.has(epoch, number))
    }

    pub(super) fn encode(&self) -> Bytes {
        let version = if self.is_legacy() { LEGACY_VERSION } else { VERSION };
        seal(version, |writer| {
            writer.u64(self.cluster).u64(self.epoch).u64(self.nonce);
            writer.u8(self.status as u8).count(self.files.len());
            for (name, file) in &self.files {
                file.encode(writer.bytes(name.as_bytes()));
            }
            if version == LEGACY_VERSION {
                return;
            }
            writer.u64(self.number).count(self.retired.len());
            for (name, file) in &self.retired {
                file.encode(writer.bytes(name.as_bytes()));
            }
        })
    }

    /// Returns `None` for the [marker](Self::marker).
    pub(super) fn decode(bytes: &Bytes) -> Result<Option<Self>> {
        if *bytes == Self::marker() {
            return Ok(None);
        }
        let is_intact = |(body, sum): &(&[u8], &[u8; 4])| {
            body.starts_with(&MAGIC.to_le_bytes()) && checksum(body).to_le_bytes() == **sum
        };
        let (body, _) = bytes.split_last_chunk().filter(is_intact).context(
            "the object is damaged, or not from kvraft. A `base-` object can still be restored by \
             its full name",
        )?;
        let mut reader = Reader::new(bytes.slice(size_of_val(&MAGIC)..body.len()));
        let version = reader.u32("version")?;
        ensure!(
            matches!(version, LEGACY_VERSION | VERSION),
            "format {version} needs a newer kvraft"
        );
        let cluster = reader.u64("cluster")?;
        let epoch = number(&mut reader, "epoch")?;
        let nonce = reader.u64("nonce")?;
        let status = match reader.u8("status")? {
            0 => Status::Running,
            1 => Status::Closed,
            2 if version == VERSION => Status::Stopped,
            _ => bail!("invalid status"),
        };
        let files = decode_files(&mut reader)?.into_iter().collect();
        let mut manifest = Self { cluster, epoch, nonce, status, files, ..Self::default() };
        if version == VERSION {
            manifest.number = reader.u64("number")?;
            ensure!((1..NUMBER_MAX).contains(&manifest.number), "invalid number");
            manifest.retired = decode_files(&mut reader)?;
        }
        reader.finish()?;
        Ok(Some(manifest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_stable_and_mutations_never_panic() {
        let head = vec![1, 0];
        let runs = vec![Run { epoch: 2, first: 5, count: 3 }];
        let file = FileEntry { saved_ms: 4, head, body_size_bytes: 9, runs, tail: vec![6] };
        let files = [("f".into(), file.clone())].into();
        let status = Status::Closed;
        let legacy =
            Manifest { cluster: 7, epoch: 3, nonce: 8, status, files, ..Manifest::default() };
        let manifest = Manifest { number: 5, retired: vec![("f".into(), file)], ..legacy.clone() };
        let body = b"kvraftMF\x01\0\0\0\x07\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0\
            \x01\x01\0\0\0\x01\0\0\0f\x04\0\0\0\0\0\0\0\x02\0\0\0\x01\0\0\0\x01\x09\0\0\0\0\0\0\0\
            \x01\0\0\0\x02\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x01\0\0\0\x06";
        let seal = |body: &[u8]| Bytes::from([body, &checksum(body).to_le_bytes()].concat());
        assert_eq!(legacy.encode(), seal(body));
        assert_eq!(Manifest::decode(&seal(body)).unwrap(), Some(legacy));
        let start = b"kvraftMF\x02\0\0\0";
        let fields = &body[12..];
        let list = &body[37..];
        let current = [&start[..], fields, b"\x05\0\0\0\0\0\0\0", list].concat();
        assert_eq!(manifest.encode(), seal(&current));
        assert_eq!(Manifest::decode(&seal(&current)).unwrap(), Some(manifest));
        assert_eq!(Manifest::decode(&seal(start)).unwrap(), None);
        assert!(Manifest::decode(&[&body[..], &[0; 4]].concat().into()).is_err());
        kvraft_fuzzing::read_mutated(&[&body[..], &current[..]], 2000, |body| {
            if let Ok(Some(manifest)) = Manifest::decode(&seal(body)) {
                std::hint::black_box(manifest.files.values().any(|file| file.has(2, 6)));
            }
        });
    }
}
