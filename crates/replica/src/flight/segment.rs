//! One file of a recording: a header, the initial state, and the turns that followed.
//!
//! The layout is little-endian. Every part has a CRC-32C seeded with its file offset:
//!
//! ```text
//! magic "kvraftfr" | u32 format version | u32 size | header | u32 checksum
//! block: u32 size | u32 checksum | u8 kind | content
//!   1 image    2 records: the inputs and result of each turn    3 end: u8 reason
//!   4 one of those blocks, compressed
//! ```
//!
//! Invariant: nothing after the first invalid block is read.

use bytes::Bytes;
use kvraft_base::{ClusterId, DecodeError, MemberId, Reader, Writer, checksum_seeded};

use super::{
    Image, ImageError,
    compression::decompress_block,
    turns::{End, Turn, decode_end, decode_turn},
};

/// The version of the files that this program writes, and the only one that it reads.
pub(crate) const FORMAT_VERSION: u32 = 19;

const MAGIC: &[u8; 8] = b"kvraftfr";
const BLOCK_HEAD_BYTES: usize = 8;
const KIND_IMAGE: u8 = 1;
const KIND_END: u8 = 3;

/// The limit on the decompressed blocks of a file, which bounds the memory for a forged one.
const CONTENT_SIZE_BYTES_MAX: u64 = 4 << 30;

/// A segment's metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The software version. Images are valid only for this version.
    pub software: String,
    /// The cluster.
    pub cluster: ClusterId,
    /// The recorded member.
    pub member: MemberId,
    /// The incarnation of the recorded server.
    pub incarnation: u64,
    /// The segment's sequence number, across all incarnations.
    pub number: u64,
    /// The wall-clock time at which the segment started, in milliseconds since 1970.
    pub wall_ms: u64,
    /// The relation to the previous segment.
    pub follows: Follows,
    /// Whether client data was redacted and the state of `MachineLane` omitted.
    pub is_redacted: bool,
}

/// The relation of a segment to the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Follows {
    /// The server was started.
    Start,
    /// The segment continues directly from the previous one.
    Nothing,
    /// This many turns were not recorded, for lack of space or because they installed a snapshot.
    Gap(u64),
}

/// The reason why a segment ends. The values are those in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// The segment is full, and the next one continues it.
    Full = 1,
    /// The server was stopped.
    Stopped = 2,
    /// Turns were dropped for lack of space.
    Lost = 3,
    /// A snapshot was installed.
    Installed = 4,
}

/// The reason why a file is not a valid segment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at offset {offset}: {what}")]
pub struct SegmentError {
    /// The byte offset in the file.
    pub offset: u64,
    /// A description of the problem.
    pub(crate) what: String,
}

impl SegmentError {
    fn new(offset: usize, what: impl ToString) -> Self {
        Self { offset: offset as u64, what: what.to_string() }
    }
}

/// Encodes the header at the start of a file.
#[must_use]
pub fn header_bytes(header: &Header) -> Bytes {
    let mut inner = Writer::new();
    let (follows, gap) = match header.follows {
        Follows::Start => (0, 0),
        Follows::Nothing => (1, 0),
        Follows::Gap(count) => (2, count),
    };
    inner
        .bytes(header.software.as_bytes())
        .u64(header.cluster.0)
        .u64(header.member.0)
        .u64(header.incarnation)
        .u64(header.number)
        .u64(header.wall_ms)
        .u8(follows)
        .u64(gap)
        .bool(header.is_redacted);
    let mut writer = Writer::new();
    writer.raw(MAGIC).u32(FORMAT_VERSION).bytes(inner.as_slice());
    writer.u32(checksum_seeded(0, inner.as_slice()));
    writer.finish()
}

/// Encodes the first block of a segment.
#[must_use]
pub fn image_block(image: &Image) -> Vec<u8> {
    image.encode_after(vec![KIND_IMAGE])
}

/// The first byte of a block of turns. The output of a [`super::TurnWriter`] follows it.
pub const KIND_RECORDS: u8 = 2;

/// Wraps the output of a [`super::TurnWriter`] in a block.
#[must_use]
pub fn records_block(records: &[u8]) -> Vec<u8> {
    [&[KIND_RECORDS], records].concat()
}

/// Encodes the last block of a segment.
#[must_use]
pub fn end_block(cut: Cut) -> Vec<u8> {
    vec![KIND_END, cut as u8]
}

