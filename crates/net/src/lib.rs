//! The code for connections that clients, servers and tools share.

#![warn(missing_docs)]

pub mod authority;
pub mod control;
pub mod recorder;
pub mod tls;
