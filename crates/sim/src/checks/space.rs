//! Checks out-of-space rejections against the table sizes that the log implies.
//!
//! A server may reject requests that write a value while any table exceeds its quota or any disk is
//! nearly full. Deletes, compactions and reads must always succeed, and so must all requests once
//! there is space again.
//!
//! The table size is an upper bound estimated from the log, without querying any server.
//!
//! Not covered: how soon rejections must start. A table may exceed its quota until a checkpoint.

use kvraft_base::MemberId;
use kvraft_history::{Action, OpName, Operation};
use kvraft_kv::{Response, Stats};
use kvraft_replica::{Failure, Outcome};

use crate::{
    checks::history::operation_of,
    types::violation::{Check, Violation},
    world::World,
};

/// The maximum space that a table row takes in addition to its content.
const ROW_EXTRA_BYTES_MAX: u64 = 200;

/// The maximum total size of the rows for members, users, roles and versions.
const OTHER_ROWS_BYTES_MAX: u64 = 4 << 10;

/// An upper bound on the table size for a store with these statistics. The content counts twice,
/// because pages may be half empty.
pub(crate) fn table_size_bytes_max(stats: &Stats) -> u64 {
    let rows =
        stats.change_count + (stats.session_count + stats.result_count + stats.lease_count) as u64;
    let content = stats.records_size_bytes + stats.results_size_bytes;
    2 * content + rows * ROW_EXTRA_BYTES_MAX + OTHER_ROWS_BYTES_MAX
}

impl World {
    /// If the response is an out-of-space rejection, checks that it is justified.
    pub(crate) fn check_space_rejection(&mut self, id: MemberId, name: OpName, outcome: &Outcome) {
        match outcome {
            Outcome::Failed(Failure::NoRoom) => {
                self.sometimes.no_room += 1;
                if let Some(wrong) = self.rejection_error(name) {
                    let detail =
                        format!("server {id} rejected {name} as out of space, but {wrong}");
                    self.checks.fail(Check::RoomIsUsed, detail);
                }
            }
            Outcome::Done(Ok(Response::Put(_))) => {
                self.sometimes.room_again += u64::from(self.sometimes.no_room > 0);
            }
            _ => {}
        }
    }

    fn rejection_error(&self, name: OpName) -> Option<&'static str> {
        if !operation_of(&self.evidence, name).is_some_and(may_write_value) {
            return Some("it writes no value");
        }
        let had_full_disk = self.config.disk_reserve > 0 && self.sometimes.full_disks > 0;
        // Double the estimate, because a table may still hold records that a compaction just
        // removed.
        let size_bytes_max = 2 * self.states.table_size_bytes_max();
        let had_full_table = 0 < self.config.quota && self.config.quota < size_bytes_max;
        (!had_full_disk && !had_full_table).then_some("no disk or table was ever full")
    }

    /// Fails if a server still rejects writes although there is free space. Called after the
    /// cluster has been healthy for a while.
    pub(crate) fn check_space_is_used(&self) -> Result<(), Violation> {
        let size = self.states.table_size_bytes();
        if 0 < self.config.quota && self.config.quota <= size {
            return Ok(());
        }
        let refuses = |id: &MemberId| {
            let lanes = self.servers[id].lanes.as_ref();
            lanes.is_some_and(|lanes| !lanes.node.members_refusing_growth().is_empty())
        };
        let Some(id) = self.members_in_use().into_iter().find(refuses) else { return Ok(()) };
        let detail = format!("server {id} reports no space, but tables use at most {size} bytes");
        Err(Violation::new(Check::RoomIsUsed, detail))
    }
}

fn may_write_value(operation: &Operation) -> bool {
    let is_put = |action: &Action| matches!(action, Action::Put { .. });
    match operation {
        Operation::One(action) => is_put(action),
        Operation::Txn { then, otherwise, .. } => then.iter().chain(otherwise).any(is_put),
        Operation::Serializable(_) | Operation::Past { .. } | Operation::Compact { .. } => false,
    }
}
