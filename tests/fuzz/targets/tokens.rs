//! Fuzzes simple tokens, JSON Web Tokens, and peer reports of tokens in use. The first byte selects
//! the kind and whether it gets a valid signature.

#![no_main]

use kvraft_fuzzing::read_bounded;
use kvraft_server::fuzzing::read_token;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| read_bounded(data, read_token));
