//! Rules beyond published Raft: which servers may campaign, and how a leader without applied state
//! behaves.
//!
//! A server that lost data may have lost entries that it acknowledged, so it should not lead. But
//! its log may be the only one that can win an election, so the cluster would stay leaderless if it
//! never campaigned. The same can be true of a learner:
//!
//! 1. The cluster has servers 1 and 2. Leader 2 appends an entry that 1 does not receive, restarts,
//!    and finds its table corrupt. It has the log, but no state to serve. Server 1 cannot win with
//!    its shorter log. So 2 campaigns occasionally, commits its log, and transfers leadership.
//! 2. Servers 1, 2 and 3 are voters, and 4 is a learner. Only server 1 has appended the promotion
//!    of 4. Server 2 leads in a later term, appends an entry that only 4 receives, and fails
//!    permanently. Server 1 counts four voters and needs 3 and 4, but the log of 4 is longer.
//!    Server 3 counts three voters and needs 1, whose log is longer. Only 4 can win. So a learner
//!    campaigns if a candidate with a shorter log requests its vote.
//!
//! Invariant: a server that lacks part of its log, or that may have forgotten its votes or
//! acknowledgements, never campaigns, except under the rules of [`crate::lost_tail`].

use std::time::Duration;

use kvraft_base::{Index, MemberId, MemberRole};

use crate::{
    Config,
    core::Core,
    raft::{Raft, Role},
};

/// The condition under which a server without a leader may campaign.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Eligibility {
    /// Standard Raft.
    Always,
    /// A server that has lost its applied state campaigns only occasionally. It must still
    /// campaign, because its log may be the only one that can win an election.
    Occasionally,
    /// A learner campaigns only after a candidate with a shorter log has requested its vote.
    WhenAsked,
    /// The server is not a voter, may have lost votes or entries, or is installing a snapshot.
    Never,
}

impl Core {
    pub(crate) fn eligibility(&self) -> Eligibility {
        let lacks_entries = self.awaits_repair() || !self.covers_lost_tail(self.log.last());
        if self.awaits_admission || lacks_entries || self.installing.is_some() {
            return Eligibility::Never;
        }
        // Index zero means that the configuration came from startup, not from the log. Such a
        // configuration may be stale, and always lists a joining server as a learner.
        let knows_members = self.members_index() > Index::ZERO;
        let is_learner = self.members().role(self.id()) == Some(MemberRole::Learner);
        match (self.may_vote(), self.is_state_missing()) {
            (true, false) => Eligibility::Always,
            (true, true) if knows_members && !self.other_voters().is_empty() => {
                Eligibility::Occasionally
            }
            (false, _) if knows_members && is_learner => Eligibility::WhenAsked,
            (true | false, _) => Eligibility::Never,
        }
    }

    /// Whether this server is a voter in the last committed configuration or a later one. This
    /// includes a server whose removal is uncommitted, because it may have the only log that can
    /// win an election. If elected, it does not count itself towards a quorum, but must lead until
    /// the removal is committed (Ongaro 2014, §4.2.2).
    fn may_vote(&self) -> bool {
        self.open_configurations().any(|members| members.is_voter(self.id()))
    }
}

impl Raft {
    /// This server's [`Config::leader_priority`].
    #[must_use]
    pub fn leader_priority(&self) -> u8 {
        self.core.config.leader_priority
    }

    /// Whether this server would campaign if leadership were transferred to it.
    #[must_use]
    pub fn can_take_over(&self) -> bool {
        self.core.eligibility() == Eligibility::Always && !self.core.disk_hangs()
    }

    /// Whether this server campaigns at its election timeout. `is_asked` means that a candidate
    /// with a shorter log has requested its vote.
    pub(crate) fn decides_to_campaign(&mut self, is_leaderless: bool, is_asked: bool) -> bool {
        match self.core.eligibility() {
            // The candidate of this term may still wait for this server's vote.
            _ if !self.core.disk_progress.hard_state_is_durable() => false,
            Eligibility::Always if self.core.is_chosen() => true,
            // When its leader times out, a server with leader priority 0 waits for one more
            // election timeout, so that another voter can win.
            Eligibility::Always => is_leaderless || self.core.config.leader_priority > 0,
            Eligibility::Occasionally => is_leaderless && self.core.prng.chance(1, CAMPAIGN_ONE_IN),
            Eligibility::WhenAsked => is_asked,
            Eligibility::Never => false,
        }
    }

    /// Makes a leader that has lost its applied state transfer leadership as soon as its log is
    /// committed. The successor is chosen at random, so that a later attempt can pick another one:
    /// a successor that has also lost its applied state silently ignores the transfer.
    pub(crate) fn hand_over_if_state_missing(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let due = self.core.is_state_missing() && leader.has_committed(&self.core);
        if !due || self.core.transfer.is_some() {
            return;
        }
        let able: Vec<MemberId> = leader.successors(&self.core).collect();
        if let Some(&to) = self.core.prng.pick(&able) {
            self.try_transfer(Some(to));
        }
    }

    /// Whether a leader that has lost its applied state steps down at this heartbeat. Such a leader
    /// normally transfers leadership, so if no transfer is pending, it either has no successor or
    /// cannot commit. It then steps down at a random time to let another server try.
    pub(crate) fn decides_to_step_down(&mut self) -> bool {
        let Config { election_timeout, heartbeat_interval, .. } = self.core.config;
        let timeout = election_timeout * STEP_DOWN_TIMEOUTS;
        let stuck = self.core.is_state_missing() && self.core.transfer.is_none();
        stuck && self.core.prng.duration(Duration::ZERO, timeout) < heartbeat_interval
    }
}

/// A server that has lost its applied state campaigns on average once in this many election
/// timeouts, so that healthy servers usually campaign first.
const CAMPAIGN_ONE_IN: u64 = 8;

/// The average number of election timeouts after which a leader that has lost its applied state
/// steps down, if it cannot transfer leadership. The delay gives the leader time to commit its log,
/// and gives an unreachable successor time to reconnect.
const STEP_DOWN_TIMEOUTS: u32 = 8;
