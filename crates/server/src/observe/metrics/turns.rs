//! Metrics derived from the inputs, outputs and timing of each batch that the driver processes.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use kvraft_base::{Entry, Index, Instant};
use kvraft_raft::Status;
use kvraft_replica::{JournalIn, LaneOutput, MachineIn, NodeIn};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use super::{Metrics, Registry};

/// etcd's default `--warning-apply-duration`.
const SLOW_APPLY_DURATION: Duration = Duration::from_millis(100);

/// Reading a thread's CPU clock is a system call, so of the turns that begin within this time of
/// the previous one, only one in [`CPU_SAMPLE_PERIOD`] is measured.
const CPU_SAMPLE_GAP: Duration = Duration::from_millis(5);

/// A prime, so that the samples rotate through the turns of a repeated request.
const CPU_SAMPLE_PERIOD: u32 = 17;

/// The counters that a [`TurnObserver`] updates.
pub(super) struct TurnCounts {
    slow_applies: Counter,
    late_heartbeats: Counter,
    /// The bytes written to the journal. It is a gauge, not a counter, to match etcd's metric.
    journal_size_bytes: Gauge<u64, AtomicU64>,
    ended_leases: Counter,
    expired_leases: Counter,
    cpu_seconds: Counter<f64, AtomicU64>,
}

impl TurnCounts {
    pub(super) fn new(r: &mut Registry) -> Self {
        Self {
            slow_applies: r.create(
                "etcd_server_slow_apply_total",
                "Entries, or batches of entries, that took more than 100 ms to apply",
            ),
            late_heartbeats: r.create(
                "etcd_server_heartbeat_send_failures_total",
                "Heartbeats, per follower, that this leader sent more than one interval late",
            ),
            journal_size_bytes: r.create(
                "etcd_disk_wal_write_bytes_total",
                "Bytes of log entries written to the journal",
            ),
            ended_leases: r
                .create("etcd_debugging_lease_revoked_total", "Leases revoked or expired"),
            expired_leases: r.create(
                "etcd_debugging_server_lease_expired_total",
                "Leases that expired while this member was the leader",
            ),
            cpu_seconds: r.create(
                "kvraft_core_cpu_seconds_total",
                "Sampled CPU time of consensus and the state machine, which use at most one core",
            ),
        }
    }
}

/// The duration and progress of one step in which the state machine applies entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ApplyStep {
    pub(crate) duration: Duration,
    pub(crate) applied: Index,
    /// An entry is partly applied.
    pub(crate) is_applying: bool,
}

/// Derives metrics from each turn, in which the driver's `Core` processes one batch of inputs. The
/// `Core` owns this observer.
pub(crate) struct TurnObserver {
    metrics: Arc<Metrics>,
    applied: Index,
    /// The total number of leases revoked by clients, as of the previous batch of inputs.
    revoked_leases: u64,
    /// Time spent on the entry that is partly applied.
    apply_time: Duration,
    /// Leases that ended during the current batch of inputs.
    ended_leases: u64,
    /// The time at which the latest turn began.
    turn_began: Instant,
    /// The number of followers after the previous turn.
    follower_count: usize,
    unsampled_turn_count: u32,
}

impl TurnObserver {
    pub(crate) fn new(metrics: Arc<Metrics>, applied: Index) -> Self {
        Self {
            metrics,
            applied,
            revoked_leases: 0,
            apply_time: Duration::ZERO,
            ended_leases: 0,
            turn_began: Instant::ZERO,
            follower_count: 0,
            unsampled_turn_count: 0,
        }
    }

    /// Returns the number of turns that the CPU time of the next one represents, or 0 if that turn
    /// is not measured.
    pub(crate) fn next_cpu_weight(&mut self, now: Instant) -> u32 {
        if now.since(self.turn_began) >= CPU_SAMPLE_GAP {
            return 1;
        }
        self.unsampled_turn_count = (self.unsampled_turn_count + 1) % CPU_SAMPLE_PERIOD;
        if self.unsampled_turn_count == 0 { CPU_SAMPLE_PERIOD } else { 0 }
    }

    pub(crate) fn on_begin(&mut self, now: Instant, inputs: &[NodeIn]) {
        // A leader is stepped at least once per heartbeat interval, so a gap of more than two
        // intervals means that a heartbeat is late.
        if now.since(self.turn_began) > self.metrics.heartbeat_interval * 2 {
            self.metrics.turns.late_heartbeats.inc_by(self.follower_count as u64);
        }
        self.turn_began = now;
        inputs.iter().for_each(|input| self.metrics.peers.on_input(input));
    }

