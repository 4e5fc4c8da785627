//! On-disk format of a segment: one header sector, followed by sector-aligned batches.
//!
//! Segment header, 512 bytes: magic, format version, minimum reader version, directory, cluster,
//! member, segment number, kind, preceding position, sequence of the last preceding batch, attested
//! index, hard state, configuration; zeroes; file size in sectors; CRC-32C of all preceding bytes,
//! seeded with the segment number.
//!
//! Batch header, 96 bytes: magic, CRC-32C of the rest of the header, size and CRC-32C of the body,
//! sequence, last sequence known to be durable, attested index, hard state, truncation index,
//! position before the first entry, entry count, file size in sectors. The body holds the entries,
//! each with its own checksum. Both CRCs are seeded with the segment number and offset, so
//! misdirected data never validates. Batches start at a sector boundary, so writing one never
//! touches the bytes of another.
//!
//! If a batch has blank sectors (all zeroes), the field of the truncation index holds their count
//! and two flags instead. Older builds only display that field.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{
    ClusterId, DecodeError, Entry, HardState, Index, MemberId, Members, MembersDraft, Position,
    Reader, Term, Writer, checksum_seeded,
};

use crate::directory::{
    binding::Binding,
    identity::{FORMAT_VERSION, READER_VERSION_MIN},
};

pub(crate) const DIR: &str = "journal";
/// Alignment of batches in bytes: the disk's atomic write unit.
pub(crate) const SECTOR: u64 = 512;
pub(super) const SECTOR_BYTES: usize = 512;
/// Space for the configuration in a segment header, excluding its length prefix.
const MEMBERS_BYTES_MAX: usize = FILE_SIZE_OFFSET - 105 - 4;
const FILE_SIZE_OFFSET: usize = SECTOR_BYTES - 4 - 4;
pub(super) const BATCH_HEADER_BYTES: usize = 96;
const SEGMENT_MAGIC: u64 = u64::from_le_bytes(*b"kvraftJ1");
const BATCH_MAGIC: u32 = u32::from_le_bytes(*b"kvBA");
/// Upper bound on batch sequence numbers and log indexes. No real journal reaches it, so a header
/// that exceeds it is corrupt even if its checksum matches. Keeps arithmetic far from overflow.
const NUMBER_MAX: u64 = 1 << 63;

/// The format version from which a segment's unwritten part is blank, and its batches count their
/// blank sectors. Readers of version 1 can use such a segment.
const VERSION_ZEROED: u32 = 2;
/// The flags that accompany a count of blank sectors.
const HAS_BLANKS: u64 = 1 << 63;
const TRUNCATES: u64 = 1 << 62;

/// How a segment relates to those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentKind {
    /// The log continues after `prev`. Recovery ignores entries beyond `prev` in earlier segments.
    Continue,
    /// The log restarts after `prev`. Recovery ignores all earlier segments.
    Reset,
}

/// The first sector of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// Older builds write 0 as the directory id, and ignore it.
    pub(crate) owner: Binding,
    /// The segment number, which is also in the file name. Strictly increasing.
    pub(crate) segment: u64,
    pub(crate) kind: SegmentKind,
    /// The log's last position when the segment was created.
    pub(crate) prev: Position,
    /// The sequence number of the last valid batch before this segment. Recovery ignores batches
    /// with higher numbers in earlier segments.
    pub(crate) sequence: u64,
    /// The index up to which the local log was durable.
    pub(crate) attested: Index,
    pub(crate) hard_state: HardState,
    /// The configuration in effect at `prev`, if known. Names and addresses are omitted if they do
    /// not fit.
    pub(crate) members: Option<Members>,
    /// The durable size of the file when it was renamed into place, or 0 if unknown.
    pub(crate) file_size: u64,
    /// Whether the unwritten part of the file is blank. Older builds reused files.
    pub(crate) is_zeroed: bool,
}

