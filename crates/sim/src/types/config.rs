//! The user's choices for a run, and the limits and server options that follow from its settings.

use std::time::Duration;

use kvraft_base::{ClusterId, MemberId};
use kvraft_kv::{IndexOptions, ReadOptions, Versions, WatchOptions};
use kvraft_raft::{Config, LEADER_PRIORITY_DEFAULT};
use kvraft_replica::{IntegrityOptions, MachineOptions, NodeOptions, OpenOptions, VersionHold};
use kvraft_store::Options;

use super::ClusterConfig;
use crate::{network::NetworkConfig, plan::FaultChoice};

/// The approximate time to persist one batch of writes on the slowest simulated disk: two syncs
/// plus queueing.
const DISK_TURN_MAX: Duration = Duration::from_millis(100);

/// The production limit on a server's pending requests. The clients of a run cannot reach it.
pub(crate) const WAITING_COUNT_MAX: usize = 65_536;

/// A limit on a server's unapplied entries that no run reaches.
pub(crate) const UNAPPLIED_COUNT_MAX: u64 = 5_000;

/// A limit on applied changes that are not yet in the table. No run reaches it.
pub(crate) const OVERLAY_SIZE_BYTES_MAX: usize = 64 << 20;

/// The settings that the user can choose. The rest are drawn from the seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choices {
    /// The number of servers, 1 to 7. Drawn if `None`.
    pub servers: Option<u64>,
    /// The number of clients. Drawn if `None`.
    pub clients: Option<u64>,
    /// The maximum number of operations that a client may draw.
    pub ops_max: u64,
    /// The duration of the fault phase. Drawn if `None`.
    pub first_phase: Option<Duration>,
    /// The allowed faults.
    pub faults: FaultChoice,
    /// Whether the run is plain Raft: only puts, gets, crashes and disconnections. `faults` is then
    /// ignored.
    pub is_plain: bool,
    /// The number of events kept as text for the report; 0 keeps none and is fastest.
    pub trace_line_count: usize,
}

impl Default for Choices {
    fn default() -> Self {
        Self {
            servers: None,
            clients: None,
            ops_max: 60,
            first_phase: None,
            faults: FaultChoice::default(),
            is_plain: false,
            trace_line_count: 0,
        }
    }
}

impl Choices {
    /// Whether the seed alone selects the faults, the clients and the length of a run.
    pub(crate) fn leaves_run_to_seed(self) -> bool {
        Self { servers: None, trace_line_count: 0, ..self } == Self::default()
    }
}

/// The longest usual time for a round trip and a durable write on a disk that is `slowness` times
/// slower than normal.
pub(crate) fn broadcast_time(network: &NetworkConfig, free_disks: bool, slowness: u64) -> Duration {
    let slowness = if free_disks { 0 } else { u32::try_from(slowness).unwrap_or(u32::MAX) };
    (network.delay_min + network.delay_extra_mean * 3) * 2 + DISK_TURN_MAX * slowness
}

/// Raft §5.6: the broadcast time must be well below the election timeout. Otherwise no leader lasts,
/// and the run tests nothing.
pub(crate) fn election_timeout_min(
    network: &NetworkConfig,
    free_disks: bool,
    slowness: u64,
) -> Duration {
    broadcast_time(network, free_disks, slowness) * 4
}

fn watch_options() -> WatchOptions {
    WatchOptions {
        // A stream buffers only a few responses, so that slow watchers fall behind.
        stream_size_bytes_max: 500,
        streams_size_bytes_max: 1_000,
        large_size_bytes: 100,
        large_buffers_size_bytes_max: 200,
        stall_timeout: Duration::from_millis(300),
        // The next batch of watch events is delayed by this much per response. The value is
        // high, so that events are batched even after a single response.
        batch_delay: Duration::from_millis(5),
        ..Default::default()
    }
}

impl ClusterConfig {
    /// The time after which a server times out a client request, as in production.
    pub(crate) fn request_time_max(&self) -> Duration {
        Duration::from_secs(5) + self.election_timeout * 2
    }

    /// The limit on applied changes that are not yet in the table. As on real servers, it is at
    /// least the checkpoint size. With a lower limit, applying would pause before enough changes
    /// for a checkpoint had accumulated, and would wait for the checkpoint timer.
    pub(crate) fn overlay_size_bytes_max(&self) -> usize {
        self.overlay_size_bytes_max.max(self.checkpoint_size_bytes)
    }

    /// Whether some keys have leases. False in runs with authentication, where using a lease would
    /// require permission for all its keys.
    pub(crate) fn has_leased_keys(&self) -> bool {
        self.holders > 0 && !self.accounts
    }

    /// Whether the servers run any of the policies of [`kvraft_replica::policy`].
    pub(crate) fn has_policies(&self) -> bool {
        self.announces
            || self.has_permission_gate
            || self.paces_upkeep
            || self.checks_members
            || self.schedules_fairly
            || self.replicates_reads
            || self.coord_chooses_leader
            || self.retention.is_some()
    }

    pub(crate) fn clock_drift_ppm_max(&self) -> u32 {
        let default = NodeOptions::default().clock_drift_ppm_max;
        self.lease.map_or(default, |lease| lease.drift_ppm_max)
    }

