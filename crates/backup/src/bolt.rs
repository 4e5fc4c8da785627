//! Reads and writes files of bbolt, etcd's storage engine.
//!
//! etcd's snapshots are bbolt files. The format is simple, and the existing crates for it use
//! memory mapping or unsafe code.
//!
//! A file consists of pages. The first two are meta pages, and the newer valid one applies. It
//! points to the root page of a tree whose leaves hold the buckets. Each bucket is either its own
//! tree or a single small page stored inline in the leaf.
//!
//! Invariants:
//! - for any input, reading terminates, uses bounded memory, and reports the damaged page;
//! - writing needs memory for only a few pages, regardless of the file size.
//!
//! The module cannot modify an existing file and does not support nested buckets. Data has no
//! checksums, because the format has none.

mod error;
mod layout;
mod read;
#[cfg(test)]
mod tests;
mod write;

pub use error::BoltError;
pub(crate) use read::Cursor;
pub use read::{Bolt, Bucket, Row};
pub use write::BoltWriter;
pub(crate) use write::META_SIZE_BYTES;
