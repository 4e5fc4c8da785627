//! Protobuf's variable-length integers: seven bits per byte, lowest first. The high bit of a byte
//! is set if another byte follows.

use crate::{DecodeError, Writer};

const SIZE_BYTES_MAX: u32 = 10;

/// Appends `value` in its shortest encoding.
#[inline]
pub fn put_varint(writer: &mut Writer, mut value: u64) {
    for _ in 0..SIZE_BYTES_MAX {
        let low = u8::try_from(value & 0x7f).expect("seven bits fit in a byte");
        value >>= 7;
        if value == 0 {
            writer.u8(low);
            return;
        }
        writer.u8(low | 0x80);
    }
}

/// Removes one varint from the start of `bytes`.
///
/// # Errors
/// The input ends within the number, or the number exceeds 64 bits.
#[inline]
pub fn take_varint(bytes: &mut &[u8]) -> Result<u64, DecodeError> {
    let mut value = 0_u64;
    for place in 0..SIZE_BYTES_MAX {
        let Some((byte, rest)) = bytes.split_first() else {
            return Err(DecodeError::Short { what: "varint", missing: 1 });
        };
        *bytes = rest;
        let low = u64::from(byte & 0x7f);
        // Nine bytes hold 63 bits, so the tenth may add only one.
        if place == SIZE_BYTES_MAX - 1 && *byte > 1 {
            break;
        }
        value |= low << (7 * place);
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(DecodeError::Unknown { what: "varint", value })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_numbers_of_up_to_64_bits_are_accepted() {
        let take = |mut bytes: &[u8]| take_varint(&mut bytes).map(|value| (value, bytes.len()));
        let ten_bytes = |last: u8| [[0xff; 9].as_slice(), &[last]].concat();
        assert_eq!(take(&[0xac, 0x02, 7]), Ok((300, 1)));
        assert_eq!(take(&ten_bytes(1)), Ok((u64::MAX, 0)));
        assert!(matches!(take(&ten_bytes(2)), Err(DecodeError::Unknown { .. })));
        assert!(matches!(take(&[0xac]), Err(DecodeError::Short { .. })));
    }
}
