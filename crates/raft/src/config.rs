//! A server's settings and its recovered start state.
//!
//! Both are validated once, before the protocol runs, so the protocol can rely on them.
//!
//! Invariant: a [`Raft`](crate::Raft) exists only for a valid configuration and a consistent start.

use std::time::Duration;

use kvraft_base::{Entry, EntryKind, HardState, Index, MemberId, Members, Position, Term, limits};
use serde::{Deserialize, Serialize};

use crate::LeaseReads;

/// The default of [`Config::leader_priority`].
pub const LEADER_PRIORITY_DEFAULT: u8 = 1;

/// The maximum size of unacknowledged entries or forwarded commands on a control connection, where
/// they delay heartbeats. This is half a second at 1 Mbit/s.
pub const CONTROL_BACKLOG_BYTES_MAX: usize = 64 << 10;

/// Timeouts and limits of one server.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Config {
    /// This server. Never 0, never reused.
    pub id: MemberId,
    /// The minimum time without a leader before a campaign. Each wait is drawn from one to two
    /// times this value (Raft §5.2). A leader also steps down after this long without a quorum.
    pub election_timeout: Duration,
    /// The interval between heartbeats. At most a third of `election_timeout`.
    pub heartbeat_interval: Duration,
    /// Longest wait before a campaign once the connection to the leader has closed.
    pub fail_over_jitter_max: Duration,
    /// The maximum encoded size of the entries in one Append. One entry always fits.
    pub append_size_bytes_max: usize,
    /// The maximum number of unacknowledged Appends per follower.
    pub inflight_count_max: usize,
    /// The maximum total size of the entries in unacknowledged Appends, per follower.
    pub inflight_bytes_max: usize,
    /// The maximum size of a follower's unacknowledged entries on the connection that carries
    /// heartbeats. A larger backlog uses the separate bulk connection, and so do entries that are
    /// no longer in memory.
    pub catch_up_bytes_min: usize,
    /// The target size of the in-memory log window. A leader may use a quarter of it for applied
    /// entries that a follower still needs.
    ///
    /// Entries that wait to be persisted or applied can grow the window to twice this size, at
    /// which point proposals are rejected and Appends are dropped.
    pub window_bytes_max: usize,
    /// The maximum size of the entries delivered to the state machine but not yet applied.
    pub apply_bytes_max: usize,
    /// The maximum size of uncommitted proposals. Further ones are rejected as busy.
    pub uncommitted_bytes_max: usize,
    /// Enables the read lease. Like the election timeout, this must be equal on all servers. While
    /// a read lease may hold, no voter elects another leader, even if the leader's connection
    /// closes.
    pub lease: Option<LeaseReads>,
    /// This server's priority for becoming leader. With 0, the server lets the other voters
    /// campaign first. Consensus treats all other values alike: it is the caller that transfers
    /// leadership to a voter with a higher priority.
    pub leader_priority: u8,
    /// Whether this server leaves the choice of a leader to a coordinator. Without its hint, the
    /// server then campaigns only at an election timeout, not when a connection opens or closes.
    pub defers_to_coordinator: bool,
}

impl Config {
    /// Defaults for a local network: 1 s election timeout, 100 ms heartbeats.
    #[must_use]
    pub fn new(id: MemberId) -> Self {
        Self {
            id,
            election_timeout: Duration::from_millis(1000),
            heartbeat_interval: Duration::from_millis(100),
            fail_over_jitter_max: Duration::from_millis(50),
            append_size_bytes_max: 512 * 1024,
            inflight_count_max: 4096,
            inflight_bytes_max: 8 * 1024 * 1024,
            catch_up_bytes_min: CONTROL_BACKLOG_BYTES_MAX,
            window_bytes_max: 64 * 1024 * 1024,
            apply_bytes_max: 16 * 1024 * 1024,
            uncommitted_bytes_max: 32 * 1024 * 1024,
            lease: None,
            leader_priority: LEADER_PRIORITY_DEFAULT,
            defers_to_coordinator: false,
        }
    }

    /// The duration of a read lease, or `None` if it is disabled.
    #[must_use]
    pub(crate) fn read_lease_duration(&self) -> Option<Duration> {
        self.lease.and_then(|lease| lease.length(self.election_timeout))
    }

