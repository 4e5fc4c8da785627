//! Operations on key ranges of any size, which the command line and the page share.
//!
//! Invariants:
//! - memory use does not depend on the number of keys;
//! - requests use only etcd's API and the client's credentials, so the cluster enforces that user's
//!   permissions.

#![warn(missing_docs)]

mod pages;
pub mod revert;
pub mod usage;

use bytes::Bytes;
use kvraft_client::prefix_end;

pub use self::pages::{PAGE_SIZE_BYTES, Pages, SavedState};

/// Returns the `key` and `range_end` that select all keys with this prefix.
#[must_use]
pub fn prefix_bounds(prefix: &Bytes) -> (Bytes, Bytes) {
    // Servers reject an empty key, and `\0` is the smallest other one.
    (prefix.clone().max(Bytes::from_static(b"\0")), prefix_end(prefix))
}
