//! Unpacks a snapshot that is compressed with gzip or zip into a temporary file, because a
//! database is read at random offsets. The content determines the format, not the name.
//!
//! Invariant: beyond the first chunk, data is unpacked only if it starts with a database's header,
//! whose stated size fits the free space, and at most up to that size plus [`TAIL_SIZE_BYTES_MAX`].

#[cfg(test)]
mod tests;

use std::io::{self, Read};

use anyhow::{Context as _, Result, bail, ensure};
use flate2::read::{DeflateDecoder, MultiGzDecoder};
use kvraft_backup::bolt::{Bolt, BoltError};
use kvraft_base::{DiskFile, units::format_size};
use rawzip::{CompressionMethod, RangeReader, ReaderAt, ZipLocator};

use crate::{Reporter, file};

/// The first chunk holds both meta pages of a database with any page size.
const CHUNK_SIZE_BYTES: u64 = 256 << 10;
/// A database is followed by its checksum, or by unused pages, which etcd adds in steps of 16 MiB.
const TAIL_SIZE_BYTES_MAX: u64 = 64 << 20;
const FAILED: &str = "cannot unpack the file";

/// The name of each format, and the offset and bytes of its signature.
const FORMATS: [(&str, usize, &[u8]); 6] = [
    ("gzip", 0, b"\x1f\x8b"),
    ("zip", 0, b"PK\x03\x04"),
    ("zstd", 0, b"\x28\xb5\x2f\xfd"),
    ("xz", 0, b"\xfd7zXZ\0"),
    ("bzip2", 0, b"BZh"),
    ("tar", 257, b"ustar"),
];

fn format_of(start: &[u8]) -> Option<&'static str> {
    let has = |at: usize, bytes: &[u8]| start.get(at..at + bytes.len()) == Some(bytes);
    FORMATS.iter().find(|(_, at, bytes)| has(*at, bytes)).map(|(name, ..)| *name)
}

/// Returns the unpacked snapshot, or `file` itself if it is not compressed.
pub(crate) fn unpack(
    file: Box<dyn DiskFile>,
    reporter: &dyn Reporter,
) -> Result<Box<dyn DiskFile>> {
    let input = Input { file: &*file, size_bytes: file.size()? };
    let mut start = [0; 512];
    let size = input.read_at(&mut start, 0)?;
    match format_of(&start[..size]) {
        None => Ok(file),
        Some("gzip") => {
            let packed = RangeReader::new(&input, 0..input.size_bytes);
            copy_database(&mut MultiGzDecoder::new(packed), reporter)
        }
        Some("zip") => unzip(&input, reporter),
        Some(name) => bail!("the file is in {name} format: unpack the snapshot first"),
    }
}

fn unzip(input: &Input<'_>, reporter: &dyn Reporter) -> Result<Box<dyn DiskFile>> {
    let mut buffer = vec![0; rawzip::RECOMMENDED_BUFFER_SIZE];
    let archive = ZipLocator::new().locate_in_reader(input, &mut buffer, input.size_bytes);
    let archive = archive.map_err(|(_, error)| error).context(FAILED)?;
    let mut entries = archive.entries(&mut buffer);
    let mut found = None;
    while let Some(entry) = entries.next_entry().context(FAILED)? {
        if entry.is_dir() {
            continue;
        }
        ensure!(found.is_none(), "the zip archive has several files: unpack the snapshot first");
        ensure!(!entry.flags().is_encrypted(), "the zip archive is encrypted: unpack it first");
        found = Some((entry.wayfinder(), entry.compression_method()));
    }
    let (place, method) = found.context("the zip archive has no file")?;
    let entry = archive.get_entry(place).context(FAILED)?;
    let content: Box<dyn Read> = match method {
        CompressionMethod::STORE => Box::new(entry.reader()),
        CompressionMethod::DEFLATE => Box::new(DeflateDecoder::new(entry.reader())),
        _ => bail!("the zip archive uses compression method {method}: unpack it first"),
    };
    copy_database(&mut entry.verifying_reader(content), reporter)
}

/// Reads `content` to its end, where its checksum is verified.
fn copy_database(content: &mut dyn Read, reporter: &dyn Reporter) -> Result<Box<dyn DiskFile>> {
    let first = read_chunk(content)?;
    if let Some(name) = format_of(&first) {
        bail!("the compressed content is in {name} format: unpack the snapshot first");
    }
    let free_bytes = file::temporary_free_bytes()?;
    let copy = file::temporary()?;
    copy.write_at(0, &first).map_err(file::explain_temporary)?;
    let stated_bytes = match Bolt::open(&*copy) {
        Ok(database) => database.size_bytes(),
        Err(BoltError::Short { wanted, .. }) => wanted,
        Err(error) => return Err(error).context("after unpacking"),
    };
    let stated = format_size(stated_bytes);
    ensure!(
        stated_bytes <= free_bytes,
        "unpacking needs {stated}, but only {} are free: set TMPDIR to a directory with space",
        format_size(free_bytes)
    );
    let mut progress = reporter.step("unpacking", stated_bytes);
    let mut offset = 0;
    let mut chunk = first;
    while !chunk.is_empty() {
        offset += chunk.len() as u64;
        ensure!(progress(chunk.len() as u64), "the operation was cancelled");
        chunk = read_chunk(content)?;
        ensure!(
            offset + chunk.len() as u64 <= stated_bytes.saturating_add(TAIL_SIZE_BYTES_MAX),
            "the compressed content is far larger than its database of {stated}: if that is \
             expected, unpack it first"
        );
        copy.write_at(offset, &chunk).map_err(file::explain_temporary)?;
    }
    Ok(copy)
}

fn read_chunk(content: &mut dyn Read) -> Result<Vec<u8>> {
    let mut chunk = Vec::new();
    content.take(CHUNK_SIZE_BYTES).read_to_end(&mut chunk).context(FAILED)?;
    Ok(chunk)
}

/// A file whose reads are shortened at its end.
struct Input<'f> {
    file: &'f dyn DiskFile,
    size_bytes: u64,
}

impl ReaderAt for Input<'_> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let left = usize::try_from(self.size_bytes.saturating_sub(offset));
        let size = left.unwrap_or(usize::MAX).min(buffer.len());
        if size > 0 {
            self.file.read_at(offset, &mut buffer[..size]).map_err(io::Error::other)?;
        }
        Ok(size)
    }
}