    /// Checks the settings that the protocol relies on.
    ///
    /// # Errors
    /// The first setting that is out of bounds.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.id == MemberId::ZERO {
            return Err(ConfigError::NoId);
        }
        if self.heartbeat_interval.is_zero() || self.election_timeout > TIMEOUT_MAX {
            return Err(ConfigError::Timing(self.heartbeat_interval, self.election_timeout));
        }
        // One lost heartbeat must not start an election.
        if self.election_timeout < self.heartbeat_interval * 3 {
            return Err(ConfigError::Timing(self.heartbeat_interval, self.election_timeout));
        }
        if self.election_timeout < self.fail_over_jitter_max {
            return Err(ConfigError::Jitter(self.fail_over_jitter_max, self.election_timeout));
        }
        if self.append_size_bytes_max > limits::ENTRY_SIZE_BYTES_MAX {
            return Err(ConfigError::AppendTooLarge(self.append_size_bytes_max));
        }
        // Heartbeats renew the lease, so it must outlast the gap between them.
        if let Some(lease) = self.lease
            && self.read_lease_duration().is_none_or(|length| length < self.heartbeat_interval * 2)
        {
            return Err(ConfigError::Lease(lease, self.election_timeout));
        }
        let bounds = [
            ("append_size_bytes_max", self.append_size_bytes_max),
            ("inflight_count_max", self.inflight_count_max),
            ("inflight_bytes_max", self.inflight_bytes_max),
            ("catch_up_bytes_min", self.catch_up_bytes_min),
            ("window_bytes_max", self.window_bytes_max),
            ("apply_bytes_max", self.apply_bytes_max),
            ("uncommitted_bytes_max", self.uncommitted_bytes_max),
        ];
        match bounds.iter().find(|(_, value)| *value == 0) {
            Some((name, _)) => Err(ConfigError::Zero(name)),
            None => Ok(()),
        }
    }
}

/// A setting out of bounds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Member ids start at 1.
    #[error("member id must not be 0")]
    NoId,
    /// Three heartbeats must fit into an election timeout, or one lost message deposes a leader.
    #[error(
        "heartbeat interval {0:?} and election timeout {1:?}: the interval must be positive \
         and at most a third of the timeout, and the timeout at most an hour"
    )]
    Timing(Duration, Duration),
    /// [`Config::fail_over_jitter_max`] exceeds the election timeout. It would then slow down the
    /// failover that it is meant to speed up.
    #[error("failover jitter {0:?} is longer than the election timeout {1:?}")]
    Jitter(Duration, Duration),
    /// [`Config::append_size_bytes_max`] exceeds the maximum entry size, so a full Append with one
    /// more entry might not fit into a network frame.
    #[error("append_size_bytes_max {0} exceeds the maximum entry size")]
    AppendTooLarge(usize),
    /// A read lease must last longer than it takes to renew it.
    #[error("the election timeout {1:?} is too short for a read lease with {0:?}")]
    Lease(LeaseReads, Duration),
    /// A limit of zero would block all progress.
    #[error("{0} must not be 0")]
    Zero(&'static str),
}

/// The state that recovery read from disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Start {
    /// Term, vote and commit as last written.
    pub hard_state: HardState,
    /// The configuration at `applied`. If the applied state is missing, the configuration at
    /// `released`, if that is known.
    pub members: Members,
    /// Whether `members` may be outdated, because the applied state with the current configuration
    /// is missing. The server then bases no decision on `members`.
    pub members_are_old: bool,
    /// The last entry whose effects are in the table. If it is before `released`, the applied state
    /// is missing: the server needs a snapshot before it can apply or serve, and campaigns only to
    /// replicate its log.
    pub applied: Position,
    /// The position just before the journal's first entry.
    pub released: Position,
    /// The journal's last entry, or `released` if it has none.
    pub last: Position,
    /// The journal's last entries, without gaps and ending at `last`. They include at least every
    /// entry after the later of `applied` and `released`.
    pub tail: Vec<Entry>,
    /// The index up to which the journal is known to have been durable before this start. If the
    /// recovered log is shorter, entries were lost, so the server neither votes nor campaigns until
    /// a leader has restored them.
    pub attested: Index,
}

impl Start {
    /// The start state of a server that has never run.
    #[must_use]
    pub fn fresh(members: Members) -> Self {
        Self {
            hard_state: HardState::default(),
            members,
            members_are_old: false,
            applied: Position::ZERO,
            released: Position::ZERO,
            last: Position::ZERO,
            tail: Vec::new(),
            attested: Index::ZERO,
        }
    }

