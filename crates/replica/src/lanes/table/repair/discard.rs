//! Recovers a follower that has no space to catch up: it discards its table, and receives a
//! snapshot in its place.
//!
//! Such a follower never receives the deletions that would free its disk. It keeps asking the other
//! members whether their data would fit without its table. It has no space for a second table, so
//! it restarts without the first.
//!
//! Invariants:
//! - a table is discarded only while a quorum of *other* voters permits it. Each has a newer table,
//!   and has verified it since the request arrived;
//! - a server that requests permission grants none, so two servers never rely on each other;
//! - the votes and the log after the table stay in the journal.

use std::collections::BTreeMap;

use kvraft_base::{Index, Instant, MemberId, Members};
use kvraft_store::Replacement;

use super::{Repair, SnapshotReceiver, Storage};
use crate::{
    budget::SpaceBudget,
    integrity::{IntegrityOptions, Message},
    messages::{LaneOutput, MachineIn},
};

#[derive(Debug, Default)]
pub(super) struct Discard {
    request: Option<Request>,
}

#[derive(Debug)]
struct Request {
    round: u64,
    /// The table's applied index. A checkpoint starts a new round.
    applied: Index,
    repeat_at: Instant,
    /// The peers that have granted the request, and when their permission expires.
    grants: BTreeMap<MemberId, Instant>,
}

impl Discard {
    pub(super) fn is_requested(&self) -> bool {
        self.request.is_some()
    }

    pub(super) fn deadline(&self) -> Instant {
        self.request.as_ref().map_or(Instant::NEVER, |request| request.repeat_at)
    }

    /// Returns the request to broadcast, if one is due.
    pub(super) fn tick(
        &mut self,
        storage: &Storage,
        (now, options): (Instant, &IntegrityOptions),
        is_stuck: bool,
    ) -> Option<Message> {
        let applied = storage.checkpointed();
        self.request.take_if(|request| !is_stuck || request.applied != applied);
        if is_stuck && self.request.is_none() {
            // Releasing the journal or applying a compaction may still free enough space.
            let repeat_at = now + options.repair_timeout() / 2;
            self.request =
                Some(Request { round: now.0, applied, repeat_at, grants: BTreeMap::new() });
        }
        let request = self.request.as_mut().filter(|request| request.repeat_at <= now)?;
        request.repeat_at = now + options.retry_interval;
        let room_bytes = room_bytes(storage);
        Some(Message::DiscardWanted { round: request.round, applied, room_bytes })
    }

    pub(super) fn on_granted(&mut self, from: MemberId, round: u64, expires_at: Instant) {
        if let Some(request) = self.request.as_mut().filter(|request| request.round == round) {
            request.grants.insert(from, expires_at);
        }
    }

    /// Forgets the permission of a peer that needs help itself.
    pub(super) fn revoke(&mut self, peer: MemberId) {
        if let Some(request) = &mut self.request {
            request.grants.remove(&peer);
        }
    }

    /// The proof that a table with the entries up to `applied` may be discarded.
    pub(super) fn permission(
        &self,
        applied: Index,
        members: &Members,
        now: Instant,
    ) -> Option<Replacement> {
        let request = self.request.as_ref()?;
        if applied == Index::ZERO || applied != request.applied {
            return None;
        }
        let has_granted = |id| request.grants.get(&id).is_some_and(|expires_at| now < *expires_at);
        Replacement::by_quorum(members, has_granted)
    }
}

impl Repair {
    /// Whether this server has no space for the entries or the snapshot that it needs.
    pub(in crate::lanes::table) fn lacks_space(&self, receiver: &SnapshotReceiver) -> bool {
        (self.is_dropping_entries || receiver.lacks_space()) && !receiver.is_receiving()
    }

    pub(super) fn discard_permission(
        &self,
        storage: &Storage,
        receiver: &SnapshotReceiver,
        now: Instant,
    ) -> Option<Replacement> {
        let members = self.members.as_ref()?;
        if !self.lacks_space(receiver) {
            return None;
        }
        self.discard.permission(storage.checkpointed(), members, now)
    }

    /// Requests permission to discard the table while this server lacks space. Upkeep may still
    /// free some, so it delays the request. It does not cancel one, because a failing flush is
    /// retried indefinitely.
    pub(in crate::lanes::table) fn tick_discard(
        &mut self,
        storage: &Storage,
        now: Instant,
        receiver: &SnapshotReceiver,
        is_upkeep_idle: bool,
        out: &mut Vec<LaneOutput>,
    ) {
        let is_stuck =
            self.lacks_space(receiver) && (is_upkeep_idle || self.discard.is_requested());
        if let Some(request) = self.discard.tick(storage, (now, &self.options), is_stuck) {
            self.broadcast(&request, out);
        }
    }
}

/// The largest table for which a peer should grant the request.
fn room_bytes(storage: &Storage) -> u64 {
    // An empty table is never discarded. The grant then only reports the size of the snapshot, from
    // which the receiver decides whether to delete the damaged tables.
    if storage.checkpointed() == Index::ZERO && !storage.set_aside.is_empty() {
        return u64::MAX;
    }
    storage.budget().replacement_bytes(storage.table.space().size_bytes + storage.damaged_bytes())
}

/// The size of a snapshot of this table, if it and the space that it sets aside fit in `room_bytes`.
pub(super) fn fitting_table_bytes(
    storage: &Storage,
    room_bytes: u64,
    out: &mut Vec<LaneOutput>,
) -> Option<u64> {
    if storage.demand.unmeasured_bytes > 0 {
        out.push(LaneOutput::Machine(MachineIn::MeasureKeys));
        return None;
    }
    // The space in use is an estimate.
    let table_bytes = storage.table.space().in_use_bytes / 16 * 17;
    // A received table has no free pages.
    let budget = SpaceBudget { has_free_pages: false, ..storage.unmeasured_budget() };
    (table_bytes + budget.set_aside_bytes() <= room_bytes).then_some(table_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_needs_current_grants_from_a_quorum() {
        let members = Members::new((1..=3).map(MemberId)).unwrap();
        let applied = Index(5);
        let now = Instant(1);
        let expiry = Instant(2);
        let request = Request { round: 7, applied, repeat_at: now, grants: BTreeMap::new() };
        let mut discard = Discard { request: Some(request) };
        for (peer, round) in [(2, 7), (2, 7), (3, 6), (4, 7)] {
            discard.on_granted(MemberId(peer), round, expiry);
            assert!(
                discard.permission(applied, &members, now).is_none(),
                "{peer} in round {round}"
            );
        }
        discard.on_granted(MemberId(3), 7, expiry);
        assert!(discard.permission(applied, &members, now).is_some());
        assert!(discard.permission(applied, &members, expiry).is_none());
        assert!(discard.permission(applied.next(), &members, now).is_none());
        discard.revoke(MemberId(2));
        assert!(discard.permission(applied, &members, now).is_none());
    }
}