/// The reason why a segment header was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HeaderFault {
    Damaged(&'static str),
    Newer { needed: u32 },
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::with_capacity(SECTOR_BYTES);
        let version = if self.is_zeroed { VERSION_ZEROED } else { FORMAT_VERSION };
        writer.u64(SEGMENT_MAGIC).u32(version).u32(READER_VERSION_MIN);
        let Binding { cluster, member, directory } = self.owner;
        writer.u64(directory).u64(cluster.0).u64(member.0).u64(self.segment);
        writer.bool(self.kind == SegmentKind::Reset);
        self.prev.encode(&mut writer);
        writer.u64(self.sequence).u64(self.attested.0);
        write_hard_state(&mut writer, self.hard_state);
        writer.bytes(&self.members.as_ref().map_or(Bytes::new(), encode_members));
        let mut sector = writer.finish().to_vec();
        assert!(sector.len() <= FILE_SIZE_OFFSET, "a header fits into its sector");
        sector.resize(FILE_SIZE_OFFSET, 0);
        sector.extend_from_slice(&sectors(self.file_size).to_le_bytes());
        let sum = checksum_seeded(self.segment, &sector);
        sector.extend_from_slice(&sum.to_le_bytes());
        sector
    }

    pub(super) fn decode(segment: u64, sector: &Bytes) -> Result<Self, HeaderFault> {
        if sector.len() < SECTOR_BYTES {
            return Err(HeaderFault::Damaged("header is truncated"));
        }
        let (body, sum) = sector[..SECTOR_BYTES].split_at(SECTOR_BYTES - 4);
        if checksum_seeded(segment, body).to_le_bytes() != sum {
            return Err(HeaderFault::Damaged("header checksum mismatch"));
        }
        let mut reader = Reader::new(sector.slice(..SECTOR_BYTES - 4));
        let damaged = |_| HeaderFault::Damaged("header cannot be decoded");
        let magic = reader.u64("magic").map_err(damaged)?;
        let version = reader.u32("format version").map_err(damaged)?;
        let needed = reader.u32("reader version").map_err(damaged)?;
        if magic != SEGMENT_MAGIC {
            return Err(HeaderFault::Damaged("not a kvraft journal segment"));
        }
        if needed > FORMAT_VERSION {
            return Err(HeaderFault::Newer { needed });
        }
        let header = Self::decode_fields(&mut reader, version).map_err(damaged)?;
        if header.sequence.max(header.prev.index.0) > NUMBER_MAX {
            return Err(HeaderFault::Damaged("header has a sequence number or index out of range"));
        }
        Ok(header)
    }

    fn decode_fields(reader: &mut Reader, version: u32) -> Result<Self, DecodeError> {
        let directory = reader.u64("directory")?;
        let cluster = ClusterId(reader.u64("cluster")?);
        let member = MemberId(reader.u64("member")?);
        let segment = reader.u64("segment")?;
        let kind = if reader.bool("kind")? { SegmentKind::Reset } else { SegmentKind::Continue };
        let prev = Position::decode(reader)?;
        let sequence = reader.u64("sequence")?;
        let attested = Index(reader.u64("attested")?);
        let hard_state = read_hard_state(reader)?;
        // Older builds did not write this field, so it reads as empty. An unreadable configuration
        // counts as unknown.
        let members = reader.bytes("members").unwrap_or_default();
        // Older builds did not write the file size. In their headers, this offset holds either
        // zeros or the end of a long member list. Both cases decode as 0 (unknown).
        let room = MEMBERS_BYTES_MAX.checked_sub(members.len());
        let size = room.and_then(|room| reader.take("room", room).ok().map(|_| reader.u32("size")));
        let file_size = size.map_or(0, |size| u64::from(size.unwrap_or(0)) * SECTOR);
        let members = Some(members).filter(|it| !it.is_empty());
        let members = members.and_then(|it| Members::decode(it).ok());
        Ok(Self {
            owner: Binding { cluster, member, directory },
            segment,
            kind,
            prev,
            sequence,
            attested,
            hard_state,
            members,
            file_size,
            is_zeroed: version >= VERSION_ZEROED,
        })
    }
}

/// Converts a file size to sectors. Saturates, but no journal file is that large.
fn sectors(size: u64) -> u32 {
    u32::try_from(size / SECTOR).unwrap_or(u32::MAX)
}

/// Encodes a configuration, without names and addresses if it would not fit otherwise.
fn encode_members(members: &Members) -> Bytes {
    let whole = members.encode();
    if whole.len() <= MEMBERS_BYTES_MAX {
        return whole;
    }
    let bare = MembersDraft { infos: BTreeMap::new(), ..members.draft() };
    bare.finish().expect("names and addresses are optional").encode()
}

/// The header that precedes the entries of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) body_size: u32,
    pub(crate) body_sum: u32,
    /// The number of blank sectors in the intact batch.
    pub(crate) blank_count: u64,
    /// The batch's sequence number, which increases by one with each batch.
    pub(crate) sequence: u64,
    /// All batches up to this sequence number were durable before this batch was written.
    pub(crate) synced: u64,
    /// The index up to which the log was once durable. It is lowered if this batch truncates the
    /// log, but does not include this batch's own entries.
    pub(crate) attested: Index,
    pub(crate) hard_state: HardState,
    /// The value of [`kvraft_base::Write::truncate_from`]. Informational; `prev` is authoritative.
    pub(crate) truncate_from: Option<Index>,
    /// The position that precedes the entries. Previously written entries beyond it are discarded.
    pub(crate) prev: Position,
    pub(crate) entry_count: u32,
    /// The durable size of the file when this batch was written, or 0 if unknown.
    pub(crate) file_size: u64,
}

