//! Runs that stress the storage: frequent compactions, index merges and interrupted snapshots.
//!
//! These need several settings at once, which independent draws rarely combine. For example, a
//! merge keeps a tombstone only if there are compactions and enough live keys to spare the oldest
//! run.
//!
//! Invariant: the core receives the messages of `TableLane` in the order in which they were sent.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId, Prng};
use kvraft_replica::{LaneOutput, MachineIn, NodeIn, SEQ_HELD, policy::Retention};

use crate::plan::{FaultKind, Policy};
use crate::{
    types::config::{Choices, Draft, draw_quota},
    world::{Event, LANE_DELAY, World, server::LaneId},
};

/// One in this many runs without a quota stresses the storage. With a quota, the live keys alone
/// would fill the table.
const CHURN_ONE_IN: u64 = 6;

/// The default cluster size of these runs. It is small, because each server repeats the same work.
pub(crate) const SERVER_COUNT: u64 = 3;

/// With `interrupt-snapshots`, the receiver loses power after one in this many chunks.
const INTERRUPTED_ONE_IN: u64 = 12;

/// The maximum number of such power losses per run, so that transfers complete.
const INTERRUPTION_COUNT_MAX: u64 = 4;

/// Whether this seed stresses the storage.
pub(crate) fn is_drawn(seed: u64) -> bool {
    draw_quota(seed) == 0 && Prng::new(seed).fork("churn").chance(1, CHURN_ONE_IN)
}

impl Draft {
    /// Overrides the settings that determine the storage's work.
    pub(crate) fn add_churn(&mut self, seed: u64, choices: Choices) {
        let mut prng = Prng::new(seed).fork("churn settings");
        self.kinds = choices.faults.admit(self.kinds, FaultKind::Crash);
        self.workload.keys = prng.one_of(&[6, 16, 32]);
        self.policies.retain(|policy| !matches!(policy, Policy::Compact(_)));
        self.policies.push(Policy::Compact(Retention::Revisions(prng.one_of(&[1, 10]))));
        let config = &mut self.config;
        // A follower that misses a few entries needs a snapshot.
        (config.retain_count, config.window_size_bytes) = (0, 1 << 10);
        (config.checkpoint_size_bytes, config.segment_size_bytes) = (4 << 10, 8 << 10);
        // A snapshot has about one chunk per record, and the receiver commits every few chunks.
        (config.value_size_bytes, config.chunk_size_bytes) = (100, 256);
        config.record_segment_size_bytes = 1 << 10;
        config.interrupts_snapshots = self.kinds.has(FaultKind::Crash);
        config.index_lag = Duration::from_millis(prng.one_of(&[0, 50]));
        // Greedy clients are expensive, so omitting them pays for the additional table commits.
        config.greedy_clients = 0;
    }
}

/// The state of the faults `index-lag` and `interrupt-snapshots`.
#[derive(Debug)]
pub(crate) struct Churn {
    prng: Prng,
    /// The arrival time of the last message from each server's `TableLane` to its core.
    arrivals: BTreeMap<MemberId, Instant>,
    interruptions_left: u64,
}

impl Churn {
    pub(crate) fn new(root: &Prng) -> Self {
        let prng = root.fork("churn faults");
        Self { prng, arrivals: BTreeMap::new(), interruptions_left: INTERRUPTION_COUNT_MAX }
    }
}

impl World {
    /// Applies `index-lag` and `interrupt-snapshots` to an output of a step that took `cost`.
    /// Returns the time until the output arrives.
    pub(crate) fn delay_output(
        &mut self,
        (id, lane): (MemberId, LaneId),
        cost: Duration,
        output: &LaneOutput,
    ) -> Duration {
        let (mut delay, lag_max) = (cost + LANE_DELAY, self.config.index_lag);
        if let LaneOutput::Node(NodeIn::ImportTaken { seq, .. }) = output {
            self.on_chunk_taken(id, *seq, delay);
        }
        let is_for_core = matches!(output, LaneOutput::Node(_) | LaneOutput::Machine(_));
        if lag_max.is_zero() || lane != LaneId::Table || !is_for_core {
            return delay;
        }
        // In production, the state machine may be in the middle of a step, and go on reading its
        // old runs while `TableLane` continues.
        if matches!(output, LaneOutput::Machine(MachineIn::Indexed(_))) {
            delay += self.churn.prng.duration(Duration::ZERO, lag_max);
        }
        let arrival = self.churn.arrivals.entry(id).or_default();
        *arrival = (self.now + delay).max(*arrival);
        arrival.since(self.now)
    }

    fn on_chunk_taken(&mut self, server: MemberId, seq: u64, delay: Duration) {
        if seq >= SEQ_HELD {
            self.sometimes.resume_points += 1;
        } else if self.config.interrupts_snapshots
            && self.churn.interruptions_left > 0
            && !self.second_phase.has_begun()
            && self.churn.prng.chance(1, INTERRUPTED_ONE_IN)
        {
            self.churn.interruptions_left -= 1;
            let incarnation = self.servers[&server].incarnation;
            self.after(delay, Event::PowerLoss { server, incarnation });
            let pause = self.processes.restart_pause();
            self.after(delay + pause, Event::Restart { server });
        }
    }
}
