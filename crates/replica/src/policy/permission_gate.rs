//! Decides whether a server knows its permissions, and delays or rejects requests until it does.
//!
//! The applied state alone cannot decide that. An early prefix of the log has no users, and looks
//! as if authentication were disabled, although its keys may still be current.
//!
//! | event | permissions |
//! |---|---|
//! | the server starts | unknown |
//! | it finds a leader after having none, or resumes after a pause or a full disk | unknown |
//! | it begins to receive a snapshot, or drops committed entries for lack of space | unknown |
//! | a linearizable read succeeds that began after the last of these events | known |
//! | it lags, was up to date before, and has applied the leader's newest auth change | known |
//! | it has had no leader for three election timeouts, and its local state suffices | known |
//!
//! They are also unknown while a root password has yet to enable authentication, and while a
//! committed restriction waits to be applied. A server that loses its leader keeps its permissions,
//! so that operators can read its keys and back it up.
//!
//! The gate also holds the server's [outage](outage), from which all waits for a leader are timed.
//!
//! The gate also applies without authentication. It costs one read after each election, and a
//! server that is not intact serves nothing without a quorum.
//!
//! Invariants:
//! - known permissions include every change that was committed before the server last found a
//!   leader or, if it has no leader, every restriction in its own log at that time;
//! - they are unknown before the server applies an entry that it receives after such an event, if
//!   the owner calls [`PermissionGate::observe`] after each step of `Node` and `MachineLane`.

mod local_state;
mod outage;

use std::time::Duration;

use kvraft_base::{Index, Instant, MemberId};
use kvraft_kv::AuthStatus;
use kvraft_raft::RoleName;

use self::outage::{Lag, Outage};
use crate::lanes::{
    machine::MachineLane,
    node::{Node, Stall},
};

/// Election timeouts without a leader, after which a server relies on its local state.
const LEADERLESS_TIMEOUTS: u32 = 3;

/// A server's knowledge of users, roles and whether authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permissions {
    /// The applied state may permit too much. Only probes and status requests are served.
    Unknown(UnknownCause),
    /// The applied state decides.
    Known(AuthStatus),
}

/// The reason why permissions are unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnknownCause {
    /// No leader has confirmed that the state is current.
    #[error("it has not caught up with a leader")]
    Unconfirmed,
    /// The state lacks entries that are known to be committed.
    #[error("it has applied only a part of the committed log")]
    Incomplete,
    /// An entry that restricts access is committed, but not applied.
    #[error("it has not applied a committed change to authentication")]
    UnappliedChange,
    /// The server has a root password for its new cluster.
    #[error("its root password has not enabled authentication yet")]
    RootPending,
    /// The table is lost, and the log cannot rebuild it.
    #[error("it has lost its state")]
    StateMissing,
    /// A damaged record keeps the state from loading, or the journal has lost entries.
    #[error("its data is damaged")]
    Damaged,
    /// Only a quorum can decide whether an entry that restricts access is committed.
    #[error("its log ends with a change to authentication that may be committed")]
    UndecidedChange,
}

/// The condition that a server must meet to serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Its permissions are known. That suffices for watches and serializable reads.
    Permissions,
    /// It has also caught up, so that the request does not wait behind a backlog of entries.
    CurrentState,
}

/// The decision on a request that needs permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The request is served.
    Serve,
    /// The request is checked again at this time, or when the gate changes.
    Wait(Instant),
    /// The client should use another server.
    Reject,
}

/// Identifies one period of unknown permissions, so that an earlier read cannot end a later one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GateRound(u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leader {
    None,
    Own,
    Other,
}

/// The facts that the gate reads from the lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Observation {
    leader: Leader,
    is_disk_full: bool,
    /// Whether a full disk has made this server drop entries that are committed.
    is_missing_entries: bool,
    is_receiving_snapshot: bool,
    has_unapplied_restriction: bool,
    auth: AuthStatus,
}

/// Tracks the [`Permissions`] of one server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PermissionGate {
    election_timeout: Duration,
    request_timeout: Duration,
    unknown: Option<UnknownCause>,
    round: GateRound,
    round_began_at: Instant,
    has_caught_up: bool,
    awaits_root: bool,
    observed: Observation,
    observed_at: Instant,
    /// The auth status that the leader has reported in this round.
    leader_auth: Option<AuthStatus>,
    leader_id: Option<MemberId>,
    has_had_leader: bool,
    lag: Lag,
    outage: Option<Outage>,
    /// The progress of [`local_state::has_unapplied_restriction`].
    scanned: Index,
}

impl PermissionGate {
    /// The delay before a failed linearizable read is retried.
    pub const RETRY_INTERVAL: Duration = Duration::from_millis(100);

