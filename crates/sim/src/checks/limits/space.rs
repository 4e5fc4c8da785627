//! Checks out-of-space rejections against the table sizes that the log implies.
//!
//! A server may reject requests that write a value while a table exceeds its quota, or while the
//! disk of the leader or of a voter that the quorum needs is nearly full. Deletes, compactions and
//! reads are always admitted, and so are all requests once the reports of that have expired.
//!
//! A server renews its report only while its journal responds, so a hung disk blocks no writes.
//!
//! Not covered: how soon rejections must start. A table may exceed its quota until a checkpoint.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{Index, MemberId, Ticket};
use kvraft_kv::{Command, Response, Stats};
use kvraft_replica::{ClientRequest, Failure, Frame, LaneId, NodeIn, Outcome};
use kvraft_simdisk::SimDisk;

use crate::{
    checks::{exemptions, storage::states::States},
    model::adds_data,
    types::{Counter, Rule},
    wording::brief,
    world::{Cause, Findings, Notice, Observer, REPORT_LIFETIME, Stage, World, node_inputs},
};

/// The maximum space that a table row takes in addition to its content.
const ROW_EXTRA_BYTES_MAX: u64 = 200;

/// The maximum total size of the rows for members, users, roles and versions.
const OTHER_ROWS_BYTES_MAX: u64 = 4 << 10;

/// The first report needs no measurement, and one measurement may have been under way.
const UNMEASURED_REPORT_COUNT_MAX: u32 = 2;

/// An upper bound on the table size for a store with these statistics. The content counts twice,
/// because pages may be half empty.
pub(crate) fn table_size_bytes_max(stats: &Stats) -> u64 {
    let rows =
        stats.change_count + (stats.session_count + stats.result_count + stats.lease_count) as u64;
    let content = stats.records_size_bytes + stats.results_size_bytes;
    2 * content + rows * ROW_EXTRA_BYTES_MAX + OTHER_ROWS_BYTES_MAX
}

/// Whether the current data may exceed the run's quota. The compacted revision's tombstones do not
/// count.
pub(crate) fn may_exceed_quota(world: &World) -> bool {
    let model = &world.ledger.model;
    let mut stats = world.observer::<States>().stats();
    let compacted = model.newest().compacted;
    for tombstone in model.events(compacted, compacted).filter(|it| it.kv.version == 0) {
        stats.change_count = stats.change_count.saturating_sub(1);
        stats.records_size_bytes =
            stats.records_size_bytes.saturating_sub(tombstone.kv.key.len() as u64);
    }
    let size_bytes = table_size_bytes_max(&stats);
    (1..=size_bytes).contains(&world.config.quota)
}

#[derive(Debug, Default)]
pub(crate) struct SpaceRejections {
    /// The pending proposals.
    proposed: BTreeMap<(MemberId, Ticket), Bytes>,
    /// Whether the data has been large enough for a table to exceed the quota.
    was_full: bool,
    has_rejected: bool,
    /// With a quota, [`table_size_bytes_max`] after each committed entry.
    sizes: BTreeMap<Index, u64>,
    /// The last entry in each server's table.
    stored: BTreeMap<MemberId, Index>,
    /// The reports that each server has sent to each peer since its journal last responded.
    report_counts: BTreeMap<MemberId, BTreeMap<MemberId, u32>>,
}

impl Observer for SpaceRejections {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        self.check_renewals(notice, out);
        match *notice {
            Notice::Request { id, ticket, request: ClientRequest::Propose(payload), .. } => {
                self.proposed.insert((id, ticket), payload.clone());
            }
            Notice::Reply(id, reply) => {
                let proposed = self.proposed.remove(&(id, reply.ticket));
                match reply.outcome {
                    Outcome::Failed(Failure::NoRoom) => {
                        self.check_rejection(world, id, proposed, out)
                    }
                    Outcome::Done(Ok(Response::Put(_))) => out
                        .counts
                        .add(Counter::WriteAfterSpaceRejection, u64::from(self.has_rejected)),
                    _ => {}
                }
            }
            Notice::Committed(index) if world.config.quota > 0 => {
                self.was_full = self.was_full || may_be_full(world);
                self.sizes.insert(index, table_size_bytes_max(&world.observer::<States>().stats()));
            }
            Notice::Stepped { id, lane: LaneId::Table, outputs } => {
                node_inputs(outputs).for_each(|output| self.on_table_output(world, id, output));
            }
            Notice::Tick => {
                let is_spared = world.servers.values().any(|it| needs_sparse_table(&it.disk));
                out.counts.add_if(exemptions::SPARSE_FILES, is_spared);
            }
            Notice::Started(id) => {
                self.stored.extend(world.servers.lanes(id).map(|it| (id, it.table.checkpointed())));
            }
            // Every server has served a write.
            Notice::Stage(Stage::Idle) => self.was_full = may_be_full(world),
            Notice::Stage(Stage::Verdict)
                if world.config.is_steady
                    && !out.counts.add_if(exemptions::TINY_QUOTA, may_exceed_quota(world)) =>
            {
                let members = world.members_in_use();
                for (id, lanes) in world.servers.running() {
                    if members.contains(&id) && !lanes.node.members_refusing_growth().is_empty() {
                        let detail =
                            format!("server {id} reports no space, although there is some");
                        out.fail(Rule::RoomIsUsed, detail);
                    }
                }
            }
            _ => {}
        }
    }
}

