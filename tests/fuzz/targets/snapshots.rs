//! Fuzzes snapshots from a peer, with arbitrary rows, any chunk order, and valid checksums.

#![no_main]

#[path = "../../../crates/replica/tests/replica/damaged/snapshots.rs"]
mod snapshots;

use kvraft_fuzzing::read_bounded;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| read_bounded(data, |bytes| _ = snapshots::read(bytes)));