/// Returns the size and checksum that precede a block written at `offset`.
///
/// # Panics
/// If the block is 4 GiB or larger. The recorder flushes long before that.
#[must_use]
pub fn seal_block(offset: u64, block: &[u8]) -> [u8; BLOCK_HEAD_BYTES] {
    let size = u32::try_from(block.len()).expect("blocks are bounded");
    let mut head = [0; BLOCK_HEAD_BYTES];
    head[..4].copy_from_slice(&size.to_le_bytes());
    head[4..].copy_from_slice(&checksum_seeded(offset, block).to_le_bytes());
    head
}

/// Appends a block, preceded by its size and checksum, to a file in memory.
pub fn append_block(file: &mut Vec<u8>, block: &[u8]) {
    file.extend(seal_block(file.len() as u64, block));
    file.extend_from_slice(block);
}

/// A turn and its result.
#[derive(Debug)]
pub struct Step {
    /// The turn's inputs.
    pub turn: Turn,
    /// The turn's result, or `None` if the server stopped during the turn.
    pub end: Option<End>,
    /// The file offset of the block that contains the turn.
    pub(crate) offset: u64,
}

/// A parsed and validated segment file.
#[derive(Clone, Debug)]
pub struct Segment {
    /// The segment's metadata.
    pub header: Header,
    image: Bytes,
    image_offset: usize,
    records: Vec<(usize, Bytes)>,
    /// The reason why the segment ends, or `None` if the server stopped abruptly or is still
    /// running.
    pub cut: Option<Cut>,
    /// The first invalid part of the file. This is expected at the end of the file after a kill or
    /// a power failure.
    pub torn: Option<SegmentError>,
}

impl Segment {
    /// Parses a segment file.
    ///
    /// # Errors
    /// [`SegmentError`] if the header or the initial image is missing, or the content is too large.
    pub fn read(file: &Bytes) -> Result<Self, SegmentError> {
        let (header, image_offset) = read_header(file)?;
        let (image, mut offset) = read_block(file, image_offset)?;
        if image.first() != Some(&KIND_IMAGE) {
            let what = "the file does not begin with a state image";
            return Err(SegmentError::new(image_offset, what));
        }
        let mut content_size_bytes = image.len() as u64;
        let mut segment = Self {
            header,
            image: image.slice(1..),
            image_offset,
            records: Vec::new(),
            cut: None,
            torn: None,
        };
        // A crash can tear the last block. The turns before it are still worth replaying.
        while segment.cut.is_none() && segment.torn.is_none() && offset < file.len() {
            if content_size_bytes > CONTENT_SIZE_BYTES_MAX {
                return Err(SegmentError::new(offset, "the decompressed file exceeds 4 GiB"));
            }
            match read_block(file, offset) {
                Ok((block, next_offset)) => {
                    segment.add(offset, &block);
                    content_size_bytes += block.len() as u64;
                    offset = next_offset;
                }
                Err(error) => segment.torn = Some(error),
            }
        }
        Ok(segment)
    }

    fn add(&mut self, offset: usize, block: &Bytes) {
        let cuts = [Cut::Full, Cut::Stopped, Cut::Lost, Cut::Installed];
        let cut = cuts.into_iter().find(|cut| block.starts_with(&end_block(*cut)));
        if cut.is_some() {
            self.cut = cut;
        } else if block.first() == Some(&KIND_RECORDS) {
            self.records.push((offset, block.slice(1..)));
        } else {
            self.torn = Some(SegmentError::new(offset, "a block of an unknown kind"));
        }
    }

    /// Decodes the initial state.
    ///
    /// # Errors
    /// [`SegmentError`] if the image is from another version.
    pub fn image(&self) -> Result<Image, SegmentError> {
        Image::decode(&self.image)
            .map_err(|error: ImageError| SegmentError::new(self.image_offset, error))
    }

    /// The encoded initial state. For tests.
    #[must_use]
    pub fn image_bytes(&self) -> &[u8] {
        &self.image
    }

    /// The total size of all turns, as a measure of the work to replay them.
    #[must_use]
    pub fn records_size_bytes(&self) -> u64 {
        self.records.iter().map(|(_, block)| block.len() as u64).sum()
    }

    /// Iterates over the turns in order.
    #[must_use]
    pub fn steps(&self) -> Steps {
        let offset = 0;
        let reader = Reader::new(Bytes::new());
        Steps { blocks: self.records.clone().into_iter(), offset, reader, is_over: false }
    }
}

