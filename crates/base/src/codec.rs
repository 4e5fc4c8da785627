//! Reading and writing our own fixed-width little-endian formats.
//!
//! Decoding never panics and never allocates more than the input holds.

use bytes::{Buf, Bytes};

/// An error from decoding bytes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ended early.
    #[error("{what}: {missing} more bytes were expected")]
    Short {
        /// The field that was being read.
        what: &'static str,
        /// The number of missing bytes.
        missing: usize,
    },
    /// A field has a value that the format does not define.
    #[error("{what}: {value} is not a known value")]
    Unknown {
        /// The field that was being read.
        what: &'static str,
        /// Its value.
        value: u64,
    },
    /// A length or count exceeds its limit.
    #[error("{what}: {value} is over the limit of {limit}")]
    TooLarge {
        /// The field that was being read.
        what: &'static str,
        /// Its value.
        value: u64,
        /// The greatest allowed value.
        limit: u64,
    },
    /// A row does not sort after the previous one.
    #[error("{what}: {value} is out of order")]
    OutOfOrder {
        /// The field that orders the rows.
        what: &'static str,
        /// Its value.
        value: u64,
    },
    /// Bytes were left over after the last field.
    #[error("{count} unexpected bytes after the last field")]
    Trailing {
        /// The number of trailing bytes.
        count: usize,
    },
    /// A checksum did not match.
    #[error("{what}: checksum mismatch")]
    Checksum {
        /// The data that the checksum covers.
        what: &'static str,
    },
}

/// Reads fields from the front of `Bytes`; byte strings are shared, not copied.
#[derive(Clone, Debug)]
pub struct Reader {
    bytes: Bytes,
}

impl Reader {
    /// Starts at the first byte.
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        Self { bytes }
    }

    /// The number of unread bytes.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn require(&self, what: &'static str, size: usize) -> Result<(), DecodeError> {
        if self.bytes.len() < size {
            return Err(DecodeError::Short { what, missing: size - self.bytes.len() });
        }
        Ok(())
    }

    /// Reads one byte.
    ///
    /// # Errors
    /// [`DecodeError::Short`] at the end of the input, as for all methods below.
    pub fn u8(&mut self, what: &'static str) -> Result<u8, DecodeError> {
        self.require(what, 1)?;
        Ok(self.bytes.get_u8())
    }

    /// Reads a byte that must be 0 or 1.
    ///
    /// # Errors
    /// [`DecodeError::Unknown`] for any other byte.
    pub fn bool(&mut self, what: &'static str) -> Result<bool, DecodeError> {
        match self.u8(what)? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(DecodeError::Unknown { what, value: u64::from(other) }),
        }
    }

    /// Reads a little-endian `u32`.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn u32(&mut self, what: &'static str) -> Result<u32, DecodeError> {
        self.require(what, 4)?;
        Ok(self.bytes.get_u32_le())
    }

    /// Reads a little-endian `u64`.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn u64(&mut self, what: &'static str) -> Result<u64, DecodeError> {
        self.require(what, 8)?;
        Ok(self.bytes.get_u64_le())
    }

    /// Reads a little-endian `i64`.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn i64(&mut self, what: &'static str) -> Result<i64, DecodeError> {
        self.require(what, 8)?;
        Ok(self.bytes.get_i64_le())
    }

    /// Reads a count of items that each take at least `size_min` bytes. An impossible count is
    /// rejected before anything is allocated for it.
    ///
    /// # Errors
    /// [`DecodeError::TooLarge`] when the remaining input cannot hold that many items.
    pub fn count(&mut self, what: &'static str, size_min: usize) -> Result<usize, DecodeError> {
        let count = self.u32(what)?;
        let limit = self.bytes.len() / size_min.max(1);
        match usize::try_from(count) {
            Ok(count) if count <= limit => Ok(count),
            _ => Err(DecodeError::TooLarge { what, value: u64::from(count), limit: limit as u64 }),
        }
    }

    /// Reads a length-prefixed byte string without copying it.
    ///
    /// # Errors
    /// [`DecodeError::TooLarge`] when the length runs past the end.
    pub fn bytes(&mut self, what: &'static str) -> Result<Bytes, DecodeError> {
        let size = self.count(what, 1)?;
        Ok(self.bytes.split_to(size))
    }

    /// Reads exactly `size` bytes without a length prefix.
    ///
    /// # Errors
    /// [`DecodeError::Short`].
    pub fn take(&mut self, what: &'static str, size: usize) -> Result<Bytes, DecodeError> {
        self.require(what, size)?;
        Ok(self.bytes.split_to(size))
    }

    /// Returns the unread bytes.
    #[must_use]
    pub fn rest(self) -> Bytes {
        self.bytes
    }

    /// Checks that nothing is left over.
    ///
    /// # Errors
    /// [`DecodeError::Trailing`].
    pub fn finish(self) -> Result<(), DecodeError> {
        if self.bytes.is_empty() {
            return Ok(());
        }
        Err(DecodeError::Trailing { count: self.bytes.len() })
    }
}

