//! Simple tokens, JSON Web Tokens, and what another server says of the tokens in use: the first
//! byte says which, and whether it gets a signature that is right.

#![no_main]

use kvraft_fuzzing::read_bounded;
use kvraft_server::fuzzing::read_token;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| read_bounded(data, read_token));
