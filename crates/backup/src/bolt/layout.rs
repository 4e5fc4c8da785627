//! The page layout. All numbers are little-endian.
//!
//! ```text
//! page header   id u64, flags u16, count u16, overflow pages u32
//! meta          magic, version, page size, flags u32; root, sequence, free list, end,
//!               transaction u64; FNV-1a of all that
//! leaf element  flags, position, key size, value size u32
//! branch element  position, key size u32; child u64
//! bucket        root page or 0, sequence u64; with 0, a whole leaf page follows
//! ```
//! A position is relative to the start of its element.

pub(super) const HEADER_SIZE: usize = 16;
pub(super) const ELEMENT_SIZE: usize = 16;
pub(super) const BUCKET_SIZE: usize = 16;
pub(super) const META_SIZE: usize = 64;

pub(super) const FLAG_BRANCH: u16 = 1;
pub(super) const FLAG_LEAF: u16 = 2;
pub(super) const FLAG_META: u16 = 4;
pub(super) const FLAG_FREE_LIST: u16 = 16;
/// Flag of a leaf element whose value is a bucket.
pub(super) const ELEMENT_IS_BUCKET: u32 = 1;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

/// Maximum size of a page's elements. Only a page with a large value approaches it.
pub(crate) const VALUE_SIZE_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) id: u64,
    pub(super) flags: u16,
    pub(super) count: u16,
    /// Number of overflow pages after the first page.
    pub(super) overflow: u32,
}

impl Header {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        Some(Self {
            id: u64_at(bytes, 0)?,
            flags: u16_at(bytes, 8)?,
            count: u16_at(bytes, 10)?,
            overflow: u32_at(bytes, 12)?,
        })
    }

    pub(super) fn encode(self, out: &mut Vec<u8>) {
        out.extend(self.id.to_le_bytes());
        out.extend(self.flags.to_le_bytes());
        out.extend(self.count.to_le_bytes());
        out.extend(self.overflow.to_le_bytes());
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    pub(super) page_size: u32,
    pub(super) root: u64,
    pub(super) free_list: u64,
    /// The first page that was never used.
    pub(super) end: u64,
    pub(super) transaction: u64,
}

impl Meta {
    /// Decodes the meta data that follows a page header.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let meta = bytes.get(..META_SIZE).ok_or("the meta page is too short")?;
        let (body, sum) = meta.split_at(META_SIZE - 8);
        let number = |at| u32_at(body, at).ok_or("the meta page is too short");
        let long = |at| u64_at(body, at).ok_or("the meta page is too short");
        if number(0)? != MAGIC {
            return Err("the magic number is missing");
        }
        if number(4)? != VERSION {
            return Err("unsupported format version");
        }
        if fnv(body).to_le_bytes() != sum {
            return Err("meta page checksum mismatch");
        }
        Ok(Self {
            page_size: number(8)?,
            root: long(16)?,
            free_list: long(32)?,
            end: long(40)?,
            transaction: long(48)?,
        })
    }

    pub(super) fn encode(self, out: &mut Vec<u8>) {
        let begin = out.len();
        for number in [MAGIC, VERSION, self.page_size, 0] {
            out.extend(number.to_le_bytes());
        }
        for number in [self.root, 0, self.free_list, self.end, self.transaction] {
            out.extend(number.to_le_bytes());
        }
        let sum = fnv(&out[begin..]);
        out.extend(sum.to_le_bytes());
    }
}

/// FNV-1a with 64 bits.
fn fnv(bytes: &[u8]) -> u64 {
    let mix = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, mix)
}

pub(super) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}
