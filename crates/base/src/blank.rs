//! Blanked payloads: bytes that a recording replaces with zeroes and stores as a length.
//!
//! A recorded component may depend on a payload's length but never on its contents, so replaying
//! the recording needs only the length.

use std::sync::OnceLock;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::codec::{DecodeError, Reader, Writer};

static ZEROES: [u8; 64 * 1024] = [0; 64 * 1024];

/// The longest blanked payload that decoding accepts. No entry or snapshot chunk is longer.
const SIZE_BYTES_MAX: usize = crate::limits::FRAME_SIZE_BYTES_CEILING;

/// The shared buffers for payloads larger than `ZEROES`, one for each power of two. An allocator may
/// clear a buffer by writing it, so a single one of the maximum size could occupy that much memory.
static LARGE_ZEROES: [OnceLock<Bytes>; 32] = [const { OnceLock::new() }; 32];

/// Returns `size_bytes` zeroes. They share a few buffers, so decoding lengths takes bounded memory.
#[must_use]
pub fn zeroes(size_bytes: usize) -> Bytes {
    if size_bytes <= ZEROES.len() {
        Bytes::from_static(&ZEROES[..size_bytes])
    } else if size_bytes <= SIZE_BYTES_MAX {
        let capacity = size_bytes.next_power_of_two();
        let allocate = || vec![0; capacity.min(SIZE_BYTES_MAX)].into();
        LARGE_ZEROES[capacity.ilog2() as usize].get_or_init(allocate).slice(..size_bytes)
    } else {
        vec![0; size_bytes].into()
    }
}

/// Whether `bytes` is all zeroes. Usually inspects only the first few bytes.
#[must_use]
fn is_zeroes(bytes: &[u8]) -> bool {
    // Comparing large chunks is several times faster than comparing single bytes.
    bytes.chunks(ZEROES.len()).all(|part| *part == ZEROES[..part.len()])
}

/// Appends `bytes`, or only their length if they are all zeroes.
pub fn encode(bytes: &[u8], writer: &mut Writer) {
    let zeroes = is_zeroes(bytes);
    writer.bool(zeroes);
    if zeroes {
        writer.count(bytes.len());
    } else {
        writer.bytes(bytes);
    }
}

/// Decodes the output of [`encode`].
///
/// # Errors
/// Any [`DecodeError`].
pub fn decode(what: &'static str, reader: &mut Reader) -> Result<Bytes, DecodeError> {
    if !reader.bool(what)? {
        return reader.bytes(what);
    }
    let size = reader.u32(what)?;
    match usize::try_from(size) {
        Ok(size) if size <= SIZE_BYTES_MAX => Ok(zeroes(size)),
        _ => {
            let value = u64::from(size);
            let limit = SIZE_BYTES_MAX as u64;
            Err(DecodeError::TooLarge { what, value, limit })
        }
    }
}

/// A `#[serde(with)]` adapter that stores all-zero bytes as a length, and other bytes in full.
pub mod field {
    use super::{Bytes, Deserialize, Deserializer, SIZE_BYTES_MAX, Serialize, Serializer};

    /// Serializes possibly blanked bytes.
    ///
    /// # Errors
    /// The serializer's errors.
    pub fn serialize<S: Serializer>(bytes: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        let size = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        if super::is_zeroes(bytes) {
            (size, Bytes::new()).serialize(to)
        } else {
            (0_u32, bytes).serialize(to)
        }
    }

    /// Deserializes possibly blanked bytes.
    ///
    /// # Errors
    /// The deserializer's errors, and a length above the limit.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        let (size, bytes) = <(u32, Bytes)>::deserialize(from)?;
        match usize::try_from(size) {
            Ok(0) => Ok(bytes),
            Ok(size) if size <= SIZE_BYTES_MAX => Ok(super::zeroes(size)),
            _ => Err(serde::de::Error::custom("payload length exceeds the limit")),
        }
    }
}
