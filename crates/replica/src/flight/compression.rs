//! Compresses the blocks of a recording. Consecutive inputs repeat most of their bytes.
//!
//! A compressed block is its kind, the `u32` size of the original block, and its pieces. Each piece
//! is a `u32` size and an LZ4 block.

use std::borrow::Cow;

use bytes::Bytes;
use lz4_flex::block::{compress_into, decompress_into, get_maximum_output_size};

const KIND_COMPRESSED: u8 = 4;

/// The original size of each piece but the last. It bounds the buffer that LZ4 needs.
const PIECE_BYTES: usize = 64 << 10;

/// Larger blocks stay uncompressed, which bounds the memory for the second copy.
const BLOCK_SIZE_BYTES_MAX: u32 = 4 << 20;

/// Returns the bytes to store for `block`. They are never longer than `block`.
#[must_use]
pub fn compress_block(block: &[u8]) -> Cow<'_, [u8]> {
    try_compress(block).map_or(Cow::Borrowed(block), Cow::Owned)
}

fn try_compress(block: &[u8]) -> Option<Vec<u8>> {
    let size = u32::try_from(block.len()).ok().filter(|size| *size <= BLOCK_SIZE_BYTES_MAX)?;
    let mut stored = vec![KIND_COMPRESSED];
    stored.extend(size.to_le_bytes());
    let mut buffer = vec![0; get_maximum_output_size(block.len().min(PIECE_BYTES))];
    for piece in block.chunks(PIECE_BYTES) {
        let compressed_size = compress_into(piece, &mut buffer).ok()?;
        stored.extend(u32::try_from(compressed_size).ok()?.to_le_bytes());
        stored.extend_from_slice(&buffer[..compressed_size]);
    }
    (stored.len() < block.len()).then_some(stored)
}

/// Reverses [`compress_block`]. Returns `None` if `stored` is malformed.
pub(super) fn decompress_block(stored: Bytes) -> Option<Bytes> {
    let Some(content) = stored.strip_prefix(&[KIND_COMPRESSED]) else { return Some(stored) };
    let (size, mut rest) = content.split_first_chunk()?;
    let size = u32::from_le_bytes(*size);
    if size > BLOCK_SIZE_BYTES_MAX {
        return None;
    }
    let mut block = vec![0; size as usize];
    for piece in block.chunks_mut(PIECE_BYTES) {
        let (compressed_size, after) = rest.split_first_chunk()?;
        let compressed = after.get(..u32::from_le_bytes(*compressed_size) as usize)?;
        if decompress_into(compressed, piece).ok()? != piece.len() {
            return None;
        }
        rest = &after[compressed.len()..];
    }
    rest.is_empty().then(|| block.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_of_several_pieces_are_restored() {
        for size in [PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 3 * PIECE_BYTES] {
            let block: Vec<u8> = (0..=250).cycle().take(size).collect();
            let stored = Bytes::from(compress_block(&block).into_owned());
            assert!(stored.len() < size / 10);
            assert_eq!(decompress_block(stored.slice(..stored.len() - 1)), None);
            assert_eq!(decompress_block(stored).unwrap(), block);
        }
    }
}
