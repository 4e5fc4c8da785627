//! Reads the records of etcd's WAL segments.
//!
//! A frame is a `u64` length, a `walpb.Record`, and padding to 8 bytes. Each record has a CRC-32C
//! of all data up to it, which continues from one segment to the next.
//!
//! Invariant: only an incomplete write at the end of the last segment is ignored. etcd also ignores
//! everything after a zeroed sector or an oversized length, which can hide acknowledged requests.

use kvraft_base::{DiskError, DiskFile, checksum_append, take_varint};

use crate::{BackupError, protobuf::numbers_and_bytes};

/// The type of a segment's first record, which holds the CRC of all earlier segments.
const TYPE_CRC: u64 = 4;
const LENGTH_SIZE_BYTES: u64 = 8;
/// The most bytes that precede a record's data: its type, its CRC and the data's length.
const HEADER_SIZE_BYTES_MAX: u64 = 14;
/// Larger records cannot be valid entries.
const RECORD_SIZE_BYTES_MAX: u64 = 256 << 20;
/// An interrupted write ends at a multiple of this.
const SECTOR_SIZE_BYTES: u64 = 512;
const READ_SIZE_BYTES: u64 = 256 << 10;

/// The place from which a WAL is unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the WAL is damaged at offset {offset} of file {number} of {count}")]
pub struct WalDamage {
    number: usize,
    count: usize,
    offset: u64,
}

/// Passes the type and data of each record to `take`, which returns whether they are valid. Returns
/// the first damage.
pub(super) fn read_records(
    segments: &[Box<dyn DiskFile>],
    mut take: impl FnMut(u64, &[u8]) -> Result<bool, BackupError>,
) -> Result<Option<WalDamage>, BackupError> {
    let mut crc = None;
    let count = segments.len();
    for (file, number) in segments.iter().zip(1..) {
        let mut segment = Segment { file: &**file, size: file.size()?, start: 0, buffer: vec![] };
        let mut offset = 0;
        while let Some((record, next)) = segment.frame(offset)? {
            let Some(([kind, stored, _], data)) = numbers_and_bytes(record, 3) else { break };
            let expected = match kind {
                TYPE_CRC if offset == 0 => crc.or_else(|| u32::try_from(stored).ok()),
                _ => crc.map(|crc| checksum_append(crc, data)),
            };
            if expected.map(u64::from) != Some(stored) || (offset > 0 && !take(kind, data)?) {
                break;
            }
            crc = expected;
            offset = next;
        }
        // etcd syncs the first records of a segment before it gives the file its name.
        if offset == 0 || !segment.ends_at(offset, number == count)? {
            return Ok(Some(WalDamage { number, count, offset }));
        }
    }
    Ok(None)
}

struct Segment<'f> {
    file: &'f dyn DiskFile,
    size: u64,
    /// The offset of `buffer` in the file.
    start: u64,
    buffer: Vec<u8>,
}

impl Segment<'_> {
    /// Returns `size` bytes, or fewer at the end of the file.
    fn read(&mut self, offset: u64, size: u64) -> Result<&[u8], DiskError> {
        let to_size = |size| usize::try_from(size).expect("records are smaller than memory");
        let end = (offset + size).min(self.size);
        let offset = offset.min(self.size);
        if offset < self.start || end > self.start + self.buffer.len() as u64 {
            self.buffer.resize(to_size(size.max(READ_SIZE_BYTES).min(self.size - offset)), 0);
            self.start = offset;
            self.file.read_at(offset, &mut self.buffer)?;
        }
        Ok(&self.buffer[to_size(offset - self.start)..to_size(end - self.start)])
    }

    /// The size of the record in the frame at `offset`, and that of its padding.
    fn sizes(&mut self, offset: u64) -> Result<(u64, u64), DiskError> {
        let field = self.read(offset, LENGTH_SIZE_BYTES)?.try_into().map_or(0, u64::from_le_bytes);
        let flags = field >> 56;
        Ok((field & (u64::MAX >> 8), if flags & 0x80 == 0 { 0 } else { flags & 7 }))
    }

    /// Returns the record in the frame at `offset`, and the offset of the next frame.
    fn frame(&mut self, offset: u64) -> Result<Option<(&[u8], u64)>, DiskError> {
        let start = offset + LENGTH_SIZE_BYTES;
        let (size, padding) = self.sizes(offset)?;
        if size == 0 || size > RECORD_SIZE_BYTES_MAX || start + size > self.size {
            return Ok(None);
        }
        Ok(Some((self.read(start, size)?, start + size + padding)))
    }

    /// Whether only zeros follow `offset`, or in the last segment the beginning of one frame.
    fn ends_at(&mut self, offset: u64, is_last: bool) -> Result<bool, DiskError> {
        let start = offset + LENGTH_SIZE_BYTES;
        let written = self.end_of_data(offset)?;
        if written == offset || !is_last {
            return Ok(written == offset);
        }
        if written < start + HEADER_SIZE_BYTES_MAX {
            return Ok(true);
        }
        let (size, _) = self.sizes(offset)?;
        // A damaged length could cover later records, so it must match the record's header.
        let is_confirmed = stated_size(self.read(start, HEADER_SIZE_BYTES_MAX)?) == Some(size);
        Ok(is_confirmed
            && written.next_multiple_of(SECTOR_SIZE_BYTES).min(self.size) < start + size)
    }

    /// The offset after the last byte that is not zero, but at least `first`.
    fn end_of_data(&mut self, first: u64) -> Result<u64, DiskError> {
        let mut end = self.size;
        let mut zeros = Vec::new();
        while end > first {
            let start = end.saturating_sub(READ_SIZE_BYTES).max(first);
            let bytes = self.read(start, end - start)?;
            // Comparing slices is much faster than searching 64 MB of preallocated space.
            zeros.resize(bytes.len(), 0);
            if bytes != zeros {
                return Ok(end - bytes.iter().rev().take_while(|byte| **byte == 0).count() as u64);
            }
            end = start;
        }
        Ok(first)
    }
}

/// The size of a record according to its header, which is three pairs of a tag and a number.
fn stated_size(header: &[u8]) -> Option<u64> {
    let mut rest = header;
    let data_size = (0..6).try_fold(0, |_, _| take_varint(&mut rest)).ok()?;
    data_size.checked_add((header.len() - rest.len()) as u64)
}
