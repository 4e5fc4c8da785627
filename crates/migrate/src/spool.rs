//! Keeps the bytes read from a remote disk in a temporary file. A restore reads its changes up to
//! four times: for the time, the last revision, the metadata and the records.
//!
//! The remote files must not change. Bytes that cannot be kept are downloaded again.

use std::{collections::BTreeMap, ops::Range};

use kvraft_backup::archive::{Archive, base_name};
use kvraft_base::{Disk, DiskError, DiskFile};

use crate::file;

type Result<T> = std::result::Result<T, DiskError>;

#[derive(Debug, Default)]
pub(crate) struct Spool {
    /// `None` if no temporary file can be created.
    file: Option<Box<dyn DiskFile>>,
    size_bytes: u64,
    size_bytes_max: u64,
    /// The ranges of `file`, by remote name and offset. Sequential reads share one range.
    extents: BTreeMap<String, BTreeMap<u64, Range<u64>>>,
}

impl Spool {
    /// Creates an empty spool for the files of a continuous backup.
    pub(crate) fn new(remote: &dyn Disk) -> Result<Self> {
        let size_bytes_max = share_of(file::temporary_free_bytes().unwrap_or(0), remote)?;
        Ok(Self { file: file::temporary().ok(), size_bytes_max, ..Self::default() })
    }

    /// Keeps no further bytes.
    pub(crate) fn stop(&mut self) {
        self.size_bytes_max = 0;
    }

    /// Reads from the remote file `name`. Calls `download` from the first byte that is not kept.
    pub(crate) fn read_at(
        &mut self,
        name: &str,
        mut offset: u64,
        mut buffer: &mut [u8],
        download: impl FnOnce(u64, &mut [u8]) -> Result<()>,
    ) -> Result<()> {
        while let Some(size) = self.read(name, offset, buffer) {
            offset += size as u64;
            buffer = &mut buffer[size..];
        }
        if !buffer.is_empty() {
            download(offset, buffer)?;
            self.keep(name, offset, buffer);
        }
        Ok(())
    }

    /// Fills the start of `buffer`, and returns that size. Returns `None` if no byte is kept there.
    fn read(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Option<usize> {
        let (first, extent) = self.extents.get(name)?.range(..=offset).next_back()?;
        let start = extent.start.saturating_add(offset - first);
        let size = extent.end.saturating_sub(start).min(buffer.len() as u64);
        let size = usize::try_from(size).ok().filter(|size| *size > 0)?;
        self.file.as_ref()?.read_at(start, &mut buffer[..size]).ok()?;
        Some(size)
    }

    fn keep(&mut self, name: &str, offset: u64, bytes: &[u8]) {
        let start = self.size_bytes;
        let end = self.size_bytes + bytes.len() as u64;
        let is_written = match &self.file {
            Some(file) if end <= self.size_bytes_max => file.write_at(start, bytes).is_ok(),
            _ => false,
        };
        if !is_written {
            self.size_bytes_max = 0;
            return;
        }
        self.size_bytes = end;
        let extents = self.extents.entry(name.to_owned()).or_default();
        match extents.range_mut(..offset).next_back() {
            Some((first, last)) if last.end == start && offset - first == start - last.start => {
                last.end = end;
            }
            _ => _ = extents.insert(offset, start..end),
        }
    }
}

/// The part of the free space that a spool may use. It leaves room for a downloaded base and the
/// restored data, which may be on the same disk.
fn share_of(free_bytes: u64, remote: &dyn Disk) -> Result<u64> {
    let mut base_bytes = 0;
    for base in Archive::open(remote)?.bases() {
        base_bytes = remote.open(&base_name(*base))?.size()?.max(base_bytes);
    }
    Ok(free_bytes.saturating_sub(base_bytes.saturating_mul(2)) / 4)
}

#[cfg(test)]
mod tests {
    use kvraft_base::{Prng, Revision};
    use kvraft_simdisk::SimDisk;

    use super::*;

    #[test]
    fn largest_base_keeps_its_space() {
        let remote = SimDisk::default();
        remote.set_contents(&base_name(Revision(1)), &[0; 1000]);
        remote.set_contents(&base_name(Revision(2)), &[0; 10]);
        assert_eq!([1200, 2400].map(|free| share_of(free, &remote).unwrap()), [0, 100]);
    }

    #[test]
    fn reads_equal_the_remote_files_even_if_the_copy_is_full_or_fails() {
        let remote = SimDisk::default();
        let files = [("a", Vec::from_iter(0..40)), ("b", Vec::from_iter(100..140))];
        for (name, bytes) in &files {
            remote.set_contents(name, bytes);
        }
        for seed in 0..500 {
            let mut prng = Prng::new(seed);
            let local = SimDisk::default();
            let size_bytes_max = prng.between(0, 150);
            let file = local.create("copy").ok();
            let mut spool = Spool { file, size_bytes_max, ..Spool::default() };
            local.arm_write_failure(prng.between(1, 60));
            local.arm_read_failure(prng.between(1, 60));
            for _ in 0..60 {
                let (name, bytes) = prng.pick(&files).unwrap();
                let [at, size] = [32, 8].map(|max| usize::try_from(prng.between(0, max)).unwrap());
                let download = |offset, rest: &mut [u8]| remote.open(name)?.read_at(offset, rest);
                let mut found = vec![0; size];
                spool.read_at(name, at as u64, &mut found, download).unwrap();
                assert_eq!(found, bytes[at..at + size], "seed {seed}");
            }
            assert!(local.peek_size("copy").unwrap() <= size_bytes_max, "seed {seed}");
        }
    }
}
