//! Decoding helpers shared by this crate's formats.

use kvraft_base::{DecodeError, LeaseId, Reader};

/// The error for a value that the format does not define.
pub(crate) fn unknown(what: &'static str, value: impl Into<u64>) -> DecodeError {
    DecodeError::Unknown { what, value: value.into() }
}

/// Reads a format version, and rejects any other than `expected`.
pub(crate) fn check_version(
    reader: &mut Reader,
    what: &'static str,
    expected: u8,
) -> Result<(), DecodeError> {
    let version = reader.u8(what)?;
    if version == expected { Ok(()) } else { Err(unknown(what, version)) }
}

pub(crate) fn decode_lease(reader: &mut Reader) -> Result<LeaseId, DecodeError> {
    reader.i64("lease").map(LeaseId)
}