/// The turns of a segment.
#[derive(Debug)]
pub struct Steps {
    blocks: std::vec::IntoIter<(usize, Bytes)>,
    offset: usize,
    reader: Reader,
    is_over: bool,
}

impl Steps {
    /// Advances to the next block with unread data, and returns true if there is none. A turn's
    /// inputs and its result may be in different blocks.
    fn fill(&mut self) -> bool {
        while self.reader.remaining() == 0 {
            let Some((offset, block)) = self.blocks.next() else {
                return true;
            };
            self.offset = offset;
            self.reader = Reader::new(block);
        }
        false
    }

    fn read(&mut self) -> Result<Step, DecodeError> {
        let offset = self.offset as u64;
        let turn = decode_turn(&mut self.reader)?;
        let end = if self.fill() { None } else { Some(decode_end(&mut self.reader)?) };
        Ok(Step { turn, end, offset })
    }
}

impl Iterator for Steps {
    type Item = Result<Step, SegmentError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_over || self.fill() {
            return None;
        }
        let step = self.read().map_err(|error| SegmentError::new(self.offset, error));
        self.is_over = step.is_err();
        Some(step)
    }
}

fn read_header(file: &Bytes) -> Result<(Header, usize), SegmentError> {
    let at = |offset: usize| move |error: DecodeError| SegmentError::new(offset, error);
    let mut reader = Reader::new(file.clone());
    let magic = reader.take("magic", MAGIC.len()).map_err(at(0))?;
    if magic != MAGIC.as_slice() {
        return Err(SegmentError::new(0, "not a kvraft flight recording"));
    }
    let version = reader.u32("format version").map_err(at(8))?;
    if version != FORMAT_VERSION {
        let what = format!(
            "unsupported format {version} (this build reads {FORMAT_VERSION}); replay the file \
             with the build that recorded it"
        );
        return Err(SegmentError::new(8, what));
    }
    let inner = reader.bytes("header").map_err(at(12))?;
    let found = reader.u32("checksum of the header").map_err(at(16 + inner.len()))?;
    if found != checksum_seeded(0, &inner) {
        return Err(SegmentError::new(16, "the header is damaged"));
    }
    let size = file.len() - reader.remaining();
    Ok((decode_header(inner).map_err(at(16))?, size))
}

fn decode_header(inner: Bytes) -> Result<Header, DecodeError> {
    let mut reader = Reader::new(inner);
    let software = reader.bytes("software")?;
    let mut header = Header {
        software: String::from_utf8_lossy(&software).into_owned(),
        cluster: ClusterId(reader.u64("cluster")?),
        member: MemberId(reader.u64("member")?),
        incarnation: reader.u64("incarnation")?,
        number: reader.u64("segment number")?,
        wall_ms: reader.u64("wall clock")?,
        follows: Follows::Start,
        is_redacted: false,
    };
    let follows = reader.u8("relation to the previous segment")?;
    let gap = reader.u64("gap")?;
    header.follows = match follows {
        0 => Follows::Start,
        1 => Follows::Nothing,
        2 => Follows::Gap(gap),
        other => {
            let value = u64::from(other);
            return Err(DecodeError::Unknown { what: "relation to the previous segment", value });
        }
    };
    header.is_redacted = reader.bool("redacted")?;
    reader.finish()?;
    Ok(header)
}

/// Returns the decompressed block at `offset`, and the offset of the next one.
fn read_block(file: &Bytes, offset: usize) -> Result<(Bytes, usize), SegmentError> {
    let torn = |what: &str| SegmentError::new(offset, what);
    let mut reader = Reader::new(file.slice(offset.min(file.len())..));
    let size = reader.u32("size of a block").map_err(|_| torn("a block is truncated"))?;
    let found = reader.u32("checksum of a block").map_err(|_| torn("a block is truncated"))?;
    let size = usize::try_from(size).map_err(|_| torn("a block is too large to load"))?;
    let block = reader.take("block", size).map_err(|_| torn("a block is truncated"))?;
    if found != checksum_seeded(offset as u64, &block) {
        return Err(torn("the checksum of a block does not match"));
    }
    let block = decompress_block(block).ok_or_else(|| torn("a block cannot be decompressed"))?;
    Ok((block, offset + BLOCK_HEAD_BYTES + size))
}
