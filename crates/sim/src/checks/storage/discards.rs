//! Counts the files that servers remove, and checks that their data has another copy.
//!
//! The removals are read from the disk, so they include those of a step that lost power.
//! `CrashTrials` and `Durability` check that no recovery misses a removed segment or write.

use std::collections::BTreeMap;

use kvraft_base::{Index, MemberId};
use kvraft_replica::{Fatal, LaneId, LaneOutput, NodeIn};
use kvraft_store::Note;

use crate::{
    checks::may_be_low,
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, Notice, Observer, World},
};

#[derive(Debug, Default)]
pub(crate) struct Discards {
    /// The applied index of each server's table, when the server last ran.
    tables: BTreeMap<MemberId, Index>,
    /// The index after which each server's journal begins.
    released: BTreeMap<MemberId, Index>,
    /// The server's files before the current step of its table lane.
    paths: Vec<String>,
}

impl Observer for Discards {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Recovered(id, found) => {
                self.tables.insert(id, found.applied.index);
                self.released.insert(id, found.released.index);
                for note in &found.notes {
                    out.counts
                        .add_if(Counter::TornWriteDiscarded, matches!(note, Note::TornTail { .. }));
                    out.counts.add_if(
                        Counter::LeftoverFileRemoved,
                        matches!(note, Note::LeftoverRemoved { .. }),
                    );
                }
            }
            Notice::Stepping(id, LaneId::Table) => self.paths = world.servers[&id].disk.paths(),
            Notice::Wrote { id, lane: LaneId::Table, .. } => self.check_files(world, id, out),
            Notice::Wrote { id, outputs, .. } => self.check_release(id, outputs, out),
            Notice::Exiting(id, Fatal::TableDiscarded) if self.tables.contains_key(&id) => {
                out.fail(Rule::DiscardNeedsAQuorum, format!("server {id} exits with its table"));
            }
            _ => {}
        }
    }
}

impl Discards {
    fn check_release(&mut self, id: MemberId, outputs: &[LaneOutput], out: &mut Findings) {
        for output in outputs {
            if let LaneOutput::Node(NodeIn::Released(upto)) = output
                && self.released.insert(id, upto.index) < Some(upto.index)
            {
                out.counts.add(Counter::JournalReleased, 1);
                if self.tables.get(&id) < Some(&upto.index) {
                    let detail = format!("server {id} released {upto}, which its table lacks");
                    out.fail(Rule::LastCopyIsKept, detail);
                }
            }
        }
    }

    fn check_files(&mut self, world: &World, id: MemberId, out: &mut Findings) {
        self.tables.extend(world.servers.lanes(id).map(|it| (id, it.table.checkpointed())));
        self.paths.retain(|path| world.servers[&id].disk.peek_size(path).is_none());
        out.counts.add_if(
            Counter::RecordSegmentRemoved,
            self.paths.iter().any(|path| path.ends_with(".rec")),
        );
        let has_more = |other| self.tables.get(&other) > self.tables.get(&id);
        if out.counts.add_if(
            Counter::DamagedTableDeleted,
            self.paths.iter().any(|path| path.contains(".damaged")),
        ) {
            let is_replaced = self.tables.get(&id) >= self.released.get(&id);
            let is_in_the_way = may_be_low(world, id) && self.tables.keys().copied().any(has_more);
            if !is_replaced && !is_in_the_way {
                out.fail(
                    Rule::LastCopyIsKept,
                    format!("server {id} deleted {}", plain(&self.paths)),
                );
            }
        }
        if out.counts.add_if(Counter::TableDiscarded, self.paths.iter().any(|path| path == "table"))
        {
            if !may_be_low(world, id) || !world.ledger.members_of(id).1.is_quorum(has_more) {
                let detail = format!("server {id} discarded its table: {}", world.describe());
                out.fail(Rule::DiscardNeedsAQuorum, detail);
            }
            self.tables.remove(&id);
        }
    }
}
