//! Checks that a server discards its table only on a limited disk, and only after a quorum of other
//! voters has checkpointed more than the table holds.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::{Index, MemberId};
use kvraft_replica::{Fatal, LaneId};

use crate::{
    types::Rule,
    world::{Findings, Notice, Observer, World},
};

const DISCARDED: &str = "table discarded for space";
pub(crate) const COUNTERS: &[&str] = &[DISCARDED];

#[derive(Debug, Default)]
pub(crate) struct Discards {
    /// The applied index of each server's table, when the server last ran.
    tables: BTreeMap<MemberId, Index>,
    /// The servers whose disk has had a size limit.
    limited: BTreeSet<MemberId>,
}

impl Observer for Discards {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Stepped { id, lane: LaneId::Table, .. } => {
                self.tables.extend(world.servers.lanes(id).map(|it| (id, it.table.checkpointed())));
                self.limited.extend(world.servers[&id].disk.trouble().is_bounded.then_some(id));
            }
            Notice::Exiting(id, Fatal::TableDiscarded) => {
                out.counts.add(DISCARDED, 1);
                let own = self.tables.remove(&id);
                let has_more = |other| self.tables.get(&other).copied() > own;
                if !self.limited.contains(&id) || !world.ledger.members_of(id).1.is_quorum(has_more)
                {
                    let detail = format!("server {id} discarded its table: {}", world.describe());
                    out.fail(Rule::DISCARD_NEEDS_A_QUORUM, detail);
                }
            }
            _ => {}
        }
    }
}
