//! Connection code that clients, servers and tools share: TLS, the repair of malformed HTTP/2
//! headers, the sending of traces, and the control socket of a local cluster.

#![warn(missing_docs)]

pub mod authority;
pub mod control;
pub mod recorder;
pub mod tls;