impl BatchHeader {
    /// Size of the batch in the file, including padding.
    pub(crate) fn padded_size(&self) -> u64 {
        (BATCH_HEADER_BYTES as u64 + u64::from(self.body_size)).next_multiple_of(SECTOR)
    }

    /// Index of the last entry, or of `prev` if there are none.
    pub(crate) fn last(&self) -> Index {
        Index(self.prev.index.0.saturating_add(self.entry_count.into()))
    }

    fn encode(&self, place: u64) -> Bytes {
        let mut writer = Writer::with_capacity(BATCH_HEADER_BYTES);
        writer.u32(self.body_size).u32(self.body_sum);
        writer.u64(self.sequence).u64(self.synced).u64(self.attested.0);
        write_hard_state(&mut writer, self.hard_state);
        writer.u64(match self.blank_count {
            0 => self.truncate_from.map_or(0, |index| index.0),
            count if self.truncate_from.is_some() => HAS_BLANKS | TRUNCATES | count,
            count => HAS_BLANKS | count,
        });
        self.prev.encode(&mut writer);
        writer.u32(self.entry_count).u32(sectors(self.file_size));
        let fields = writer.finish();
        let mut header = Writer::with_capacity(BATCH_HEADER_BYTES);
        header.u32(BATCH_MAGIC).u32(checksum_seeded(place, &fields)).raw(&fields);
        assert!(header.len() == BATCH_HEADER_BYTES, "a batch header has a fixed size");
        header.finish()
    }

    fn decode(place: u64, bytes: &Bytes) -> Option<Self> {
        if bytes.len() < BATCH_HEADER_BYTES {
            return None;
        }
        let mut reader = Reader::new(bytes.slice(..BATCH_HEADER_BYTES));
        if reader.u32("magic").ok()? != BATCH_MAGIC {
            return None;
        }
        let sum = reader.u32("header checksum").ok()?;
        if sum != checksum_seeded(place, &bytes[8..BATCH_HEADER_BYTES]) {
            return None;
        }
        let header = Self::decode_fields(&mut reader).ok()?;
        let has_valid_sequence = (1..=NUMBER_MAX).contains(&header.sequence);
        (has_valid_sequence && header.prev.index.0 <= NUMBER_MAX).then_some(header)
    }

    fn decode_fields(reader: &mut Reader) -> Result<Self, DecodeError> {
        let body_size = reader.u32("body size")?;
        let body_sum = reader.u32("body checksum")?;
        let sequence = reader.u64("sequence")?;
        let synced = reader.u64("synced")?;
        let attested = Index(reader.u64("attested")?);
        let hard_state = read_hard_state(reader)?;
        let field = reader.u64("truncate from")?;
        let prev = Position::decode(reader)?;
        let (truncate_from, blank_count) = if field & HAS_BLANKS == 0 {
            ((field > 0).then_some(Index(field)), 0)
        } else {
            let first = Index(prev.index.0.saturating_add(1));
            ((field & TRUNCATES != 0).then_some(first), field & !(HAS_BLANKS | TRUNCATES))
        };
        let entry_count = reader.u32("entry count")?;
        let file_size = u64::from(reader.u32("file size")?) * SECTOR;
        Ok(Self {
            body_size,
            body_sum,
            blank_count,
            sequence,
            synced,
            attested,
            hard_state,
            truncate_from,
            prev,
            entry_count,
            file_size,
        })
    }
}

/// Encodes a batch for the given location into `bytes`, replacing its contents, and pads it to
/// whole sectors. Sets the body size, checksum and blank count in `header`.
pub(super) fn encode_batch(
    segment: u64,
    offset: u64,
    header: &mut BatchHeader,
    entries: &[Entry],
    bytes: &mut Writer,
) {
    let place = place(segment, offset);
    bytes.clear();
    // The header is written last, because it contains the body's checksum.
    bytes.pad_to(BATCH_HEADER_BYTES);
    for entry in entries {
        entry.encode(bytes);
    }
    let body = &bytes.as_slice()[BATCH_HEADER_BYTES..];
    header.body_size = u32::try_from(body.len()).expect("a batch is bounded far below 4 GiB");
    header.body_sum = checksum_seeded(place, body);
    bytes.pad_to(bytes.len().next_multiple_of(SECTOR_BYTES));
    header.blank_count = count_blanks(bytes.as_slice());
    bytes.replace(0, &header.encode(place));
}

/// Whether a sector has the contents of an unwritten one. A batch never begins with such a sector.
pub(super) fn is_blank(sector: &[u8]) -> bool {
    const ZEROES: &[u8] = &[0; SECTOR_BYTES];
    ZEROES.starts_with(sector)
}

