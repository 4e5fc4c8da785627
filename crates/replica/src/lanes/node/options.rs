//! The settings of the node lane.

use std::time::Duration;

use kvraft_kv::RequestLimits;
use serde::{Deserialize, Serialize};

/// Limits and intervals of the node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct NodeOptions {
    /// The maximum number of pending requests from this server's clients. More are rejected as
    /// busy.
    pub waiting_count_max: usize,
    /// The maximum number of committed but unapplied entries. Above it, new commands are rejected
    /// as busy.
    pub unapplied_count_max: u64,
    /// The number of entries retained before the checkpoint, so that a slightly lagging follower
    /// needs no snapshot. See [`kvraft_store::LAGGING_RETENTION_FACTOR`] for the exception.
    pub retain_count: u64,
    /// The free space, in bytes, below which the disk is nearly full and commands that may write a
    /// value are rejected. 0 disables the check.
    pub reserve_size_bytes: u64,
    /// The maximum time after its arrival that a request waits for a leader before it is rejected.
    /// It is shorter than the client's timeout, so that the client learns that the request had no
    /// effect.
    pub parked_time_max: Duration,
    /// The snapshot send rate for all followers combined, in bytes per second. At least 1.
    pub snapshot_rate: u64,
    /// The maximum clock drift, in parts per million. Leases are extended by twice this amount.
    pub clock_drift_ppm_max: u32,
    /// The interval at which a leader that supports a newer cluster version queries the members'
    /// supported versions.
    pub version_interval: Duration,
    /// The time that an empty initial member waits before it founds a cluster. If it ran before,
    /// the members that were added then connect in this time, and report that its disk was
    /// replaced. 0 if no peer can connect.
    pub founding_delay: Duration,
    /// Whether a majority of empty initial members founds a cluster, as in etcd. Otherwise all of
    /// them must be empty.
    pub founds_with_majority: bool,
    /// Whether this server rejoins automatically if it has lost its disk. It overrides
    /// `founds_with_majority`.
    pub auto_rejoin: bool,
    /// The configured request limits. The cluster uses the highest of all members.
    pub request_limits: RequestLimits,
}

impl Default for NodeOptions {
    fn default() -> Self {
        Self {
            waiting_count_max: 65_536,
            unapplied_count_max: 5_000,
            retain_count: 10_000,
            reserve_size_bytes: kvraft_store::Options::default().reserve_size_bytes,
            parked_time_max: Duration::from_secs(5),
            snapshot_rate: 512 << 20,
            clock_drift_ppm_max: 500,
            version_interval: Duration::from_secs(2),
            founding_delay: Duration::ZERO,
            founds_with_majority: false,
            auto_rejoin: false,
            request_limits: RequestLimits::DEFAULT,
        }
    }
}