/// Whether the holes in the table's file exceed the free space.
fn needs_sparse_table(disk: &SimDisk) -> bool {
    let holes_bytes = || disk.peek_size("table")?.checked_sub(disk.peek_used_bytes("table")?);
    disk.peek_free_bytes().is_some_and(|free_bytes| holes_bytes() > Some(free_bytes))
}

fn may_be_full(world: &World) -> bool {
    let quota = world.config.quota;
    // Double the estimate, because a table may still hold records that a compaction just removed.
    quota > 0 && quota < 2 * table_size_bytes_max(&world.observer::<States>().stats())
}

/// The servers on which `cause` may hold as far as server `id` can know.
fn reporters(world: &World, id: MemberId, cause: Cause) -> impl Iterator<Item = MemberId> {
    let lifetime = REPORT_LIFETIME + world.config.election_timeout;
    world.servers.keys().copied().filter(move |peer| {
        let since = world.knowledge_since(id, lifetime).min(world.knowledge_since(*peer, lifetime));
        world.has_cause(*peer, &[cause], since)
    })
}

/// Whether server `id` may know of a server that is low on space or over its quota.
pub(crate) fn may_lack_space(world: &World, id: MemberId) -> bool {
    let is_reported = |cause| reporters(world, id, cause).count() > 0;
    is_reported(Cause::LowSpace)
        || (world.observer::<SpaceRejections>().was_full && is_reported(Cause::OverQuota))
}

/// Whether the cluster may have been unable to commit without server `id`, as far as `reader` of
/// its reports can know.
fn may_be_needed(world: &World, id: MemberId, reader: MemberId) -> bool {
    let since = world.knowledge_since(reader, REPORT_LIFETIME * 2 + world.config.election_timeout);
    let changes = [Cause::Leaderless, Cause::Reconfiguring, Cause::Blocked, Cause::SlowDisk];
    let leader = world.raft_views(id)[1].leader;
    let is_available = |it| it != id && !world.may_seem_unhealthy(it, since);
    let lacks_quorum = |server| !world.ledger.members_of(server).1.is_quorum(is_available);
    leader == Some(id)
        || world.has_cause(id, &changes, since)
        || leader.into_iter().chain([id]).any(lacks_quorum)
}

impl SpaceRejections {
    fn check_renewals(&mut self, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Stepped { id, lane: LaneId::Journal, .. }
            | Notice::FrameSent {
                from: id, frame: Frame::Room { refuses_growth: false }, ..
            }
            | Notice::Ended(id) => drop(self.report_counts.remove(&id)),
            Notice::FrameSent { from, to, frame: Frame::Room { .. }, .. } => {
                let count = self.report_counts.entry(from).or_default().entry(to).or_default();
                *count += 1;
                if *count > UNMEASURED_REPORT_COUNT_MAX {
                    let detail = format!("server {from} blocks writes without measuring its disk");
                    out.fail(Rule::RoomIsUsed, detail);
                }
            }
            _ => {}
        }
    }

    /// Sets `was_full` if the size at the previous checkpoint plus all growth since exceeds the
    /// quota. A checkpoint also writes compacted records, which are removed afterwards.
    fn on_table_output(&mut self, world: &World, id: MemberId, output: &NodeIn) {
        match output {
            NodeIn::Installed { position, .. } => {
                self.stored.insert(id, position.index);
            }
            NodeIn::Checkpointed(position) => {
                let first =
                    self.stored.insert(id, position.index).filter(|it| *it <= position.index);
                let mut before = 0;
                let mut size_bytes = 0;
                for (_, after) in self.sizes.range(first.unwrap_or_default()..=position.index) {
                    size_bytes += after.saturating_sub(before);
                    before = *after;
                }
                self.was_full |= size_bytes > world.config.quota;
            }
            _ => {}
        }
    }

    fn check_rejection(
        &mut self,
        world: &World,
        id: MemberId,
        proposed: Option<Bytes>,
        out: &mut Findings,
    ) {
        out.counts.add(Counter::RejectedForSpace, 1);
        self.has_rejected = true;
        let request = proposed.and_then(|it| Command::decode(it).ok()).map(|it| it.request);
        let is_over_quota = || self.was_full && reporters(world, id, Cause::OverQuota).count() > 0;
        let is_low = |peer| may_be_needed(world, peer, id);
        let is_full = is_over_quota()
            || (world.config.disk_reserve > 0 && reporters(world, id, Cause::LowSpace).any(is_low));
        let wrong = match &request {
            Some(request) if !adds_data(request) => "it writes no value",
            _ if !is_full => "no table is full, and no disk that the quorum needs",
            _ => return out.counts.add(exemptions::LOW_DISK, 1),
        };
        out.fail(
            Rule::RoomIsUsed,
            format!(
                "server {id} rejected {} as out of space, but {wrong}; {}",
                brief(&request),
                world.describe()
            ),
        );
    }
}
