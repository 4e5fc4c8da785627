//! The layout of a changes file: a header sector, then frames.
//!
//! ```text
//! header  size  field
//!      0     8  magic
//!      8     8  durable size of the file
//!     16     1  whether a later file exists
//!     17     4  checksum of the above; zeroes follow up to byte 512
//!
//! frame   size  field
//!      0     4  size of the body
//!      4     4  checksum of that size, seeded with the frame's offset
//!      8     4  checksum of the body, with the same seed
//!     12        body: items
//! ```
//! Each frame is synced before the next one is written, so a crash can tear only the last frame.
//! The header is rewritten after each sync. It distinguishes a torn write, which loses nothing that
//! was durable, from a truncated file. Legacy files have no header.

use bytes::Bytes;
use kvraft_base::{Disk, DiskError, DiskFile, Reader, Writer, checksum, checksum_seeded};

use super::{Broken, BrokenKind, item::Item};

/// One sector, which disks write atomically.
pub(super) const HEADER_SIZE_BYTES: u64 = 512;
const MAGIC: u64 = u64::from_le_bytes(*b"kvraftCH");
const FRAME_HEAD_SIZE_BYTES: usize = 12;

#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) durable_size_bytes: u64,
    pub(super) has_successor: bool,
}

impl Header {
    pub(super) fn write(self, file: &dyn DiskFile) -> Result<(), DiskError> {
        let mut header = Writer::new();
        header.u64(MAGIC).u64(self.durable_size_bytes).bool(self.has_successor);
        let sum = checksum(header.as_slice());
        file.write_at(0, header.u32(sum).as_slice())
    }

    /// Reads the header. Returns `None` for a legacy file, which has none, and for a damaged
    /// header. Unlike a legacy file, a file with a damaged header has no valid frame at offset 0.
    fn read(file: &dyn DiskFile) -> Result<Option<Self>, DiskError> {
        if file.size()? < 21 {
            return Ok(None);
        }
        let bytes = Bytes::from(file.read_vec(0, 21)?);
        let (sum, mut reader) = (checksum(&bytes[..17]), Reader::new(bytes));
        let mut decode = || {
            let magic = reader.u64("magic").ok()?;
            let durable_size_bytes = reader.u64("durable size").ok()?;
            let has_successor = reader.bool("has successor").ok()?;
            let is_valid = magic == MAGIC && reader.u32("checksum").ok()? == sum;
            is_valid.then_some(Self { durable_size_bytes, has_successor })
        };
        Ok(decode())
    }
}

/// Encodes the frame for this offset in a file.
pub(super) fn encode(items: &[Item], offset: u64) -> Bytes {
    let mut frame = Writer::new();
    frame.pad_to(FRAME_HEAD_SIZE_BYTES);
    items.iter().for_each(|item| item.encode(&mut frame));
    let body = &frame.as_slice()[FRAME_HEAD_SIZE_BYTES..];
    let size = u32::try_from(body.len()).expect("a batch is far below 4 GiB").to_le_bytes();
    let sums = [checksum_seeded(offset, &size), checksum_seeded(offset, body)];
    frame.replace(0, [size, sums[0].to_le_bytes(), sums[1].to_le_bytes()].as_flattened());
    frame.finish()
}

/// Iterates over the frames of a file, up to the first invalid one.
#[derive(Debug)]
pub(super) struct Frames {
    name: String,
    header: Option<Header>,
    bytes: Bytes,
    first: usize,
    at: usize,
}

impl Frames {
    /// Reads the whole file.
    pub(super) fn open(disk: &dyn Disk, name: &str) -> Result<Self, DiskError> {
        Self::read(&*disk.open(name)?, name, |_| Ok(u64::MAX))
    }

    /// Reads only the first frame of a file.
    pub(super) fn first(disk: &dyn Disk, name: &str) -> Result<Option<Vec<Item>>, DiskError> {
        let file = disk.open(name)?;
        let end = |first: u64| {
            let body = first + FRAME_HEAD_SIZE_BYTES as u64;
            let mut size = [0; 4];
            if file.size()? >= body {
                file.read_at(first, &mut size)?;
            }
            Ok(body + u64::from(u32::from_le_bytes(size)))
        };
        Ok(Self::read(&*file, name, end)?.next())
    }

    /// Reads the file from its start up to the offset that the callback `end` returns. The callback
    /// receives the offset of the first frame.
    fn read(
        file: &dyn DiskFile,
        name: &str,
        end: impl FnOnce(u64) -> Result<u64, DiskError>,
    ) -> Result<Self, DiskError> {
        // Read the header before the frames. If a running backup appends in between, a header read
        // later could state a size beyond the bytes read, and the file would appear truncated.
        let header = Header::read(file)?;
        let first = header.map_or(0, |_| HEADER_SIZE_BYTES);
        let to_usize = |size| usize::try_from(size).unwrap_or(usize::MAX);
        let bytes = file.read_vec(0, to_usize(end(first)?.min(file.size()?)))?.into();
        let first = to_usize(first);
        Ok(Self { name: name.to_owned(), header, bytes, first, at: first })
    }

    pub(super) fn header(&self) -> Option<Header> {
        self.header
    }

    /// The offset of the next frame.
    pub(super) fn at(&self) -> u64 {
        self.at as u64
    }

    /// Reports why iteration ended early, if it did.
    pub(super) fn broken(&self) -> Option<Broken> {
        let size = self.bytes.len() as u64;
        // Any frame with valid checksums in the unread rest means damage, not a torn write. That
        // includes one at the current offset, which must have failed to decode.
        let has_frames = (self.at..self.bytes.len()).any(|at| self.body(at).is_some());
        let kind = match self.header {
            _ if has_frames => BrokenKind::Damaged,
            Some(header) if size < header.durable_size_bytes => BrokenKind::Truncated,
            Some(header) if self.at() < header.durable_size_bytes => BrokenKind::Damaged,
            Some(_) => return None,
            None if self.at == self.first => BrokenKind::Truncated,
            None if self.at() < size => BrokenKind::TornOrTruncated,
            None => return None,
        };
        Some(Broken { file: self.name.clone(), at: self.at().min(size), kind })
    }

    /// The body of the frame at an offset, if its checksums match.
    fn body(&self, at: usize) -> Option<Bytes> {
        let head = self.bytes.get(at..at.checked_add(FRAME_HEAD_SIZE_BYTES)?)?;
        let (size, sums) = head.split_at(4);
        let field = |bytes: &[u8]| bytes.try_into().map(u32::from_le_bytes).ok();
        if field(&sums[..4])? != checksum_seeded(at as u64, size) {
            return None;
        }
        let begin = at + FRAME_HEAD_SIZE_BYTES;
        let end = begin.checked_add(usize::try_from(field(size)?).ok()?)?;
        let body = self.bytes.get(begin..end)?;
        let is_valid = field(&sums[4..])? == checksum_seeded(at as u64, body);
        is_valid.then(|| self.bytes.slice(begin..end))
    }
}

impl Iterator for Frames {
    type Item = Vec<Item>;

    fn next(&mut self) -> Option<Vec<Item>> {
        let body = self.body(self.at)?;
        let size = body.len();
        let items = Item::decode_all(body).ok()?;
        self.at += FRAME_HEAD_SIZE_BYTES + size;
        Some(items)
    }
}
