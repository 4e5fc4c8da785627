//! The plan's clients.

pub(crate) mod client;
pub(crate) mod draw;
pub(crate) mod leased_keys;
pub(crate) mod operations;
