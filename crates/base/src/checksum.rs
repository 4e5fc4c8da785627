//! CRC-32C, plain or seeded with a location.

/// CRC-32C of `bytes`.
#[must_use]
pub fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}

/// CRC-32C of `location` followed by `bytes`. Valid bytes at the wrong location do not match, which
/// detects misdirected reads and writes.
#[must_use]
pub fn checksum_seeded(location: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&location.to_le_bytes()), bytes)
}

/// Extends `checksum` with `bytes`, for data that arrives in pieces.
#[must_use]
pub fn checksum_append(checksum: u32, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(checksum, bytes)
}

/// The offset and mask of the one bit whose inversion gives `bytes` the checksum `expected`.
///
/// One flipped bit is always found, and two never yield a result. Other damage to `n` bytes yields
/// a wrong result with a probability of `8 * n / 2^32`.
#[must_use]
pub fn find_flipped_bit(bytes: &[u8], expected: u32) -> Option<(usize, u8)> {
    /// The CRC-32C polynomial, reflected.
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    // A CRC is linear, so a bit's effect on it depends only on the bit's distance from the end.
    let syndrome = checksum(bytes) ^ expected;
    let mut effect = POLYNOMIAL;
    for offset in (0..bytes.len()).rev() {
        for bit in (0..u8::BITS).rev() {
            if effect == syndrome {
                return Some((offset, 1 << bit));
            }
            effect = (effect >> 1) ^ ((effect & 1) * POLYNOMIAL);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_flipped_bit_is_found_and_two_are_not() {
        let intact = *b"twenty bytes of text";
        let bits = || (0..intact.len()).flat_map(|at| (0..8).map(move |bit| (at, 1_u8 << bit)));
        for first in bits() {
            let mut damaged = intact;
            damaged[first.0] ^= first.1;
            assert_eq!(find_flipped_bit(&damaged, checksum(&intact)), Some(first));
            for (at, mask) in bits().filter(|second| *second != first) {
                let mut twice = damaged;
                twice[at] ^= mask;
                assert_eq!(find_flipped_bit(&twice, checksum(&intact)), None);
            }
        }
    }
}
