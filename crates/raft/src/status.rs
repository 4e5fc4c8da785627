//! Read-only views of a server's state.
//!
//! They are copies, so that callers hold no reference to the protocol's state.

use kvraft_base::{Entry, HardState, Index, Instant, MemberId, MemberRole, Position, Term};

use crate::Membership;

/// A snapshot of a server's Raft state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Status {
    /// This server.
    pub id: MemberId,
    /// Its term.
    pub term: Term,
    /// The candidate that the server voted for in its current term.
    pub vote: Option<MemberId>,
    /// Its role.
    pub role: RoleName,
    /// The leader, if known.
    pub leader: Option<MemberId>,
    /// The position of the server's last log entry.
    pub last: Position,
    /// The highest index that the server knows to be committed.
    pub commit: Index,
    /// The highest index that is durable on this server's disk.
    pub durable: Index,
    /// Highest index that its state machine has applied.
    pub applied: Index,
    /// The last entry that compaction removed. The journal starts directly after it.
    pub released: Position,
    /// Whether the server has its log but has lost its applied state, and waits for a snapshot.
    pub state_missing: bool,
    /// Whether the server has lost part of its log, and therefore neither votes nor campaigns.
    pub log_incomplete: bool,
    /// The current configuration, committed or not.
    pub membership: Membership,
    /// The target of a pending leadership transfer.
    pub transfer: Option<MemberId>,
    /// The time at which the server's read lease expires, on its own clock.
    pub lease_until: Option<Instant>,
    /// Its followers, if it leads, in order of id.
    pub peers: Vec<PeerStatus>,
}

/// The four roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RoleName {
    /// Follows a leader, or waits for one.
    Follower,
    /// Requests pre-votes.
    PreCandidate,
    /// Campaigns.
    Candidate,
    /// Leads.
    Leader,
}

/// A leader's view of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PeerStatus {
    /// The follower.
    pub id: MemberId,
    /// The follower's role in the current configuration, or `None` if it was removed and the leader
    /// is still informing it of that.
    pub role: Option<MemberRole>,
    /// The highest index that is known to match the leader's log and to be durable on the follower.
    pub matched: Index,
    /// Next index to send.
    pub next: Index,
    /// Its replication state.
    pub state: PeerState,
}

/// The replication state of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PeerState {
    /// Searching for the last entry that both logs share, one Append at a time.
    Probe,
    /// Pipelining entries.
    Replicate,
    /// The follower needs, or is receiving, a snapshot.
    Snapshot,
}

impl crate::Raft {
    /// Term of the entry at this index, as far as it is still known in memory.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.core.log.term_at(index)
    }

    /// Whether this server leads and the follower lacks entries that are no longer in memory.
    #[must_use]
    pub fn is_catching_up(&self, peer: MemberId) -> bool {
        let progress = self.as_leader().and_then(|leader| leader.progress.get(&peer));
        progress.is_some_and(|it| it.matched.index.next() < self.core.log.window_first())
    }

    /// Whether the Appends for this follower belong on the bulk connection. They are never in
    /// flight together with Appends on the control connection.
    #[must_use]
    pub fn uses_bulk_connection(&self, peer: MemberId) -> bool {
        let progress = self.as_leader().and_then(|leader| leader.progress.get(&peer));
        progress.is_some_and(|progress| progress.uses_bulk())
    }

    /// Whether Appends for this follower are on the bulk connection, with no sign of a loss.
    #[must_use]
    pub fn has_bulk_backlog(&self, peer: MemberId) -> bool {
        let progress = self.as_leader().and_then(|leader| leader.progress.get(&peer));
        progress.is_some_and(|progress| progress.has_bulk_backlog())
    }

    /// Whether this server leads and the follower has responded within an election timeout of `now`.
    #[must_use]
    pub fn is_responding(&self, peer: MemberId, now: Instant) -> bool {
        let progress = self.as_leader().and_then(|leader| leader.progress.get(&peer));
        progress.is_some_and(|it| now < it.last_contact + self.core.config.election_timeout)
    }

    /// Whether this server leads and the follower has durably stored the log as of a recent
    /// heartbeat, so it needs no older entries.
    #[must_use]
    pub fn is_up_to_date(&self, peer: MemberId) -> bool {
        self.as_leader().is_some_and(|leader| leader.is_up_to_date(&self.core, peer))
    }

    /// Whether this server still has its log but has lost the applied state that the log builds on.
    /// It must not serve clients until a snapshot arrives.
    #[must_use]
    pub fn is_state_missing(&self) -> bool {
        self.core.is_state_missing()
    }

    /// Whether the state machine has applied an entry of the current term.
    #[must_use]
    pub fn has_applied_in_term(&self) -> bool {
        !self.is_state_missing() && self.term_at(self.core.applied) == Some(self.hard_state().term)
    }

    /// How many entries are committed and not applied here.
    #[must_use]
    pub fn unapplied_count(&self) -> u64 {
        self.core.commit.0 - self.core.applied.0
    }

    /// The entries after `index`, committed or not. They are in memory unless they are applied.
    pub fn entries_after(&self, index: Index) -> impl Iterator<Item = &Entry> {
        self.core.log.entries_from(index.next())
    }

    /// Whether this server is the leader and appended the log's first entry in its current term, so
    /// the log has no entries from an earlier leader.
    #[must_use]
    pub fn leads_from_the_beginning(&self) -> bool {
        self.as_leader().is_some_and(|leader| leader.first_of_term == Index::ZERO.next())
    }

    /// Whether a peer is the leader or a member of the current configuration.
    #[must_use]
    pub fn knows(&self, peer: MemberId) -> bool {
        self.core.members().contains(peer) || self.leader() == Some(peer)
    }

    /// This server's role.
    #[must_use]
    pub fn role(&self) -> RoleName {
        self.role.name()
    }

    /// Whether a leader is known, which may be this server.
    #[must_use]
    pub fn knows_leader(&self) -> bool {
        self.leader().is_some()
    }

    /// Term, vote and commit, as they would be written now.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        HardState { term: self.core.term, vote: self.core.vote, commit: self.core.commit }
    }
}
