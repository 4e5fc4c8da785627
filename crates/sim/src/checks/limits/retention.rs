//! Checks that a journal releases the segments that neither a restart nor a follower needs.
//!
//! Not covered: a journal that was truncated or damaged, where the log cannot begin at every
//! segment, and the journal of a server that has sent a snapshot, which pins entries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvraft_base::{Index, Instant, MemberId};
use kvraft_raft::Event as RaftEvent;
use kvraft_replica::{LaneId, LaneOutput, NodeIn};
use kvraft_store::LAGGING_RETENTION_FACTOR;

use crate::{
    types::Rule,
    world::{Cause, Findings, MEASUREMENT_LIFETIME, Notice, Observer, World, segments},
};

#[derive(Debug, Default)]
struct Journal {
    checkpointed: Index,
    /// The end of the log and the newest segment at each checkpoint, while they may be needed.
    ends: VecDeque<(Index, String)>,
    /// The oldest segment that may be needed, and since when.
    oldest: Option<(String, Instant)>,
}

#[derive(Debug, Default)]
pub(crate) struct Retention {
    journals: BTreeMap<MemberId, Journal>,
    uncovered: BTreeSet<MemberId>,
    /// The servers whose current process has sent a snapshot.
    exporters: BTreeSet<MemberId>,
}

impl Observer for Retention {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Stepped { id, lane: LaneId::Table, outputs } => {
                for output in outputs {
                    if let LaneOutput::Node(NodeIn::ExportOpened { .. }) = output {
                        self.exporters.insert(id);
                    } else if let LaneOutput::Node(NodeIn::Checkpointed(position)) = output {
                        self.journals.entry(id).or_default().on_checkpoint(
                            world,
                            id,
                            position.index,
                        );
                    }
                }
            }
            Notice::Ended(id) => {
                self.journals.remove(&id);
                self.exporters.remove(&id);
            }
            Notice::Raft(id, RaftEvent::LogTruncated { .. } | RaftEvent::SnapshotNeeded { .. }) => {
                self.uncovered.insert(id);
            }
            Notice::Tick => {
                self.journals
                    .retain(|id, _| !self.uncovered.contains(id) && !self.exporters.contains(id));
                self.journals.iter_mut().for_each(|(id, it)| it.check(world, *id, out));
            }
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
            self.oldest.get_or_insert((path, world.now));
        }
        let end = world.ledger.durable(id).last().index;
        self.ends.extend(segments(&world.servers[&id].disk).pop().map(|path| (end, path)));
    }

    fn check(&mut self, world: &World, id: MemberId, out: &mut Findings) {
        let due = world.ago(MEASUREMENT_LIFETIME + world.config.election_timeout);
        let Some((oldest, since)) = self.oldest.take_if(|(_, since)| *since < due) else { return };
        if !world.has_cause(id, &[Cause::Damage], Instant::ZERO)
            && !world.has_cause(id, &[Cause::Blocked, Cause::SlowDisk, Cause::Snapshot], since)
            && let Some(kept) =
                segments(&world.servers[&id].disk).first().filter(|it| **it < oldest)
        {
            let detail = format!("server {id} keeps {kept}, but needs nothing before {oldest}");
            out.fail(Rule::SPACE_FOLLOWS_LIVE_DATA, detail);
        }
    }
}
