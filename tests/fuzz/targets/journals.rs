//! Fuzzes journals that the real writer produced and that are then damaged, with valid or invalid
//! checksums.

#![no_main]

#[path = "../../../crates/replica/tests/replica/damaged/journals.rs"]
mod journals;

use kvraft_fuzzing::read_bounded;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| read_bounded(data, |bytes| _ = journals::read(bytes)));
