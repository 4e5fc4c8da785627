//! Decides when only a rebuild of the table can remove its damage, and requests one.

use kvraft_base::{Damage, Instant, MemberId};

use super::{Repair, Storage};
use crate::{
    integrity::{Message, rebuild::RebuildRequest},
    messages::{Fatal, IntegrityEvent, JournalCheck, JournalIn, LaneOutput},
};

impl Repair {
    /// Whether the machine or the indexer cannot continue without a damaged record. A compaction
    /// cannot remove that record either, because it waits for both.
    fn is_blocked(&self, now: Instant) -> bool {
        let is_recent = |at| now < at + self.options.query_timeout();
        self.is_load_pending || self.is_index_blocked || self.blocked_at.is_some_and(is_recent)
    }

    /// Returns the damage that only a rebuild can remove, and whether the rebuild may use a peer's
    /// snapshot. For a damaged record, that is allowed only if the record blocks the state machine
    /// or the indexer. A snapshot would not recover the record: a peer that had it would already
    /// have sent a copy.
    pub(super) fn rebuild_cause(&self, now: Instant) -> Option<(Damage, bool)> {
        let blocks = self.blocks.as_ref().filter(|blocks| !blocks.is_rewriting);
        if let Some(damage) = blocks.and_then(|blocks| blocks.damage.first()) {
            return Some((damage.clone(), true));
        }
        let is_blocked = self.is_blocked(now);
        Some((self.records.overdue_damage(now, is_blocked)?, is_blocked))
    }

    /// Asks the journal and the peers whether the table may be discarded, while that is needed.
    pub(super) fn request_rebuild(
        &mut self,
        storage: &Storage,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        let Some((_, accepts_snapshot)) = self.rebuild_cause(now) else {
            self.rebuild = None;
            return;
        };
        let first =
            RebuildRequest { round: now.0, applied: storage.checkpointed(), repeat_at: now };
        let request = self.rebuild.get_or_insert(first);
        if now < request.repeat_at {
            return;
        }
        request.repeat_at = now + self.options.retry_interval;
        let message = Message::RebuildWanted { round: request.round, applied: request.applied };
        out.push(LaneOutput::Journal(JournalIn::Check(JournalCheck::RetainForRebuild)));
        if accepts_snapshot {
            self.broadcast(&message, out);
        }
    }
}

pub(super) fn exit_for_rebuild(
    storage: &Storage,
    damage: Damage,
    source: Option<MemberId>,
    out: &mut Vec<LaneOutput>,
) -> Fatal {
    out.push(IntegrityEvent::Rebuilding { source }.into());
    storage.table.reader().mark_damaged(&damage);
    damage.into()
}
