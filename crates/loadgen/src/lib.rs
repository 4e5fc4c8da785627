//! A load generator for any etcd v3 endpoint.
//!
//! Sends each request once and with minimal overhead, so that it measures the servers and not
//! itself.
//!
//! Invariants:
//! - at a fixed rate, latency is measured from when a request was due, not from when a busy client
//!   sent it;
//! - a failed request counts as an error and is excluded from percentiles.
//!
//! Not supported: histogram files, multiple machines.

#![warn(missing_docs)]

mod kubernetes;
mod lease;
mod load;
mod noop;
mod phase;
mod report;
mod server;
#[cfg(test)]
mod tests;
mod watch;
mod watch_decoder;
mod wire;

use std::{
    num::{NonZeroU32, NonZeroU64},
    time::Duration,
};

pub use self::{
    kubernetes::Kubernetes,
    load::Benchmark,
    noop::serve_noop,
    phase::Progress,
    report::Report,
    server::{Server, connect},
};

/// The requests that a benchmark sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Writes of random keys.
    Put,
    /// Reads of random keys.
    Range,
    /// Reads of this many consecutive keys, from a random key on.
    Scan(NonZeroU64),
    /// Reads and writes. Holds the percentage of reads.
    Mixed(u64),
    /// Writes of random keys, while watches receive their events.
    Watch {
        /// Number of watches, each on all keys.
        watchers: NonZeroU32,
        /// Number of streams that the watches share.
        streams: NonZeroU32,
    },
    /// Grants the given number of leases, and then sends keep-alives for them.
    Lease(NonZeroU32),
    /// The requests of Kubernetes' API servers.
    Kubernetes(Kubernetes),
}

/// The parameters of a benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The requests to send.
    pub workload: Workload,
    /// Maximum number of requests in flight.
    pub clients: NonZeroU32,
    /// How long to send requests.
    pub duration: Duration,
    /// Total requests per second. If `None`, each client sends as fast as it gets responses.
    pub rate: Option<NonZeroU32>,
    /// Timeout after which a request counts as an error.
    pub timeout: Duration,
    /// Number of distinct keys.
    pub key_count: NonZeroU64,
    /// Size of each value in bytes, or their mean size in the Kubernetes workload.
    pub value_size: usize,
    /// Whether reads are serializable rather than linearizable.
    pub is_serializable: bool,
    /// Random seed for the contents of the written value and for the order of keys.
    pub seed: u64,
}