    pub(crate) fn leader_priority(&self, id: MemberId) -> u8 {
        let at = usize::try_from(id.0.saturating_sub(1)).unwrap_or_default();
        let at = at.checked_rem(self.leader_priorities.len());
        at.map_or(LEADER_PRIORITY_DEFAULT, |at| self.leader_priorities[at])
    }

    fn integrity_options(&self) -> IntegrityOptions {
        let interval = Some(self.scrub_interval).filter(|interval| !interval.is_zero());
        IntegrityOptions {
            scrub_interval: interval,
            comparison_interval: if self.compares_hashes { interval } else { None },
            retry_interval: self.election_timeout / 2,
            // Process little data per step, so that scrubbing and hashing interleave with other
            // work.
            slice_size_bytes: 32 << 10,
        }
    }

    pub(crate) fn open_options(
        &self,
        id: MemberId,
        cluster: ClusterId,
        incarnation: u64,
        versions: Versions,
        seed: u64,
    ) -> OpenOptions {
        let mut raft = Config::new(id);
        raft.election_timeout = self.election_timeout;
        raft.heartbeat_interval = self.heartbeat_interval;
        raft.catch_up_bytes_min = self.catch_up_size_bytes;
        raft.window_bytes_max = self.window_size_bytes;
        raft.lease = self.lease;
        raft.leader_priority = self.leader_priority(id);
        let store = Options {
            segment_size_bytes: self.segment_size_bytes,
            record_segment_size_bytes: self.record_segment_size_bytes,
            quick_repair_from_bytes: self.quick_repair_bytes,
            accepts_lost_end: false,
            reserve_size_bytes: self.disk_reserve,
            quota_size_bytes: self.quota,
            rewrite_from_bytes: self.rewrite_bytes,
            ..Options::default()
        };
        let options = OpenOptions {
            raft,
            store,
            watch: watch_options(),
            node: NodeOptions {
                retain_count: self.retain_count,
                reserve_size_bytes: self.disk_reserve,
                waiting_count_max: self.waiting_count_max,
                unapplied_count_max: self.unapplied_count_max,
                // A request that waits for a leader must be rejected before any client's attempt
                // times out.
                parked_time_max: self.election_timeout.max(Duration::from_millis(500)) * 7 / 8,
                version_interval: self.election_timeout,
                auto_rejoin: self.auto_rejoin,
                founds_with_majority: !self.all_founders,
                clock_drift_ppm_max: self.clock_drift_ppm_max(),
                ..NodeOptions::default()
            },
            machine: MachineOptions {
                checkpoint_size_bytes: self.checkpoint_size_bytes,
                checkpoint_interval: self.checkpoint_interval,
                overlay_size_bytes_max: self.overlay_size_bytes_max(),
                // The state machine handles only a few records and entries per call of `step`, so
                // that most work takes several calls.
                slice_size_bytes: 16 * 1024,
                apply_count_max: 16,
                reads: ReadOptions::default(),
                index: match self.index_run_changes {
                    0 => IndexOptions::default(),
                    count => IndexOptions {
                        unflushed_size_bytes_max: self.overlay_size_bytes_max(),
                        ..IndexOptions::tiny(count)
                    },
                },
            },
            integrity: self.integrity_options(),
            snapshot_chunk_bytes: self.chunk_size_bytes,
            versions,
            version_hold: VersionHold::default(),
            cluster,
            incarnation,
            seed,
        };
        self.with_sizes(options)
    }

    /// Like [`Self::set`], for a line of a plan, where `memory-mib` caps only earlier lines.
    pub(crate) fn set_in_order(&mut self, name: &str, word: &str) -> Result<(), String> {
        const MEMORY: &str = "memory-mib";
        if name == MEMORY {
            self.uncapped_sizes.clear();
        } else if word == "none" {
            // An unset size has no line in the written plan.
            self.uncapped_sizes.remove(name);
        } else if self.memory_mib.is_some() {
            let names = Self::SIZES.iter().map(|size| size.name);
            let mut capped = names.take_while(|size| *size != MEMORY);
            self.uncapped_sizes.extend(capped.find(|size| *size == name));
        }
        self.set(name, word)
    }

    fn with_sizes(&self, mut options: OpenOptions) -> OpenOptions {
        let uncapped = Self::SIZES.iter().filter(|size| self.uncapped_sizes.contains(size.name));
        for size in Self::SIZES.iter().chain(uncapped) {
            if let Some(value) = (size.get)(self) {
                (size.apply)(&mut options, value);
            }
        }
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limit_caps_only_the_sizes_on_earlier_lines() {
        let uncommitted_bytes_max = |lines: [(&str, &str); 2]| {
            let mut config = ClusterConfig::plain();
            lines.iter().for_each(|(name, word)| config.set_in_order(name, word).unwrap());
            let options = config.with_sizes(OpenOptions::new(MemberId(1), ClusterId(1)));
            options.raft.uncommitted_bytes_max
        };
        let memory = ("memory-mib", "64");
        let size = ("uncommitted-bytes", "33554432");
        assert_eq!(uncommitted_bytes_max([memory, size]), 32 << 20);
        assert!(uncommitted_bytes_max([size, memory]) < 32 << 20);
    }
}
