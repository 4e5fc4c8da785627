//! Ranges, comparisons and hashes over a [`View`](view::View) of one revision, in slices. Queries
//! and transactions share them.

pub(crate) mod hash;
pub(crate) mod keys_size;
mod live_walk;
pub(crate) mod options;
pub(crate) mod pair_loader;
pub(crate) mod range_cursor;
pub(crate) mod range_stream;
mod sorted_pairs;
pub(crate) mod stored_pairs;
pub(crate) mod view;
