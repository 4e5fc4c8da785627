//! Checks that a leader admits a put only while it could still delete all keys, and reclaim their
//! space.
//!
//! A wrongly admitted put rarely makes a later deletion fail, because other free space can cover
//! the shortage. This check therefore fails at the put itself.
//!
//! Invariant: `free >= reserve / 2 + needed(keys)` whenever a leader appends a command that writes
//! values. `free` is the leader's last measurement, and the keys are those of the model.

use std::collections::{BTreeMap, VecDeque};

use kvraft_base::{Index, MemberId, Position};
use kvraft_raft::RoleName;
use kvraft_replica::{LaneId, NodeIn};

use crate::{
    model::adds_data,
    types::{Counter, Rule},
    world::{Findings, Notice, Observer, World},
};

/// A server rounds its two estimates down by up to 16 KiB each.
const ROUNDING_BYTES: u64 = 32 << 10;

/// Above this much free space the check is skipped, because no run has keys that need it.
const AMPLE_BYTES: u64 = 1 << 30;

/// The number of steps in which a report may take effect. An applied index and the estimate for
/// its keys arrive separately.
const STEP_COUNT: usize = 3;

/// The reports that a server's `Node` has received.
#[derive(Clone, Copy, Debug, Default)]
struct Reports {
    free_bytes: Option<u64>,
    /// Whether the table has enough free pages to need no space outside its file.
    has_free_pages: bool,
    /// Whether the server has measured all of its keys, which takes time after a restart.
    has_measured_keys: bool,
    applied: Index,
}

#[derive(Debug, Default)]
struct Process {
    current: Reports,
    /// The reports as of the last [`STEP_COUNT`] steps.
    recent: VecDeque<Reports>,
    /// The end of the log after the last step.
    last: Index,
}

#[derive(Debug, Default)]
pub(crate) struct SetAside {
    processes: BTreeMap<MemberId, Process>,
    /// The entries that a leader has appended without enough space, and its shortage.
    suspects: BTreeMap<Position, String>,
}

impl Observer for SetAside {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Started(id) => {
                let Some(lanes) = world.servers.lanes(id) else { return };
                let has_free_pages = lanes.table.space().free_bytes() >= world.config.disk_reserve;
                let current = Reports { has_free_pages, ..Reports::default() };
                self.processes.insert(id, Process { current, ..Process::default() });
            }
            Notice::Ended(id) => drop(self.processes.remove(&id)),
            Notice::SpaceReport(id, report) => {
                let Some(Process { current, .. }) = self.processes.get_mut(&id) else { return };
                match *report {
                    NodeIn::Room(free_bytes) => current.free_bytes = Some(free_bytes),
                    NodeIn::TableRoom(has_free_pages) => current.has_free_pages = has_free_pages,
                    NodeIn::Demand(demand) => {
                        current.has_measured_keys = demand.unmeasured_bytes == 0;
                    }
                    _ => {}
                }
            }
            Notice::Stepped { id, lane: LaneId::Node, .. } => self.on_step(world, id, out),
            Notice::Committed(index) if !self.suspects.is_empty() => self.judge(world, index, out),
            _ => {}
        }
    }
}

impl SetAside {
    fn on_step(&mut self, world: &World, id: MemberId, out: &mut Findings) {
        let Some((process, lanes)) = self.processes.get_mut(&id).zip(world.servers.lanes(id))
        else {
            return;
        };
        let last = lanes.node.raft().last();
        let first = std::mem::replace(&mut process.last, last.index).next();
        if process.current.free_bytes.is_none_or(|free_bytes| free_bytes > AMPLE_BYTES) {
            return process.recent.clear();
        }
        let status = lanes.node.raft().own_status();
        process.current.applied = status.applied;
        if process.recent.len() == STEP_COUNT {
            process.recent.pop_front();
        }
        process.recent.push_back(process.current);
        if status.role != RoleName::Leader
            || last.index < first
            || process.recent.len() < STEP_COUNT
        {
            return;
        }
        // The state machine may be ahead of the index that it has reported.
        let newest = Reports { applied: world.ledger.end(), ..process.current };
        let shortages = process.recent.iter().chain([&newest]).map(|it| shortage_bytes(world, it));
        let shortage_bytes = shortages.min().unwrap_or(0);
        if out.counts.add_if(Counter::LeaderLackedSpaceForPuts, shortage_bytes > 0) {
            for index in first.0..=last.index.0 {
                let shortage = format!("server {id} lacked {shortage_bytes} bytes");
                self.suspects.insert(Position::new(last.term, Index(index)), shortage);
            }
        }
    }

    fn judge(&self, world: &World, index: Index, out: &mut Findings) {
        let position = world.ledger.agreed().last().map(|entry| entry.position());
        let effect = world.ledger.model.effect(index);
        if let Some(shortage) = position.and_then(|position| self.suspects.get(&position))
            && effect.is_some_and(|effect| adds_data(&effect.command.request))
        {
            let detail = format!(
                "{shortage} for deleting all keys and reclaiming their space, but admitted the put \
                 in entry {index}"
            );
            out.fail(Rule::ReserveIsMaintained, detail);
        }
    }
}

/// The space that a leader with these reports lacks for admitting a put.
fn shortage_bytes(world: &World, reports: &Reports) -> u64 {
    let model = &world.ledger.model;
    let Some((free_bytes, state)) = reports.free_bytes.zip(model.at(reports.applied)) else {
        return 0;
    };
    if reports.has_free_pages || !reports.has_measured_keys {
        return 0;
    }
    let pairs = model.pairs(b"\0", b"\0", state.revision);
    let keys_bytes: u64 = pairs.iter().map(|pair| needed_bytes(&pair.key)).sum();
    (world.config.disk_reserve / 2 + keys_bytes).saturating_sub(free_bytes + ROUNDING_BYTES)
}

/// The space for deleting a key and reclaiming its space, as `docs/internals/storage.md` gives it.
fn needed_bytes(key: &[u8]) -> u64 {
    let size_bytes = key.len() as u64;
    96 + size_bytes * if size_bytes > 256 { 7 } else { 4 }
}
