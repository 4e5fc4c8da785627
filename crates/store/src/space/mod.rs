//! Measures free disk space, and reserves some for recovery from a full disk.

pub(crate) mod probe;
pub(crate) mod reserve;
