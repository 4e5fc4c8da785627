//! Entry points for the targets in `fuzz/`. They exist only in fuzzing builds, since the parsers
//! are private.

/// Parses a token or a peer's token usage frame, as selected by the first byte.
pub fn read_token(input: &[u8]) {
    crate::api::auth::fuzzing::read(input);
}

/// Parses a gateway request body. The first byte selects the method.
pub fn read_call(input: &[u8]) {
    crate::api::transport::gateway::fuzzing::read(input);
}