    /// Creates the gate of a starting server.
    #[must_use]
    pub fn new(election_timeout: Duration, request_timeout: Duration) -> Self {
        Self {
            election_timeout,
            request_timeout,
            unknown: Some(UnknownCause::Unconfirmed),
            round: GateRound::default(),
            round_began_at: Instant::ZERO,
            has_caught_up: false,
            awaits_root: false,
            observed: Observation {
                leader: Leader::None,
                is_disk_full: false,
                is_missing_entries: false,
                is_receiving_snapshot: false,
                has_unapplied_restriction: false,
                auth: AuthStatus { enabled: false, revision: 0 },
            },
            observed_at: Instant::ZERO,
            leader_auth: None,
            leader_id: None,
            has_had_leader: false,
            lag: Lag::default(),
            outage: None,
            scanned: Index::ZERO,
        }
    }

    /// Sets whether a root password has yet to enable authentication.
    pub fn set_awaits_root(&mut self, awaits_root: bool) {
        self.awaits_root = awaits_root;
        self.update_outage();
    }

    /// Updates the gate from the lanes. Returns whether waiting requests must be checked again.
    pub fn observe(&mut self, now: Instant, node: &Node, machine: &MachineLane) -> bool {
        let leader = match node.raft().leader() {
            None => Leader::None,
            Some(_) if node.raft().role() == RoleName::Leader => Leader::Own,
            Some(_) => Leader::Other,
        };
        let is_disk_full = node.stall() == Some(Stall::DiskFull);
        let observation = Observation {
            leader,
            is_disk_full,
            is_missing_entries: is_disk_full
                && node.known_commit() > node.raft().own_status().last.index,
            is_receiving_snapshot: node.is_receiving_snapshot(),
            has_unapplied_restriction: local_state::has_unapplied_restriction(
                node,
                machine,
                &mut self.scanned,
            ),
            auth: machine.kv().auth_status(),
        };
        let has_new_leader = self.leader_id != node.raft().leader();
        self.leader_id = node.raft().leader();
        let needed = node.known_commit().max(machine.awaited_index());
        let has_lag_changed = self.track_lag(now, machine.kv().applied().index, needed);
        let has_changed = self.step(now, observation, || local_state::deficiency(node, machine));
        has_changed || has_new_leader || has_lag_changed
    }

    fn step(
        &mut self,
        now: Instant,
        new: Observation,
        deficiency: impl FnOnce() -> Option<UnknownCause>,
    ) -> bool {
        let before = Self { observed_at: now, ..*self };
        let old = self.observed;
        let has_found_leader = old.leader == Leader::None && new.leader != Leader::None;
        let has_regained_space = old.is_disk_full && !new.is_disk_full;
        let has_fallen_behind = (!old.is_receiving_snapshot && new.is_receiving_snapshot)
            || (!old.is_missing_entries && new.is_missing_entries);
        // In each case, the server may have missed a change of permissions. The new round
        // invalidates the confirmations that were requested before.
        if has_found_leader || has_regained_space || has_fallen_behind || self.was_paused(now) {
            self.unknown = Some(UnknownCause::Unconfirmed);
            self.round.0 += 1;
            self.round_began_at = now;
            self.leader_auth = None;
        }
        self.observed = new;
        self.observed_at = now;
        self.has_had_leader |= new.leader != Leader::None;
        self.update_outage();
        if self.unknown.is_some() && self.local_state_due() <= now {
            self.unknown = deficiency();
        }
        *self != before
    }

    /// Whether the process was paused for so long that its state may be outdated.
    fn was_paused(&self, now: Instant) -> bool {
        self.observed.leader != Leader::None && now > self.observed_at + self.election_timeout
    }

    /// The time from which the local state may replace a leader's confirmation.
    fn local_state_due(&self) -> Instant {
        self.after_leader_loss(self.election_timeout * LEADERLESS_TIMEOUTS)
    }

