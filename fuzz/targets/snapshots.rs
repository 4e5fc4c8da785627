//! Snapshots that a peer sends, with any rows, in any order of chunks, and with checksums that are
//! right.

#![no_main]

#[path = "../../crates/sim/tests/damaged/snapshots.rs"]
mod snapshots;

use kvraft_fuzzing::read_bounded;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| read_bounded(data, |bytes| _ = snapshots::read(bytes)));