    /// The later of `applied` and `released`: the position after which the usable log starts.
    pub(crate) fn base(&self) -> Position {
        if self.applied.index < self.released.index { self.released } else { self.applied }
    }

    /// Checks that the fields are consistent. `id` is this server.
    pub(crate) fn validate(&self, id: MemberId) -> Result<(), StartError> {
        if self.last.index < self.applied.index {
            return Err(StartError::AppliedPastLog { applied: self.applied, last: self.last });
        }
        // With peers, a snapshot can close this gap.
        if self.applied.index < self.released.index && self.is_certainly_alone(id) {
            return Err(StartError::Gap { released: self.released, applied: self.applied });
        }
        if self.hard_state.term < self.last.term {
            let term = self.hard_state.term;
            return Err(StartError::TermBehindLog { term, last: self.last });
        }
        self.validate_tail()
    }

    /// Whether the newest configuration in the log is committed and `id` is its only voter. The
    /// configuration in the applied state is not used, because later entries that are now lost may
    /// have added voters.
    fn is_certainly_alone(&self, id: MemberId) -> bool {
        let newest = self.tail.iter().rfind(|entry| entry.kind == EntryKind::Config);
        let whole = self.attested <= self.last.index;
        let newest = newest.filter(|entry| whole && entry.index <= self.hard_state.commit);
        let members = newest.and_then(|entry| Members::decode(entry.payload.clone()).ok());
        members.is_some_and(|members| members.is_quorum(|voter| voter == id))
    }

    fn validate_tail(&self) -> Result<(), StartError> {
        let base = self.base();
        let end = self.tail.last().map_or(base, Entry::position);
        let first = self.tail.first().map_or_else(|| base.index.next(), |entry| entry.index);
        // The tail must hold every entry after `base`. It may also start earlier.
        if end != self.last || base.index.next() < first || first <= self.released.index {
            return Err(StartError::TailElsewhere { first, last: end });
        }
        let mut term = self.released.term;
        for (entry, index) in self.tail.iter().zip(first.0..) {
            let ordered = entry.index == Index(index) && term <= entry.term;
            let members_fine =
                entry.kind != EntryKind::Config || Members::decode(entry.payload.clone()).is_ok();
            let applied_fine = entry.index != self.applied.index || entry.term == self.applied.term;
            if !ordered || !entry.is_intact() || !members_fine || !applied_fine {
                return Err(StartError::BadEntry { at: entry.position() });
            }
            term = entry.term;
        }
        Ok(())
    }
}

/// The reason why a server cannot start from its disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// The configuration is out of bounds.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The applied state is ahead of the journal. Starting anyway could let a leader overwrite
    /// entries that were already applied.
    #[error("the table has applied entries up to {applied}, but the journal ends at {last}")]
    AppliedPastLog {
        /// The last entry that the state machine has applied.
        applied: Position,
        /// End of the journal.
        last: Position,
    },
    /// The entries between the applied state and the start of the journal are lost, and no peer can
    /// send a snapshot.
    #[error(
        "the journal starts after {released}, the table ends at {applied}, and no other member \
         has the state"
    )]
    Gap {
        /// The position just before the journal's first entry.
        released: Position,
        /// The last entry that the state machine has applied.
        applied: Position,
    },
    /// The hard state's term is lower than the term of the last log entry.
    #[error("the hard state's term {term} is lower than that of the last log entry {last}")]
    TermBehindLog {
        /// Term of the hard state.
        term: Term,
        /// End of the journal.
        last: Position,
    },
    /// The recovered entries ([`Start::tail`]) do not span from the applied position to the end of
    /// the log.
    #[error(
        "the log's tail runs from {first} to {last} and does not connect the applied position \
         to the end of the log"
    )]
    TailElsewhere {
        /// The index of the first entry in [`Start::tail`].
        first: Index,
        /// The position at which the tail ends.
        last: Position,
    },
    /// An entry in [`Start::tail`] is damaged or out of order.
    #[error("entry {at} is damaged or out of order")]
    BadEntry {
        /// The entry's position.
        at: Position,
    },
}

/// The longest allowed election timeout. The limit keeps sums of timeouts and random delays far
/// from overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);