    /// The time at which [`Self::observe`] must be called even without input.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let due = self.local_state_due();
        match self.observed.leader {
            Leader::None if self.unknown.is_some() && due > self.observed_at => due,
            Leader::None => Instant::NEVER,
            // A silent leader must not look like a pause of this process.
            Leader::Own | Leader::Other => {
                self.lag_due().min(self.observed_at + self.election_timeout / 4)
            }
        }
    }

    /// The round for which the owner must now begin a linearizable read, if any.
    #[must_use]
    pub fn wanted_read(&self) -> Option<GateRound> {
        (self.unknown.is_some() && self.observed.leader != Leader::None).then_some(self.round)
    }

    /// Records the success of a linearizable read that began in `round`.
    pub fn on_caught_up(&mut self, round: GateRound) {
        self.has_caught_up = true;
        if round == self.round {
            self.unknown = None;
            self.update_outage();
        }
    }

    /// The round for which the owner must now ask the [delegate](Self::delegate) for the auth
    /// status, if any.
    #[must_use]
    pub fn wanted_auth_status(&self) -> Option<GateRound> {
        // A server that receives no entries would not learn of later restrictions.
        let is_replicating = !self.observed.is_receiving_snapshot && !self.observed.is_disk_full;
        let is_wanted = self.has_caught_up && is_replicating && self.leader_auth.is_none();
        if is_wanted && self.delegate().is_some() { self.wanted_read() } else { None }
    }

    /// Records the leader's response to a request for the auth status that began in `round`.
    pub fn on_auth_status(&mut self, round: GateRound, status: AuthStatus) {
        if round == self.round {
            self.leader_auth = Some(status);
        }
    }

    /// Whether the applied state includes every auth change up to the leader's response.
    fn has_leader_auth(&self) -> bool {
        // Enabling authentication is the only change that keeps the revision.
        let age = |status: AuthStatus| (status.revision, status.enabled);
        self.leader_auth.is_some_and(|leader| age(self.observed.auth) >= age(leader))
    }

    /// The leader, if this server lags too far to check a client's access promptly. It then
    /// [delegates](super::delegation) the checks that need no keys.
    #[must_use]
    pub fn delegate(&self) -> Option<MemberId> {
        let is_held_up = self.lag.is_lagging()
            || self.observed.is_receiving_snapshot
            || self.observed.is_missing_entries;
        if self.is_following() && is_held_up { self.leader_id } else { None }
    }

    /// Whether a delegated check with this auth status may admit a client.
    #[must_use]
    pub fn accepts(&self, status: AuthStatus) -> bool {
        status.enabled || !self.awaits_root
    }

    /// Whether this process has been up to date at least once.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    /// The permissions as of the last observation.
    #[must_use]
    pub fn permissions(&self) -> Permissions {
        let known = Permissions::Known(self.observed.auth);
        self.obstacle(Need::Permissions).map_or(known, Permissions::Unknown)
    }

    /// The reason why this server does not meet `need`, as of the last observation.
    #[must_use]
    pub fn obstacle(&self, need: Need) -> Option<UnknownCause> {
        let is_confirmed = |cause| {
            cause == UnknownCause::Unconfirmed
                && need == Need::Permissions
                && self.has_leader_auth()
        };
        match self.unknown {
            _ if !self.accepts(self.observed.auth) => Some(UnknownCause::RootPending),
            Some(cause) if !is_confirmed(cause) => Some(cause),
            _ => self.observed.has_unapplied_restriction.then_some(UnknownCause::UnappliedChange),
        }
    }

    /// The status in the applied state. It may be outdated, so it can only justify a denial.
    #[must_use]
    pub fn applied_auth_status(&self) -> AuthStatus {
        self.observed.auth
    }

    /// Whether this server knows a leader, and has caught up with it.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.has_leader() && self.obstacle(Need::CurrentState).is_none()
    }

    /// Whether this server knows a leader.
    #[must_use]
    pub fn has_leader(&self) -> bool {
        self.observed.leader != Leader::None
    }

    /// Whether another server is the leader.
    #[must_use]
    pub fn is_following(&self) -> bool {
        self.observed.leader == Leader::Other
    }

    /// Decides on a request that needs the current state, as most do.
    #[must_use]
    pub fn admit(&self, now: Instant) -> Admission {
        self.admit_for(Need::CurrentState, now)
    }

    /// Decides whether to serve, delay or reject a request.
    #[must_use]
    pub fn admit_for(&self, need: Need, now: Instant) -> Admission {
        // After a pause, a request can arrive before the next observation.
        if self.was_paused(now) {
            return Admission::Wait(now + Self::RETRY_INTERVAL);
        }
        let Some(cause) = self.obstacle(need) else { return Admission::Serve };
        // Half of the timeout leaves a rejected client time to try another server.
        let until = self.round_began_at + self.request_timeout / 2;
        match cause {
            UnknownCause::StateMissing | UnknownCause::Damaged | UnknownCause::UndecidedChange => {
                Admission::Reject
            }
            UnknownCause::UnappliedChange => Admission::Wait(Instant::NEVER),
            // No other server would do better.
            _ if !self.is_following() => Admission::Wait(Instant::NEVER),
            _ if now < until => Admission::Wait(until),
            _ => Admission::Reject,
        }
    }
}

#[cfg(test)]
mod tests;
