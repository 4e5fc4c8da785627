//! Copies snapshots between local files and objects, with a few parts in memory at a time.

use std::ops::Range;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvraft_base::{DiskErrorKind, DiskFile};
use object_store::{MultipartId, PutMode};

use super::Store;
use crate::{Progress, Reporter, file};

/// S3 requires 5 MiB to 5 GiB in each part but the last, and allows 10,000 parts.
pub(super) const PART_SIZE_BYTES_MIN: u64 = 8 << 20;
const PART_COUNT_MAX: u64 = 10_000;
const OBJECT_SIZE_BYTES_MAX: u64 = 5 << 40;
/// The memory of one transfer, unless a single part is larger.
const IN_FLIGHT_BYTES_MAX: u64 = 16 << 20;
const DOWNLOAD_RANGE_SIZE_BYTES: u64 = 4 << 20;
/// A snapshot ends with its SHA-256.
const SUM_SIZE_BYTES: u64 = 32;

fn part_size(size_bytes: u64) -> u64 {
    PART_SIZE_BYTES_MIN.max(size_bytes.div_ceil(PART_COUNT_MAX))
}

fn split(size_bytes: u64, part: u64) -> impl Iterator<Item = Range<u64>> {
    (0..size_bytes.div_ceil(part)).map(move |at| at * part..size_bytes.min((at + 1) * part))
}

fn in_flight_count(part_size_bytes: u64) -> usize {
    usize::try_from(IN_FLIGHT_BYTES_MAX / part_size_bytes).unwrap_or(1).max(1)
}

fn read(file: &dyn DiskFile, range: Range<u64>) -> Result<Bytes> {
    Ok(file.read_vec(range.start, usize::try_from(range.end - range.start)?)?.into())
}

impl Store {
    /// Fails if the object exists.
    pub(crate) async fn reject_existing(&self, name: &str) -> Result<()> {
        let url = self.url(name);
        let is_free = match self.size(name).await {
            Err(error) if error.kind == DiskErrorKind::Denied => {
                bail!("{error}. If the key may only upload, add --overwrite")
            }
            size => size?.is_none(),
        };
        ensure!(is_free, "{url} already exists: choose another name, or add --overwrite");
        Ok(())
    }

    /// Uploads a snapshot. The object appears only when it is complete.
    pub(crate) async fn upload(
        &self,
        name: &str,
        file: &dyn DiskFile,
        overwrite: bool,
        reporter: &dyn Reporter,
    ) -> Result<()> {
        let key = self.key(name);
        let size = file.size()?;
        ensure!(size <= OBJECT_SIZE_BYTES_MAX, "the snapshot exceeds 5 TiB: save it to a folder");
        let progress = reporter.step("uploading", size);
        if size <= PART_SIZE_BYTES_MIN {
            if !overwrite {
                self.reject_existing(name).await?;
            }
            self.put(name, read(file, 0..size)?, PutMode::Overwrite).await?;
            return Ok(());
        }
        let id = self.request("write", name, 0, || self.backend.create_multipart(&key)).await?;
        let Err(error) = self.upload_parts(name, &id, file, overwrite, progress).await else {
            return Ok(());
        };
        drop(self.request("abort", name, 0, || self.backend.abort_multipart(&key, &id)).await);
        Err(error)
    }

    async fn upload_parts(
        &self,
        name: &str,
        id: &MultipartId,
        file: &dyn DiskFile,
        overwrite: bool,
        mut progress: Progress,
    ) -> Result<()> {
        let key = &self.key(name);
        let upload = |(index, range)| async move {
            let body = read(file, range)?;
            let put = || self.backend.put_part(key, id, index, body.clone().into());
            let size = body.len() as u64;
            anyhow::Ok((self.request("write", name, size, put).await?, size))
        };
        let size_bytes = file.size()?;
        let part_size_bytes = part_size(size_bytes);
        let uploads = stream::iter(split(size_bytes, part_size_bytes)).enumerate().map(upload);
        let mut uploads = uploads.buffered(in_flight_count(part_size_bytes));
        let mut uploaded = Vec::new();
        while let Some((part, size)) = uploads.try_next().await? {
            uploaded.push(part);
            ensure!(progress(size), "the backup was cancelled");
        }
        if !overwrite {
            self.reject_existing(name).await?;
        }
        // S3 may need minutes for this request, so it gets the timeout of a part.
        let complete = || self.backend.complete_multipart(key, id, uploaded.clone());
        let completed = self.request("write", name, PART_SIZE_BYTES_MIN, complete).await;
        // After a lost response, the retry fails because the upload no longer exists.
        if completed.is_err() && self.holds(name, file).await.unwrap_or(false) {
            return Ok(());
        }
        Ok(completed.map(drop)?)
    }

    /// Whether the object has the size and the checksum of this snapshot.
    async fn holds(&self, name: &str, file: &dyn DiskFile) -> Result<bool> {
        let size = file.size()?;
        let sum = size.saturating_sub(SUM_SIZE_BYTES)..size;
        Ok(self.size(name).await? == Some(size)
            && self.get_range(name, sum.clone()).await? == read(file, sum)?)
    }

    /// Downloads a snapshot to a temporary file. The caller verifies its checksum.
    pub(crate) async fn download(
        &self,
        name: &str,
        size_bytes: u64,
        reporter: &dyn Reporter,
    ) -> Result<Box<dyn DiskFile>> {
        ensure!(size_bytes <= OBJECT_SIZE_BYTES_MAX, "{} exceeds 5 TiB", self.url(name));
        let file = file::temporary()?;
        let mut progress = reporter.step("downloading", size_bytes);
        let ranges = split(size_bytes, DOWNLOAD_RANGE_SIZE_BYTES);
        let downloads = stream::iter(ranges).map(|range| self.get_range(name, range));
        let mut downloads = downloads.buffered(in_flight_count(DOWNLOAD_RANGE_SIZE_BYTES));
        let mut offset = 0;
        while let Some(part) = downloads.try_next().await? {
            file.write_at(offset, &part).map_err(file::explain_temporary)?;
            offset += part.len() as u64;
            ensure!(progress(part.len() as u64), "the download was cancelled");
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_stay_within_the_limits_of_s3() {
        let full = PART_SIZE_BYTES_MIN * PART_COUNT_MAX;
        for size in [1, PART_SIZE_BYTES_MIN + 1, full, full + 1, OBJECT_SIZE_BYTES_MAX] {
            let parts: Vec<_> = split(size, part_size(size)).collect();
            assert!(parts.len() <= 10_000);
            assert_eq!((parts[0].start, parts[parts.len() - 1].end), (0, size));
            for pair in parts.windows(2) {
                assert!((5 << 20..=5 << 30).contains(&(pair[0].end - pair[0].start)));
                assert!(pair[0].end == pair[1].start && !pair[1].is_empty());
            }
        }
    }
}