fn count_blanks(batch: &[u8]) -> u64 {
    batch.chunks(SECTOR_BYTES).skip(1).filter(|sector| is_blank(sector)).count() as u64
}

/// Padded size in bytes of a batch with these entries.
pub(super) fn batch_size(entries: &[Entry]) -> u64 {
    let body: usize = entries.iter().map(Entry::size_bytes).sum();
    (BATCH_HEADER_BYTES as u64 + body as u64).next_multiple_of(SECTOR)
}

/// The reason why the body of a batch is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    /// A sector is unwritten.
    Torn,
    Checksum,
    Entries,
}

impl Defect {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Torn => "batch is incomplete",
            Self::Checksum => "batch checksum mismatch",
            Self::Entries => "entries do not match the batch header",
        }
    }
}

/// The result of parsing at a possible batch start.
pub(super) enum Parsed {
    /// A complete, valid batch.
    Batch(BatchHeader, Vec<Entry>),
    /// A valid header with an invalid body.
    Broken(BatchHeader, Defect),
    /// No batch.
    Nothing,
}

/// Parses the batch at the start of `bytes`, which were read from `offset`.
pub(super) fn parse_batch(segment: u64, offset: u64, bytes: &Bytes) -> Parsed {
    let place = place(segment, offset);
    let Some(header) = BatchHeader::decode(place, bytes) else { return Parsed::Nothing };
    let end = BATCH_HEADER_BYTES + header.body_size as usize;
    // Require the padding too: a file may end anywhere after a power loss, and later reads and
    // rewrites of this batch use whole sectors.
    if (bytes.len() as u64) < header.padded_size() {
        return Parsed::Broken(header, Defect::Torn);
    }
    let body = bytes.slice(BATCH_HEADER_BYTES..end);
    if checksum_seeded(place, &body) != header.body_sum {
        let padded = &bytes[..end.next_multiple_of(SECTOR_BYTES)];
        let is_torn = count_blanks(padded) > header.blank_count;
        return Parsed::Broken(header, if is_torn { Defect::Torn } else { Defect::Checksum });
    }
    match decode_entries(&header, body) {
        Some(entries) => Parsed::Batch(header, entries),
        None => Parsed::Broken(header, Defect::Entries),
    }
}

fn decode_entries(header: &BatchHeader, body: Bytes) -> Option<Vec<Entry>> {
    let mut reader = Reader::new(body);
    let mut entries = Vec::new();
    let mut index = header.prev.index;
    for _ in 0..header.entry_count {
        let entry = Entry::decode(&mut reader).ok()?;
        if Some(entry.index.0) != index.0.checked_add(1) {
            return None;
        }
        index = entry.index;
        entries.push(entry);
    }
    reader.finish().ok()?;
    Some(entries)
}

/// Checksum seed for the data at `offset` in `segment`. Seeds are unique per location as long as
/// offsets stay below 2^40 (1 TiB).
fn place(segment: u64, offset: u64) -> u64 {
    segment.rotate_left(40) ^ offset
}

pub(crate) fn segment_path(segment: u64) -> String {
    format!("{DIR}/{segment:016x}.seg")
}

/// Path of a segment that is being created.
pub(super) fn temp_path(segment: u64) -> String {
    format!("{DIR}/{segment:016x}.new")
}

/// Staging path of a new cluster's segment, used until the conversion is committed.
pub(super) fn new_cluster_segment_path(segment: u64) -> String {
    format!("{DIR}/{segment:016x}.refound")
}

pub(crate) fn segment_of_name(name: &str) -> Option<u64> {
    number_of_name(name, ".seg")
}

/// Whether this is the name of a temporary segment, or of one that an older build kept for reuse.
/// An operator's copy, such as `NUMBER.seg.old`, is not.
pub(super) fn is_leftover(name: &str) -> bool {
    [".new", ".old", ".refound"].iter().any(|ending| number_of_name(name, ending).is_some())
}

pub(super) fn number_of_name(name: &str, ending: &str) -> Option<u64> {
    let digits = name.strip_suffix(ending).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

fn write_hard_state(writer: &mut Writer, state: HardState) {
    writer.u64(state.term.0).u64(state.vote.map_or(0, |id| id.0)).u64(state.commit.0);
}

fn read_hard_state(reader: &mut Reader) -> Result<HardState, DecodeError> {
    let term = Term(reader.u64("hard state term")?);
    let vote = Some(MemberId(reader.u64("vote")?)).filter(|id| *id != MemberId::ZERO);
    Ok(HardState { term, vote, commit: Index(reader.u64("commit")?) })
}
