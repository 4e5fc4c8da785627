//! Checks that a server prepares for a full disk: it keeps a reserve file, and measures its free
//! space before new entries can have used up their margin.

use std::collections::BTreeMap;

use kvraft_base::MemberId;
use kvraft_replica::{JournalIn, LaneId, LaneOutput, NodeIn};

use crate::{
    types::Rule,
    world::{Cause, Findings, Notice, Observer, World},
};

/// The payload bytes that each process has appended since its last measurement.
#[derive(Debug, Default)]
pub(crate) struct Reserves(BTreeMap<MemberId, u64>);

impl Observer for Reserves {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Stepping(id, LaneId::Journal) => {
                for input in world.servers.lanes(id).iter().flat_map(|it| &it.inboxes.journal) {
                    if let JournalIn::Write(write) = input {
                        let sizes = write.entries.iter().map(|entry| entry.payload.len() as u64);
                        *self.0.entry(id).or_default() += sizes.sum::<u64>();
                    }
                }
            }
            Notice::Stepped { id, lane: LaneId::Journal, outputs } => {
                if let Some(problem) = self.find_problem(world, id, outputs) {
                    let detail = format!("server {id} {problem}");
                    out.fail(Rule::ReserveIsMaintained, detail);
                }
            }
            Notice::Ended(id) => _ = self.0.remove(&id),
            _ => {}
        }
    }
}

impl Reserves {
    fn find_problem(
        &mut self,
        world: &World,
        id: MemberId,
        outputs: &[LaneOutput],
    ) -> Option<String> {
        let disk = &world.servers[&id].disk;
        let reserve = world.config.disk_reserve;
        let has_failed = world.has_cause(id, &[Cause::DiskFailure], world.now);
        for output in outputs.iter().rev() {
            if let LaneOutput::Node(NodeIn::Room(free_bytes)) = *output {
                self.0.remove(&id);
                // A failed allocation is retried only at the next measurement.
                let has_space = free_bytes >= reserve && !has_failed;
                let least = if has_space { reserve / 4 } else { 0 };
                let size = disk.peek_size("reserve").unwrap_or(0);
                return (!(least..=reserve).contains(&size))
                    .then(|| format!("reserves {size} bytes, not {least} to {reserve}"));
            }
        }
        let has_synced =
            outputs.iter().any(|it| matches!(it, LaneOutput::Node(NodeIn::Durable(_))));
        let size = self.0.get(&id).filter(|size| has_synced && **size > reserve / 16)?;
        (!has_failed).then(|| format!("has appended {size} bytes without measuring its disk"))
    }
}
