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
    context::Context,
    disk_space::{DiskSpace, RENEWAL_INTERVAL, REPORT_TIME_TO_LIVE},
    health::ClusterHealth,
};
use crate::messages::{DeletionLimit, Frame, LaneOutput};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct DeletionLimits {
    /// The limits of the peers that are short of space, and when they expire.
    peers: BTreeMap<MemberId, (DeletionLimit, Instant)>,
    /// The limit that this server last reported, and when to renew it.
    reported: Option<(DeletionLimit, Instant)>,
    /// The last entry that may be a limited deletion. Limits from before it are out of date.
    barrier: Index,
}

/// The leader's decision about the next deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Unlimited,
    /// The deletion may take this many bytes.
    Limited(u64),
    /// The limits are out of date.
    Wait,
}

/// This server's limit at the cluster version `version`, if it is short of space.
pub(super) fn own_limit(cx: &Context, disk: &DiskSpace, version: u32) -> Option<DeletionLimit> {
    let size_bytes = disk.deletion_bytes_max()?;
    let is_supported = version >= VERSION_DELETION_LIMITS;
    is_supported.then(|| DeletionLimit { size_bytes, applied: cx.raft.own_status().applied })
}

impl DeletionLimits {
    /// Reports this server's limit if it has changed.
    pub(super) fn update(
        &mut self,
        cx: &Context,
        own: Option<DeletionLimit>,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        self.peers.retain(|_, (_, expires_at)| now < *expires_at);
        if own != self.reported.map(|(limit, _)| limit) {
            self.report(cx, own, now, out);
        }
    }

    pub(super) fn renew(
        &mut self,
        cx: &Context,
        own: Option<DeletionLimit>,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.reported.is_some_and(|(_, renew_at)| renew_at <= now) {
            self.report(cx, own, now, out);
        }
    }

    fn report(
        &mut self,
        cx: &Context,
        own: Option<DeletionLimit>,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        self.reported = own.map(|limit| (limit, now + RENEWAL_INTERVAL));
        cx.broadcast(&Frame::DeletionLimit(own), out);
    }

    pub(super) fn on_report(
        &mut self,
        cx: &Context,
        now: Instant,
        from: MemberId,
        limit: Option<DeletionLimit>,
    ) {
        if let Some(limit) = limit
            && cx.raft.members().is_voter(from)
        {
            self.peers.insert(from, (limit, now + REPORT_TIME_TO_LIVE));
        } else {
            self.peers.remove(&from);
        }
    }

    pub(super) fn decide(
        &self,
        cx: &Context,
        health: &ClusterHealth,
        version: u32,
        own: Option<DeletionLimit>,
    ) -> Decision {
        if (own.is_none() && self.peers.is_empty())
            || !cx.is_leading()
            || version < VERSION_DELETION_LIMITS
        {
            return Decision::Unlimited;
        }
        let limit_of =
            |id| if id == cx.me { own } else { self.peers.get(&id).map(|(limit, _)| *limit) };
        let size_of = |id| limit_of(id).map_or(u64::MAX, |limit| limit.size_bytes);
        // A report from before the barrier does not account for the previous deletion.
        let is_current = |id| limit_of(id).is_none_or(|limit| limit.applied >= self.barrier);
        // A member that is short of space is degraded, so all live members report their health.
        let affords =
            |id, size| size_of(id) >= size && (id == cx.me || health.reports_health(cx, id));
        let members = cx.raft.members();
        // Find the largest size that both the leader and a quorum can afford.
        let sizes = members.ids().into_iter().map(|id| size_of(id).min(size_of(cx.me)));
        match sizes.filter(|size| members.is_quorum(|id| affords(id, *size))).max() {
            Some(u64::MAX) => Decision::Unlimited,
            Some(size)
                if is_current(cx.me)
                    && members.is_quorum(|id| affords(id, size) && is_current(id)) =>
            {
                Decision::Limited(size)
            }
            Some(_) | None => Decision::Wait,
        }
    }

    /// Adds the current limit to a command that is about to be proposed, if it is a deletion.
    /// Returns `None` if the deletion must wait.
    pub(super) fn limit(
        &mut self,
        cx: &Context,
        decision: Decision,
        payload: Bytes,
    ) -> Option<Bytes> {
        let size_bytes = match decision {
            Decision::Unlimited => return Some(payload),
            Decision::Limited(size_bytes) => Some(size_bytes),
            Decision::Wait => None,
        };
        let Some(command) = Command::decode(payload.clone()).ok().filter(Command::is_deletion)
        else {
            return Some(payload);
        };
        // The server that received the command may have limited it for its memory.
        let deletion_bytes_max =
            Some(size_bytes?.min(command.deletion_bytes_max.unwrap_or(u64::MAX)));
        self.barrier = cx.raft.last().index.next();
        Some(Command { deletion_bytes_max, ..command }.encode())
    }

    /// Lowers the barrier to the end of the log, after Raft has rejected a proposal.
    pub(super) fn clamp_barrier(&mut self, cx: &Context) {
        self.barrier = cx.raft.last().index.min(self.barrier);
    }

    /// Invalidates all limits, because the previous leader may have appended a limited deletion.
    pub(super) fn on_leader_changed(&mut self, cx: &Context) {
        self.barrier = cx.raft.last().index;
    }
}
