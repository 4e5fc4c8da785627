//! Limits deletions while a quorum lacks the space to delete all keys. That happens only if other
//! files have taken the space that [puts set aside](super::disk_space), or an older build has
//! filled the disk.
//!
//! Only the state machine knows which keys a deletion affects. So each member that is short of
//! space reports how much one deletion may take, and the leader writes the largest limit that it
//! and a quorum can afford into the command. Every member then rejects the same deletions.
//!
//! Invariants:
//! - nothing is reported or limited before [`VERSION_DELETION_LIMITS`];
//! - a limit reflects all earlier limited deletions, so only one of them is in flight;
//! - a follower that the quorum does not need limits nothing.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{Index, Instant, MemberId};
use kvraft_kv::{Command, VERSION_DELETION_LIMITS};
use serde::{Deserialize, Serialize};

use super::{
    Node,
    disk_space::{RENEWAL_INTERVAL, REPORT_TIME_TO_LIVE},
};
use crate::messages::{ConnectionKind, DeletionLimit, Frame, LaneOutput, send};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct DeletionLimits {
    /// The limits of the peers that are short of space, and when they expire.
    peers: BTreeMap<MemberId, (DeletionLimit, Instant)>,
    /// The limit that this server last reported, and when to renew it.
    reported: Option<(DeletionLimit, Instant)>,
    /// The last entry that may be a limited deletion. Limits from before it are out of date.
    pub(super) barrier: Index,
}

/// The leader's decision about the next deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Unlimited,
    /// The deletion may take this many bytes.
    Limited(u64),
    /// The limits are out of date.
    Wait,
}

impl Node {
    fn own_deletion_limit(&self) -> Option<DeletionLimit> {
        let size_bytes = self.disk_space.deletion_bytes_max()?;
        let is_supported = self.version_rounds.current() >= VERSION_DELETION_LIMITS;
        is_supported.then(|| DeletionLimit { size_bytes, applied: self.raft.own_status().applied })
    }

    /// Reports this server's limit if it has changed.
    pub(super) fn update_deletion_limit(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        self.deletion_limits.peers.retain(|_, (_, expires_at)| now < *expires_at);
        if self.own_deletion_limit() != self.deletion_limits.reported.map(|(limit, _)| limit) {
            self.report_deletion_limit(now, out);
        }
    }

    pub(super) fn renew_deletion_limit(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        if self.deletion_limits.reported.is_some_and(|(_, renew_at)| renew_at <= now) {
            self.report_deletion_limit(now, out);
        }
    }

    fn report_deletion_limit(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        let limit = self.own_deletion_limit();
        self.deletion_limits.reported = limit.map(|limit| (limit, now + RENEWAL_INTERVAL));
        for to in self.raft.members().ids().into_iter().filter(|id| *id != self.me) {
            send(to, ConnectionKind::Control, &Frame::DeletionLimit(limit), out);
        }
    }

    pub(super) fn on_deletion_limit(
        &mut self,
        now: Instant,
        from: MemberId,
        limit: Option<DeletionLimit>,
    ) {
        let peers = &mut self.deletion_limits.peers;
        match limit.filter(|_| self.raft.members().is_voter(from)) {
            Some(limit) => peers.insert(from, (limit, now + REPORT_TIME_TO_LIVE)),
            None => peers.remove(&from),
        };
    }

    pub(super) fn deletion_admission(&self) -> Admission {
        let (own, limits) = (self.own_deletion_limit(), &self.deletion_limits);
        if (own.is_none() && limits.peers.is_empty())
            || !self.is_leading()
            || self.version_rounds.current() < VERSION_DELETION_LIMITS
        {
            return Admission::Unlimited;
        }
        let limit_of =
            |id| if id == self.me { own } else { limits.peers.get(&id).map(|(limit, _)| *limit) };
        let size_of = |id| limit_of(id).map_or(u64::MAX, |limit| limit.size_bytes);
        let is_current = |id| limit_of(id).is_none_or(|limit| limit.applied >= limits.barrier);
        // A member that is short of space is degraded, so all live members report their health.
        let affords = |id, size| size_of(id) >= size && (id == self.me || self.reports_health(id));
        let members = self.raft.members();
        let sizes = members.ids().into_iter().map(|id| size_of(id).min(size_of(self.me)));
        match sizes.filter(|size| members.is_quorum(|id| affords(id, *size))).max() {
            Some(u64::MAX) => Admission::Unlimited,
            Some(size)
                if is_current(self.me)
                    && members.is_quorum(|id| affords(id, size) && is_current(id)) =>
            {
                Admission::Limited(size)
            }
            Some(_) | None => Admission::Wait,
        }
    }

    /// Adds the current limit to a command that is about to be proposed, if it is a deletion.
    /// Returns `None` if the deletion must wait.
    pub(super) fn limit_deletion(&mut self, payload: Bytes) -> Option<Bytes> {
        let size_bytes = match self.deletion_admission() {
            Admission::Unlimited => return Some(payload),
            Admission::Limited(size_bytes) => Some(size_bytes),
            Admission::Wait => None,
        };
        let Some(command) = Command::decode(payload.clone()).ok().filter(Command::is_deletion)
        else {
            return Some(payload);
        };
        let deletion_bytes_max = Some(size_bytes?);
        self.deletion_limits.barrier = self.raft.last().index.next();
        Some(Command { deletion_bytes_max, ..command }.encode())
    }

    /// Lowers the barrier to the end of the log, after Raft has rejected a proposal.
    pub(super) fn clamp_deletion_barrier(&mut self) {
        let barrier = &mut self.deletion_limits.barrier;
        *barrier = self.raft.last().index.min(*barrier);
    }
}
