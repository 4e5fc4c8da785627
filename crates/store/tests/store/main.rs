//! Tests of the store's public API on a disk that loses, tears, rejects and corrupts writes.

#![expect(clippy::unwrap_used, reason = "tests may unwrap")]

mod bindings;
mod cleaning;
mod copied_pages;
mod crash;
mod damage;
mod directory;
mod disk;
mod false_clean;
mod install;
mod journal;
mod last_copy;
mod lost_end;
mod members;
mod new_cluster;
mod rebuild;
mod rewrite;
mod scrub;
mod segments;
mod table;
mod tail;
mod world;
