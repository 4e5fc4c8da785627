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
