//! The parts of a connection that clients, servers and proxies share.

#![warn(missing_docs)]

pub mod authority;
pub mod recorder;
pub mod tls;