    /// Updates the metrics from a batch of outputs. `status` is called only when a snapshot
    /// transfer ends.
    pub(crate) fn on_outputs(&mut self, outputs: &[LaneOutput], status: impl Fn() -> Status) {
        for output in outputs {
            match output {
                LaneOutput::Journal(JournalIn::Write(write)) => {
                    let size_bytes: usize = write.entries.iter().map(Entry::size_bytes).sum();
                    self.metrics.turns.journal_size_bytes.inc_by(size_bytes as u64);
                }
                LaneOutput::Node(NodeIn::Leases { all: false, leases }) => {
                    self.ended_leases += leases.iter().filter(|it| it.1.is_none()).count() as u64;
                }
                LaneOutput::Machine(MachineIn::Committed(entries)) => {
                    if let Some(last) = entries.last() {
                        let now = std::time::Instant::now();
                        self.metrics.slow_requests.on_committed(last.index, now);
                    }
                }
                other => self.metrics.peers.on_output(other, self.turn_began, &status),
            }
        }
    }

    /// Counts slow applies. The steps of an entry that is applied in slices add up.
    pub(crate) fn on_applied(&mut self, step: ApplyStep) {
        let has_applied = step.applied > self.applied;
        self.applied = step.applied;
        if has_applied || step.is_applying {
            self.apply_time += step.duration;
        }
        if has_applied && std::mem::take(&mut self.apply_time) > SLOW_APPLY_DURATION {
            self.metrics.turns.slow_applies.inc();
        }
    }

    pub(crate) fn add_cpu_time(&self, time: Duration) {
        self.metrics.turns.cpu_seconds.inc_by(time.as_secs_f64());
    }

    /// Updates the lease metrics after a batch of inputs. `followers` is `None` unless this member
    /// is the leader. `revoked_leases` is a running total.
    pub(crate) fn on_end(&mut self, followers: Option<usize>, revoked_leases: u64) {
        self.follower_count = followers.unwrap_or(0);
        let ended = std::mem::take(&mut self.ended_leases);
        let revoked = revoked_leases - self.revoked_leases;
        self.revoked_leases = revoked_leases;
        if ended > 0 {
            self.metrics.turns.ended_leases.inc_by(ended);
            if followers.is_some() {
                self.metrics.turns.expired_leases.inc_by(ended.saturating_sub(revoked));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::tests::metrics, *};

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    #[test]
    fn slices_of_one_entry_add_up_to_a_slow_apply() {
        let metrics = metrics();
        let mut observer = TurnObserver::new(Arc::clone(&metrics), Index(1));
        // A slow step that applies no entry, an entry that is applied quickly, and an entry that is
        // applied in two steps, which together count as slow.
        for (ms, applied, is_applying, expected) in
            [(500, 1, false, 0), (60, 2, false, 0), (60, 2, true, 0), (60, 3, false, 1)]
        {
            let duration = Duration::from_millis(ms);
            let applied = Index(applied);
            observer.on_applied(ApplyStep { duration, applied, is_applying });
            assert_eq!(metrics.turns.slow_applies.get(), expected);
        }
    }

    #[test]
    fn cpu_samples_represent_every_kind_of_turn() {
        let mut observer = TurnObserver::new(metrics(), Index::ZERO);
        assert_eq!(observer.next_cpu_weight(at(100)), 1, "an isolated turn is measured");
        // 170 requests of five turns each.
        let weights: Vec<_> = (0..850).map(|_| observer.next_cpu_weight(at(1))).collect();
        for kind in 0..5 {
            assert_eq!(weights[kind..].iter().step_by(5).sum::<u32>(), 170);
        }
        assert_eq!(weights.iter().filter(|weight| **weight > 0).count(), 50);
    }

    #[test]
    fn late_turn_of_a_leader_counts_once_per_follower() {
        let metrics = metrics();
        let mut observer = TurnObserver::new(Arc::clone(&metrics), Index::ZERO);
        for (ms, followers, expected) in
            [(1000, None, 0), (2000, Some(2), 0), (2190, Some(2), 0), (2400, Some(2), 2)]
        {
            observer.on_begin(at(ms), &[]);
            observer.on_end(followers, 0);
            assert_eq!(metrics.turns.late_heartbeats.get(), expected);
        }
    }
}
