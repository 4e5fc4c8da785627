//! Operations on key ranges of any size, which the command line and the page share.
//!
//! Invariants:
//! - memory use does not depend on the number of keys;
//! - requests use only etcd's API and the client's credentials, so the cluster enforces that user's
//!   permissions.

#![warn(missing_docs)]

pub mod deletions;
mod history;
pub mod kubernetes;
mod pages;
pub mod revert;
pub mod usage;

use crate::kubernetes::Location;
use bytes::Bytes;
use kvraft_client::prefix_end;

pub use self::pages::{PAGE_SIZE_BYTES, Pages, SavedState};

/// Returns the `key` and `range_end` that select all keys with this prefix.
#[must_use]
pub fn prefix_bounds(prefix: &Bytes) -> (Bytes, Bytes) {
    // Servers reject an empty key, and `\0` is the smallest other one.
    (prefix.clone().max(Bytes::from_static(b"\0")), prefix_end(prefix))
}

/// Whether a `key` and a `range_end` select `wanted`.
fn contains((key, range_end): &(Bytes, Bytes), wanted: &[u8]) -> bool {
    match &range_end[..] {
        b"" => wanted == key,
        end => wanted >= &key[..] && (end == b"\0" || wanted < end),
    }
}

/// Whether a `key` and a `range_end` select all keys with this prefix.
fn covers(bounds: &(Bytes, Bytes), prefix: &Bytes) -> bool {
    let (start, end) = prefix_bounds(prefix);
    contains(bounds, &start) && (bounds.1 == "\0" || (end != "\0" && end <= bounds.1))
}

/// Whether a key is that of this Kubernetes Namespace, or of an object in it. `None` accepts all.
fn is_in_namespace(key: &[u8], namespace: Option<&str>) -> bool {
    namespace.is_none_or(|name| {
        // With a root such as `/clusters/a/`, the first candidate parses a Namespace's own key as
        // an object in the namespace `namespaces`, so the later candidates are tried for that key.
        let mut candidates = Location::candidates(key).enumerate();
        candidates.any(|(at, it)| it.belongs_to(name) && (at == 0 || it.namespace.is_empty()))
    })
}
