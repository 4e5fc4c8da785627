//! Reads etcd's write-ahead log to find requests that are missing from a database file.
//!
//! A segment is a sequence of length-prefixed records, some of which hold Raft entries. An entry
//! that repeats an index replaces the earlier entry at that index and all entries after it.

use std::collections::BTreeMap;

use kvraft_base::DiskFile;

use super::{
    BackupError,
    protobuf::{Field, fields},
};

/// The record type of a Raft entry.
const TYPE_ENTRY: u64 = 2;
/// Larger records cannot be valid entries.
const RECORD_SIZE_BYTES_MAX: u64 = 256 << 20;

/// Requests that are in the log and not in the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Missing {
    /// The number of missing requests.
    pub count: usize,
    /// The index of the last missing request.
    pub last: u64,
}

/// Finds the requests after `consistent_index` in the log's `segments`, given oldest first. Returns
/// `None` if the database contains all requests.
///
/// # Errors
/// When the disk fails. As in etcd, a segment is used up to its first unreadable record.
pub fn missing_in_wal(
    segments: &[Box<dyn DiskFile>],
    consistent_index: u64,
) -> Result<Option<Missing>, BackupError> {
    let requests = requests_after(segments, consistent_index, |_| Some(()))?;
    let last = requests.last_key_value().map(|(index, ())| *index);
    Ok(last.map(|last| Missing { count: requests.len(), last }))
}

/// Returns, by index, the requests after `after` that `decode` accepts.
pub(super) fn requests_after<T>(
    segments: &[Box<dyn DiskFile>],
    after: u64,
    decode: impl Fn(&[u8]) -> Option<T>,
) -> Result<BTreeMap<u64, T>, BackupError> {
    let mut requests = BTreeMap::new();
    for segment in segments {
        let size = segment.size()?;
        let mut at = 0;
        while let Some((record, next)) = next_record(&**segment, at, size)? {
            at = next;
            let Some((index, request)) = entry(&record) else { continue };
            drop(requests.split_off(&index));
            if index > after {
                requests.extend(request.and_then(&decode).map(|request| (index, request)));
            }
        }
    }
    Ok(requests)
}

/// Returns the record at offset `at` and the offset of the next record.
fn next_record(
    file: &dyn DiskFile,
    at: u64,
    file_size: u64,
) -> Result<Option<(Vec<u8>, u64)>, BackupError> {
    if file_size < at + 8 {
        return Ok(None);
    }
    let mut field = [0; 8];
    file.read_at(at, &mut field)?;
    let field = u64::from_le_bytes(field);
    // The most significant byte holds the length of the padding.
    let (size, flags) = (field & (u64::MAX >> 8), field >> 56);
    let padding = if flags & 0x80 == 0 { 0 } else { flags & 7 };
    let next = at + 8 + size + padding;
    if size == 0 || size > RECORD_SIZE_BYTES_MAX || file_size < next {
        return Ok(None);
    }
    let size = usize::try_from(size).expect("bounded above");
    Ok(Some((file.read_vec(at + 8, size)?, next)))
}

/// The index and the request of the entry in a record. Elections and changes of members have no
/// request.
fn entry(record: &[u8]) -> Option<(u64, Option<&[u8]>)> {
    let (mut kind, mut data) = (0, &[][..]);
    let read = fields(record, |number, field| match (number, field) {
        (1, Field::Number(value)) => kind = value,
        (3, Field::Bytes(bytes)) => data = bytes,
        _ => {}
    });
    read.ok().filter(|()| kind == TYPE_ENTRY)?;
    let (mut kind, mut index, mut request) = (0, 0, &[][..]);
    let read = fields(data, |number, field| match (number, field) {
        (1, Field::Number(value)) => kind = value,
        (3, Field::Number(value)) => index = value,
        (4, Field::Bytes(bytes)) => request = bytes,
        _ => {}
    });
    read.ok()?;
    Some((index, (kind == 0 && !request.is_empty()).then_some(request)))
}
