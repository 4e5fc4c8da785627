//! Fuzzes the JSON gateway's request bodies. The first byte selects the method.

#![no_main]

use kvraft_fuzzing::read_bounded;
use kvraft_server::fuzzing::read_call;
use libfuzzer_sys::fuzz_target;

/// Longer inputs are truncated, because a long list of empty objects would exceed the memory bound
/// of `read_bounded`. The server accounts for that memory before it parses a body.
const SIZE_BYTES_MAX: usize = 8192;

fuzz_target!(|data: &[u8]| read_bounded(&data[..data.len().min(SIZE_BYTES_MAX)], read_call));
