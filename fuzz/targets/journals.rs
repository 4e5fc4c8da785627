//! Journals that the real writer makes, and that are then damaged, with checksums that are right or
//! wrong.

#![no_main]

#[path = "../../crates/sim/tests/damaged/journals.rs"]
mod journals;

use kvraft_fuzzing::read_bounded;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| read_bounded(data, |bytes| _ = journals::read(bytes)));
