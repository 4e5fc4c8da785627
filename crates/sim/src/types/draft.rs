//! A run while it is being drawn.

use std::time::Duration;

use kvraft_base::Prng;
use kvraft_raft::CONTROL_BACKLOG_BYTES_MAX;
use kvraft_replica::policy::Retention;

use super::{Choices, ClusterConfig};
use crate::plan::{Directive, DirectiveType, FaultKind, FaultKinds};

/// A run's settings, and the parameters for generating its clients and faults.
#[derive(Clone, Debug)]
pub(crate) struct Draft {
    pub(crate) choices: Choices,
    pub(crate) config: ClusterConfig,
    /// The number of clients. Each has one home server.
    pub(crate) clients: u64,
    /// The maximum number of operations per client.
    pub(crate) ops_max: u64,
    pub(crate) mix: ClientMix,
    /// The enabled fault kinds.
    pub(crate) kinds: FaultKinds,
    /// The time before which there is no timed fault.
    pub(crate) faults_from: Duration,
    /// The slowest and fastest clock rates.
    pub(crate) drift_ppm: (u64, u64),
    pub(crate) directives: Vec<Directive>,
    /// The approximate amount of data, or 0 if it is only a few kilobytes.
    pub(crate) data_bytes: usize,
    /// Whether the run aims at a few transient states, and must stay cheap.
    pub(crate) is_drill: bool,
}

/// The kinds of operations that the plan's clients send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientMix {
    /// The number of keys in use.
    pub(crate) keys: u64,
    /// Whether clients also use transactions and ranges. Without them, linearizability can be
    /// checked for each key separately.
    pub(crate) rich: bool,
    /// Whether clients send serializable reads, which may be stale.
    pub(crate) stale_reads: bool,
    /// Whether clients send historical reads and compactions.
    pub(crate) reads_history: bool,
    /// Whether tables reach their quota. Each client then compacts at the end.
    pub(crate) fills_tables: bool,
    /// Whether some keys have leases.
    pub(crate) has_leased_keys: bool,
}

/// Draws `boundary` or one of its neighbours.
pub(crate) fn near(prng: &mut Prng, boundary: i64) -> i64 {
    boundary + prng.one_of(&[-1, 0, 1])
}

/// Draws an index below `length`.
pub(crate) fn draw_index(prng: &mut Prng, length: usize) -> usize {
    usize::try_from(prng.below(length as u64)).expect("the index is below a usize")
}

impl Draft {
    /// Whether the user's choice of faults permits this kind.
    pub(crate) fn allows(&self, kind: FaultKind) -> bool {
        self.choices.faults.admit(FaultKinds::NONE, kind).has(kind)
    }

    pub(crate) fn add(&mut self, directive: impl DirectiveType) {
        self.directives.push(directive.into());
    }

    /// Adds a directive that is easier to read in the syntax of plans, such as a chain of faults.
    pub(crate) fn add_line(&mut self, line: &str) {
        self.directives.push(Directive::drawn(line));
    }

    /// The directives of one type that have been drawn so far.
    pub(crate) fn all<T: DirectiveType>(&self) -> impl Iterator<Item = &T> {
        self.directives.iter().filter_map(T::select)
    }

    pub(crate) fn has<T: DirectiveType>(&self) -> bool {
        self.all::<T>().next().is_some()
    }

    /// Sets few, some or most sizes, because many paths need several small ones at once. Runs with
    /// much data keep large sizes, and are thus quick.
    pub(crate) fn draw_sizes(&mut self, prng: &mut Prng) {
        let eighths = prng.one_of(&[1, 1, 2, 5]);
        let config = &mut self.config;
        for size in ClusterConfig::SIZES {
            let largest = *size.drawn.last().expect("each size has values");
            if (size.get)(config).is_some() {
                continue;
            }
            if self.data_bytes == 0 && prng.chance(eighths, 8) {
                (size.set)(config, prng.pick(size.drawn).copied());
            } else if self.data_bytes > 0 && largest >= 64 << 10 {
                (size.set)(config, Some(largest));
            }
        }
        // With a slow disk or a long link, two entries per round trip are fewer than the clients
        // retry, so the backlog would grow forever.
        if config.election_timeout > Duration::from_millis(400)
            && config.appends_in_flight == Some(1)
        {
            config.append_bytes.take_if(|size_bytes| *size_bytes == 200);
        }
    }

    /// Enables all shipped policies in seven of eight runs, and a random half in the others.
    /// Fewer runs get auto-compaction, `replicate-reads` or `coord-chooses-leader`, because those
    /// are off by default.
    pub(crate) fn draw_policies(&mut self, seed: u64) {
        let mut prng = Prng::new(seed).fork("policies");
        let time = Retention::Time(Duration::from_millis(prng.one_of(&[200, 1_000, 3_000, 3_000])));
        let revisions = Retention::Revisions(prng.one_of(&[1, 10, 100]));
        let retention = prng.one_of(&[time, revisions]);
        let is_shipped = prng.chance(7, 8);
        let config = &mut self.config;
        for is_enabled in [
            &mut config.announces,
            &mut config.has_permission_gate,
            &mut config.paces_upkeep,
            &mut config.checks_members,
            &mut config.schedules_fairly,
        ] {
            *is_enabled = is_shipped || prng.chance(1, 2);
        }
        config.retention = prng.chance(1, 3).then_some(retention);
        config.replicates_reads = prng.chance(1, 8);
        config.coord_chooses_leader = prng.chance(1, 8);
    }

    /// Scales the entries in flight to a reserve of 1 MiB, an eighth of which must cover them.
    pub(crate) fn limit_entries_in_flight(&mut self) {
        self.config.appends_in_flight = Some(1);
        self.config.append_bytes = Some(4 << 10);
        self.config.in_flight_bytes = Some(128 << 10);
    }

    /// Raises the election timeout to `least`. The fault phase grows with it, unless the user has
    /// chosen its length.
    pub(crate) fn raise_election_timeout(&mut self, least: Duration) {
        let config = &mut self.config;
        if let Some(growth) = least.checked_sub(config.election_timeout) {
            let count = config.faults_until.as_nanos() / config.election_timeout.as_nanos();
            let growth = growth * u32::try_from(count).unwrap_or(0);
            config.faults_until = self.choices.first_phase.unwrap_or(config.faults_until + growth);
            config.election_timeout = least;
            config.heartbeat_interval = least / 10;
        }
    }

    /// Raises the sizes that would split this much data into thousands of chunks and files.
    pub(crate) fn expect_data(&mut self, size_bytes: usize) {
        self.data_bytes += size_bytes;
        let config = &mut self.config;
        let part = self.data_bytes / 16;
        for size in [
            &mut config.chunk_size_bytes,
            &mut config.checkpoint_size_bytes,
            &mut config.window_size_bytes,
        ] {
            *size = part.max(*size);
        }
        for size in [&mut config.segment_size_bytes, &mut config.record_segment_size_bytes] {
            *size = (part as u64).max(*size);
        }
        config.catch_up_size_bytes =
            config.catch_up_size_bytes.max(part.min(CONTROL_BACKLOG_BYTES_MAX));
        if part > 0 && config.index_run_changes > 0 {
            config.index_run_changes = config.index_run_changes.max(200);
        }
    }
}
