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

use bytes::{Buf as _, Bytes};
use kvraft_base::{Disk, DiskError, DiskFile, Reader, Writer, checksum, checksum_seeded};

use super::{Broken, BrokenKind, item::Item, window::Window};

/// One sector, which disks write atomically.
pub(super) const HEADER_SIZE_BYTES: u64 = 512;
const MAGIC: u64 = u64::from_le_bytes(*b"kvraftCH");
const FRAME_HEAD_SIZE_BYTES: usize = 12;
const READ_AHEAD_BYTES: usize = 1 << 20;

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
        let sum = checksum(&bytes[..17]);
        let mut reader = Reader::new(bytes);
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

/// Reads the items of a file up to its first invalid frame, with one frame in memory.
#[derive(Debug)]
pub(super) struct Frames {
    name: String,
    header: Option<Header>,
    window: Window,
    /// The unread items of the frame that ends at `at`.
    items: std::vec::IntoIter<Item>,
    at: u64,
}

impl Frames {
    pub(super) fn open(disk: &dyn Disk, name: &str) -> Result<Self, DiskError> {
        Self::with_read_ahead(disk, name, READ_AHEAD_BYTES)
    }

    /// Reads only the first frame of a file.
    pub(super) fn first(disk: &dyn Disk, name: &str) -> Result<Option<Vec<Item>>, DiskError> {
        Self::with_read_ahead(disk, name, 0)?.next_frame()
    }

    fn with_read_ahead(disk: &dyn Disk, name: &str, size_bytes: usize) -> Result<Self, DiskError> {
        let file = disk.open(name)?;
        // Read the header before the file's size. If a running backup appends in between, a header
        // read later could state a larger size, and the file would appear truncated.
        let header = Header::read(&*file)?;
        let window = Window::new(file, size_bytes)?;
        let at = header.map_or(0, |_| HEADER_SIZE_BYTES);
        Ok(Self { name: name.to_owned(), header, window, items: Default::default(), at })
    }

    pub(super) fn header(&self) -> Option<Header> {
        self.header
    }

    /// The offset of the next frame.
    pub(super) fn at(&self) -> u64 {
        self.at
    }

    /// Returns the next item. Its rows keep their whole frame in memory.
    pub(super) fn next_item(&mut self) -> Result<Option<Item>, DiskError> {
        while self.items.as_slice().is_empty() {
            drop(std::mem::take(&mut self.items));
            let Some(items) = self.next_frame()? else { break };
            self.items = items.into_iter();
        }
        Ok(self.items.next())
    }

    fn next_frame(&mut self) -> Result<Option<Vec<Item>>, DiskError> {
        let Some(body) = self.body(self.at)? else { return Ok(None) };
        let size_bytes = FRAME_HEAD_SIZE_BYTES + body.len();
        let Ok(items) = Item::decode_all(body) else { return Ok(None) };
        self.at += size_bytes as u64;
        Ok(Some(items))
    }

    /// Reports why the items ended early, if they did.
    pub(super) fn broken(&mut self) -> Result<Option<Broken>, DiskError> {
        let size = self.window.file_size_bytes();
        // Any frame with valid checksums in the unread rest means damage, not a torn write. That
        // includes one at the current offset, which must have failed to decode.
        let has_frames = self.has_unread_frame()?;
        let kind = match self.header {
            _ if has_frames => BrokenKind::Damaged,
            Some(header) if size < header.durable_size_bytes => BrokenKind::Truncated,
            Some(header) if self.at < header.durable_size_bytes => BrokenKind::Damaged,
            Some(_) => return Ok(None),
            None if self.at == 0 => BrokenKind::Truncated,
            None if self.at < size => BrokenKind::TornOrTruncated,
            None => return Ok(None),
        };
        Ok(Some(Broken { file: self.name.clone(), at: self.at.min(size), kind }))
    }

    fn has_unread_frame(&mut self) -> Result<bool, DiskError> {
        for at in self.at..self.window.file_size_bytes() {
            if self.body(at)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The body of the frame at an offset, if its checksums match.
    fn body(&mut self, at: u64) -> Result<Option<Bytes>, DiskError> {
        let Some(mut head) = self.window.read(at, FRAME_HEAD_SIZE_BYTES)? else { return Ok(None) };
        let [size, size_sum, body_sum] = std::array::from_fn(|_| head.get_u32_le());
        // The head would keep the previous frame in memory.
        drop(head);
        if size_sum != checksum_seeded(at, &size.to_le_bytes()) {
            return Ok(None);
        }
        let frame = self.window.read(at, FRAME_HEAD_SIZE_BYTES.saturating_add(size as usize))?;
        let body = frame.map(|frame| frame.slice(FRAME_HEAD_SIZE_BYTES..));
        Ok(body.filter(|body| body_sum == checksum_seeded(at, body)))
    }
}
