//! The transports of the client API.

pub(super) mod accept;
mod authority;
pub(crate) mod connections;
pub(crate) mod gateway;