/// Writes fields to the end of a buffer.
#[derive(Clone, Debug, Default)]
pub struct Writer {
    bytes: Vec<u8>,
}

impl Writer {
    /// An empty buffer.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty buffer with capacity for `size` bytes.
    #[must_use]
    pub fn with_capacity(size: usize) -> Self {
        Self { bytes: Vec::with_capacity(size) }
    }

    /// The number of bytes written.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether nothing has been written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Writes one byte.
    pub fn u8(&mut self, value: u8) -> &mut Self {
        self.bytes.push(value);
        self
    }

    /// Writes one byte, 0 or 1.
    pub fn bool(&mut self, value: bool) -> &mut Self {
        self.u8(u8::from(value))
    }

    /// Writes a little-endian `u32`.
    pub fn u32(&mut self, value: u32) -> &mut Self {
        self.raw(&value.to_le_bytes())
    }

    /// Writes a little-endian `u64`.
    pub fn u64(&mut self, value: u64) -> &mut Self {
        self.raw(&value.to_le_bytes())
    }

    /// Writes a little-endian `i64`.
    pub fn i64(&mut self, value: i64) -> &mut Self {
        self.raw(&value.to_le_bytes())
    }

    /// Writes a count as a `u32`.
    ///
    /// # Panics
    /// When it exceeds `u32::MAX`. All counts have much lower limits.
    pub fn count(&mut self, value: usize) -> &mut Self {
        self.u32(u32::try_from(value).expect("counts and lengths are bounded below 4 GiB"))
    }

    /// Writes a length-prefixed byte string.
    pub fn bytes(&mut self, value: &[u8]) -> &mut Self {
        self.count(value.len());
        self.raw(value)
    }

    /// Writes bytes without a length prefix.
    pub fn raw(&mut self, value: &[u8]) -> &mut Self {
        self.bytes.extend_from_slice(value);
        self
    }

    /// Pads the buffer with zeroes up to `size` bytes.
    pub fn pad_to(&mut self, size: usize) -> &mut Self {
        self.bytes.resize(size.max(self.bytes.len()), 0);
        self
    }

    /// Overwrites previously written bytes with `value`, starting at `at`.
    ///
    /// # Panics
    /// When the range extends beyond the written bytes.
    pub fn replace(&mut self, at: usize, value: &[u8]) -> &mut Self {
        self.bytes[at..at + value.len()].copy_from_slice(value);
        self
    }

    /// Empties the buffer and keeps its allocation.
    pub fn clear(&mut self) {
        self.bytes.clear();
    }

    /// The bytes written so far.
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        &self.bytes
    }

    /// Consumes the writer and returns its bytes.
    #[must_use]
    pub fn finish(self) -> Bytes {
        self.bytes.into()
    }
}
