//! What the targets in `fuzz/` call. Only their builds have it, since the readers are private.

/// Reads a token, or what another server says of its tokens: the first byte says which.
pub fn read_token(input: &[u8]) {
    crate::auth::fuzzing::read(input);
}

/// Reads the body of a call through the gateway: the first byte says of which.
pub fn read_call(input: &[u8]) {
    crate::gateway::fuzzing::read(input);
}
