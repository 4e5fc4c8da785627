//! Checks that a journal releases the segments that neither a restart nor a follower needs.
//!
//! The release may wait while the server is delayed or damaged, and until the recipients of its
//! snapshots have caught up or timed out.

use std::collections::{BTreeMap, VecDeque};

use kvraft_base::{Index, Instant, MemberId};
use kvraft_replica::{JournalIn, LaneId, NodeIn};
use kvraft_store::LAGGING_RETENTION_FACTOR;

use super::resources::TRANSFER_TIMEOUT;
use crate::{
    types::Rule,
    world::{
        Cause, Findings, MEASUREMENT_LIFETIME, Notice, Observer, World, node_inputs, segments,
    },
};

#[derive(Debug, Default)]
struct Journal {
    checkpointed: Index,
    /// The last segment that may contain a truncation. The log can begin at every later one.
    truncated: Option<String>,
    /// The end of the log and the newest segment at each checkpoint, while they may be needed.
    ends: VecDeque<(Index, String)>,
    /// The segments at which the log could begin, each with the time since which it could.
    starts: VecDeque<(String, Instant)>,
    /// The followers that may pin entries, with the time of the last chunk and of the last
    /// possible progress.
    recipients: BTreeMap<MemberId, [Instant; 2]>,
    /// Whether the server has reported damage ever since a disk fault.
    is_repairing: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Retention(BTreeMap<MemberId, Journal>);

impl Observer for Retention {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Stepping(id, LaneId::Journal) => {
                let mut inputs =
                    world.servers.lanes(id).into_iter().flat_map(|it| &it.inboxes.journal);
                if inputs.any(|it| matches!(it, JournalIn::Write(it) if it.truncate_from.is_some()))
                {
                    self.0.entry(id).or_default().truncated = None;
                }
            }
            Notice::Stepped { id, lane: LaneId::Journal | LaneId::Table, outputs } => {
                let journal = self.0.entry(id).or_default();
                if journal.truncated.is_none() {
                    journal.truncated = segments(&world.servers[&id].disk).pop();
                }
                for input in node_inputs(outputs) {
                    match *input {
                        NodeIn::Checkpointed(at) => journal.on_checkpoint(world, id, at.index),
                        NodeIn::ExportOpened { to, .. } | NodeIn::SnapshotChunk { to, .. } => {
                            journal.recipients.insert(to, [world.now; 2]);
                        }
                        _ => {}
                    }
                }
            }
            Notice::Ended(id) => drop(self.0.remove(&id)),
            Notice::Tick => self.0.iter_mut().for_each(|(id, it)| it.check(world, *id, out)),
            _ => {}
        }
    }
}

impl Journal {
    fn on_checkpoint(&mut self, world: &World, id: MemberId, index: Index) {
        let previous = std::mem::replace(&mut self.checkpointed, index);
        let retained = world.config.retain_count.saturating_mul(LAGGING_RETENTION_FACTOR);
        let is_needless =
            |(end, _): &mut (Index, String)| end.0.saturating_add(retained) < previous.0;
        while let Some((_, path)) = self.ends.pop_front_if(is_needless) {
            self.starts.push_back((path, world.now));
        }
        let end = world.ledger.durable(id).last().index;
        self.ends.extend(segments(&world.servers[&id].disk).pop().map(|path| (end, path)));
    }

    fn check(&mut self, world: &World, id: MemberId, out: &mut Findings) {
        use Cause::{Blocked, Damage, Lagging, LateFrame, Leaderless, SlowDisk, Snapshot};
        let due = world.ago(MEASUREMENT_LIFETIME + world.config.election_timeout);
        let has_led = || {
            world.raft_views(id)[1].leader == Some(id) || world.has_cause(id, &[Leaderless], due)
        };
        let may_trail = |to| world.is_disrupted(to, due) || world.has_cause(to, &[Lagging], due);
        self.recipients.retain(|to, [sent_at, active_at]| {
            let is_up = world.servers.lanes(*to).is_some();
            if is_up || world.has_cause(id, &[Blocked, SlowDisk, LateFrame], due) {
                *active_at = world.now;
            }
            // The transfer and the pin after it each have a timeout.
            let has_expired = *active_at + TRANSFER_TIMEOUT * 2 < due;
            has_led() && !has_expired && (*sent_at >= due || may_trail(*to))
        });
        // The repair after a failed read may wait for peers. `Integrity` requires it to end.
        self.is_repairing = world.servers.lanes(id).is_some_and(|it| !it.reports_intact_data())
            && (self.is_repairing || world.had_disk_fault(id, world.now));
        if self.is_repairing {
            self.starts.clear();
        }
        if !self.recipients.is_empty()
            || world.has_cause(id, &[Blocked, SlowDisk, Snapshot, Damage], due)
        {
            return;
        }
        while let Some((start, _)) = self.starts.pop_front_if(|(_, since)| *since < due) {
            if self.truncated.as_ref() < Some(&start)
                && let Some(kept) =
                    segments(&world.servers[&id].disk).first().filter(|it| **it < start)
            {
                let detail = format!("server {id} keeps {kept}, but needs nothing before {start}");
                out.fail(Rule::SpaceFollowsLiveData, detail);
            }
        }
    }
}
