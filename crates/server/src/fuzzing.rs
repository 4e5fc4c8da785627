//! Entry points for the targets in `tests/fuzz/`. They exist only in fuzzing builds, since the
//! parsers are private.

/// Parses an auth token, or a peer frame that reports token usage. The first byte selects which.
pub fn read_token(input: &[u8]) {
    crate::api::auth::fuzzing::read(input);
}

/// Parses a gateway request body. The first byte selects the method.
pub fn read_call(input: &[u8]) {
    crate::api::transport::gateway::fuzzing::read(input);
}
