//! A run's blocked Bloom filter (Putze et al., WEA 2007). All bits of a key are in one 64-byte
//! line, so a lookup reads one row. About 1 % of absent keys pass.

use bytes::Bytes;
use kvraft_base::mix;

use super::BLOCK_SIZE_BYTES;

const LINE_SIZE_BYTES: usize = 64;
const ROW_LINE_COUNT: usize = BLOCK_SIZE_BYTES / LINE_SIZE_BYTES;
const BITS_PER_KEY: u64 = 10;
const PROBE_COUNT: u32 = 6;

/// A run with more keys has no filter, because a filter is built in memory (40 MiB at this size).
/// Run sizes grow geometrically, so few runs are that large.
const KEY_COUNT_MAX: u64 = 1 << 25;

/// Hashes a key. The function is part of the format.
pub(super) fn hash(key: &[u8]) -> u64 {
    let (words, rest) = key.as_chunks();
    let hash = words.iter().fold(key.len() as u64, |hash, it| mix(hash ^ u64::from_le_bytes(*it)));
    mix(rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)) ^ hash)
}

/// Locates the 64-byte filter line that holds the bits of `hash`. Returns its row number within the
/// filter and its byte offset in that row, or `None` if there is no filter.
pub(super) fn locate(hash: u64, line_count: u32) -> Option<(u32, usize)> {
    let line = line_of(hash, line_count)?;
    Some((u32::try_from(line / ROW_LINE_COUNT).ok()?, line % ROW_LINE_COUNT * LINE_SIZE_BYTES))
}

/// Whether a key may be in the run, or `None` if the row is too short.
pub(super) fn contains(row: &[u8], offset: usize, hash: u64) -> Option<bool> {
    let line = row.get(offset..offset + LINE_SIZE_BYTES)?;
    Some(probes(hash).all(|(byte, bit)| line[byte] & bit != 0))
}

fn line_of(hash: u64, line_count: u32) -> Option<usize> {
    usize::try_from(hash.checked_rem(line_count.into())?).ok()
}

/// The byte offset and the mask of each of a hash's bits in its line.
fn probes(hash: u64) -> impl Iterator<Item = (usize, u8)> {
    let bits = mix(hash);
    (0..PROBE_COUNT).map(move |probe| {
        let [byte, bit, ..] = (bits >> (11 * probe)).to_le_bytes();
        (usize::from(byte) % LINE_SIZE_BYTES, 1 << (bit % 8))
    })
}

#[derive(Debug)]
pub(super) struct FilterBuilder {
    pub(super) line_count: u32,
    lines: Vec<u8>,
    /// The number of bytes that [`FilterBuilder::next_row`] has returned.
    taken: usize,
}

impl FilterBuilder {
    pub(super) fn new(key_count_max: u64) -> Self {
        let key_count = if key_count_max <= KEY_COUNT_MAX { key_count_max } else { 0 };
        let line_count = (key_count * BITS_PER_KEY).div_ceil(8 * LINE_SIZE_BYTES as u64);
        let line_count = u32::try_from(line_count).expect("the key count is bounded");
        Self { line_count, lines: vec![0; line_count as usize * LINE_SIZE_BYTES], taken: 0 }
    }

    pub(super) fn add(&mut self, key: &[u8]) {
        let hash = hash(key);
        let Some(line) = line_of(hash, self.line_count) else { return };
        probes(hash).for_each(|(byte, bit)| self.lines[line * LINE_SIZE_BYTES + byte] |= bit);
    }

    pub(super) fn next_row(&mut self) -> Option<Bytes> {
        let row = self.lines[self.taken..].chunks(ROW_LINE_COUNT * LINE_SIZE_BYTES).next()?;
        self.taken += row.len();
        Some(Bytes::copy_from_slice(row))
    }
}
