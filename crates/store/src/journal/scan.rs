//! Splits a whole segment into valid and damaged parts, without interpreting them.

use bytes::Bytes;
use kvraft_base::{Disk, DiskError, Entry};

use super::layout::{
    BatchHeader, Defect, HeaderFault, Parsed, SECTOR, SECTOR_BYTES, SegmentHeader, is_blank,
    parse_batch, segment_path,
};
use crate::directory::unreadable::{Readable, read_around};

/// A part of a segment after its header.
#[derive(Debug)]
pub(crate) enum Part {
    /// A complete, valid batch.
    Batch { offset: u64, header: BatchHeader, entries: Vec<Entry> },
    /// A batch with a valid header and an invalid body.
    Broken { offset: u64, header: BatchHeader, defect: Defect },
    /// Neither a batch nor zeroes: torn, corrupt, or stale data in a file that an older build reused.
    Unknown { offset: u64, size: u64 },
}

impl Part {
    /// The batch header, if it is valid.
    pub(super) fn header(&self) -> Option<&BatchHeader> {
        match self {
            Self::Batch { header, .. } | Self::Broken { header, .. } => Some(header),
            Self::Unknown { .. } => None,
        }
    }
}

/// The contents of a segment.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(crate) segment: u64,
    pub(crate) path: String,
    pub(crate) header: Result<SegmentHeader, HeaderFault>,
    pub(crate) parts: Vec<Part>,
    /// Whether the file holds nothing but zeroes.
    pub(super) is_blank: bool,
    /// Size of the file in bytes.
    pub(crate) size: u64,
    /// The offsets of the sectors that cannot be read, ascending. They count as corrupt.
    pub(crate) bad_sectors: Vec<u64>,
}

impl Scan {
    /// The largest durable size of the file that one of its headers records.
    pub(super) fn recorded_size(&self) -> u64 {
        let of_header = self.header.as_ref().map_or(SECTOR, |header| header.file_size);
        let of_batches = self.parts.iter().filter_map(Part::header).map(|header| header.file_size);
        of_batches.max().unwrap_or(0).max(of_header)
    }

    /// Whether neither the header nor any batch is valid.
    pub(super) fn has_no_hard_state(&self) -> bool {
        self.header.is_err() && !self.parts.iter().any(|part| matches!(part, Part::Batch { .. }))
    }
}

/// Scans one segment. The whole file is held in memory meanwhile.
pub(crate) fn scan(disk: &dyn Disk, segment: u64) -> Result<Scan, DiskError> {
    let path = segment_path(segment);
    let file = disk.open(&path)?;
    let size = file.size()?;
    let Readable { bytes, bad_sectors } =
        read_around(&*file, 0, usize::try_from(size).expect("segments fit in memory"))?;
    let bytes = Bytes::from(bytes);
    let header = SegmentHeader::decode(segment, &bytes);
    let parts = scan_parts(segment, &bytes);
    let is_blank = bytes.chunks(SECTOR_BYTES).all(is_blank);
    Ok(Scan { segment, path, header, parts, is_blank, size, bad_sectors })
}

fn scan_parts(segment: u64, bytes: &Bytes) -> Vec<Part> {
    let mut parts: Vec<Part> = Vec::new();
    let mut at = SECTOR_BYTES;
    while at < bytes.len() {
        let offset = at as u64;
        let sector = &bytes[at..bytes.len().min(at + SECTOR_BYTES)];
        // Most of a segment is still unwritten. Comparing whole sectors skips that part cheaply.
        if is_blank(sector) {
            at += SECTOR_BYTES;
            continue;
        }
        let part = match parse_batch(segment, offset, &bytes.slice(at..)) {
            Parsed::Batch(header, entries) => Some(Part::Batch { offset, header, entries }),
            Parsed::Broken(header, defect) => Some(Part::Broken { offset, header, defect }),
            Parsed::Nothing => None,
        };
        let size = part.as_ref().and_then(Part::header).map_or(SECTOR, BatchHeader::padded_size);
        at += usize::try_from(size).unwrap_or(usize::MAX - at);
        match (part, parts.last_mut()) {
            (Some(part), _) => parts.push(part),
            (None, Some(Part::Unknown { offset: start, size })) if *start + *size == offset => {
                *size += SECTOR;
            }
            (None, _) => parts.push(Part::Unknown { offset, size: SECTOR }),
        }
    }
    parts
}
