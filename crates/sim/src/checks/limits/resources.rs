//! Checks that cost follows live data: after a deletion and a compaction, the deleted keys take
//! neither space, memory nor work. No bound depends on a defragmentation, which only tightens one.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_kv::{Query, RangeRequest, ReadCursor, Stats, WorkBudget};
use kvraft_replica::{LaneId, TableIn};

use super::space::table_size_bytes_max;
use crate::{
    checks::{exemptions, storage::states::States},
    types::{Counter, Rule},
    wording::plain,
    world::{
        Findings, Notice, Observer, Server, Stage, World, as_server, files_size_bytes,
        record_segments,
    },
};

/// The size of a table's file without rows.
const EMPTY_FILE_BYTES: u64 = 2 << 20;

/// The time after which a snapshot transfer without progress is abandoned.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

/// The keys that a read may visit besides its pairs. This allows a few lookups in each run of an
/// index on disk.
const READ_KEY_COUNT_MAX: usize = 250;

/// The work of visiting a key, besides its bytes.
const KEY_WORK_BYTES: usize = 64;

/// Reports that the keys in a range were deleted and compacted.
#[derive(Clone, Debug)]
pub(crate) struct Reclaimed {
    pub(crate) key: Bytes,
    pub(crate) range_end: Bytes,
    /// Whether a defragmentation was also requested on all servers.
    pub(crate) is_defragmented: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Resources {
    /// The deletion, and the size of the remaining rows.
    reclaimed: Option<(Reclaimed, Stats)>,
    /// The record segments before the current step, if that step writes chunks of a snapshot.
    before_import: Option<Vec<String>>,
    /// The record segments that such steps have created.
    imported: BTreeSet<(MemberId, String)>,
}

impl Observer for Resources {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        self.track_imports(world, notice);
        if let Some(reclaimed) = notice.report::<Reclaimed>() {
            self.reclaimed = Some((reclaimed.clone(), live_stats(world)));
        } else if let (Notice::Stage(Stage::Service), Some((reclaimed, _))) =
            (notice, &self.reclaimed)
        {
            out.counts.add(Counter::SpaceMeasured, 1);
            let model = &world.ledger.model;
            let compacted = world.ledger.model.newest().compacted;
            let size_bytes = model.events(0, i64::MAX).map(|it| it.kv.key.len()).max().unwrap_or(0);
            // The compacted revision keeps its own tombstones.
            let key_count = READ_KEY_COUNT_MAX + model.events(compacted, compacted).count();
            let work_bytes = key_count * (KEY_WORK_BYTES + size_bytes);
            for id in world.members_in_use() {
                let server = &world.servers[&id];
                let has_part = server.disk.peek_size("table.part").is_some();
                out.counts.add_if(exemptions::OPEN_TRANSFER, has_part);
                if exceeds_work(server, reclaimed, work_bytes) {
                    let detail = format!(
                        "server {id} visits compacted keys to read from {}",
                        plain(&reclaimed.key)
                    );
                    out.fail(Rule::WorkFollowsLiveData, detail);
                }
            }
        }
    }

    /// An outgoing snapshot keeps the old files until its transfer times out.
    fn time_needed(&self, world: &World) -> Duration {
        let is_pinned = world.stage == Stage::Cleanup
            && world.servers.running().any(|(_, lanes)| lanes.node.is_sending_snapshots());
        if is_pinned { TRANSFER_TIMEOUT } else { Duration::ZERO }
    }

    fn awaits(&self, world: &World) -> Option<(Rule, &'static str)> {
        if world.stage != Stage::Cleanup {
            return None;
        }
        let (reclaimed, live) = self.reclaimed.as_ref()?;
        let waste = |id: &MemberId| self.find_waste(world, &world.servers[id], reclaimed, live);
        world.members_in_use().iter().find_map(waste).map(|text| (Rule::SpaceFollowsLiveData, text))
    }
}

impl Resources {
    fn track_imports(&mut self, world: &World, notice: &Notice<'_>) {
        match *notice {
            Notice::Stepping(id, LaneId::Table) => {
                let mut inputs =
                    world.servers.lanes(id).into_iter().flat_map(|lanes| &lanes.inboxes.table);
                let is_import = inputs
                    .any(|input| matches!(input, TableIn::Import { .. } | TableIn::ImportDrop));
                self.before_import = is_import.then(|| record_segments(&world.servers[&id].disk));
            }
            Notice::Wrote { id, lane: LaneId::Table, .. } => {
                let Some(before) = self.before_import.take() else { return };
                let mut created = record_segments(&world.servers[&id].disk);
                created.retain(|path| !before.contains(path));
                self.imported.extend(created.into_iter().map(|path| (id, path)));
            }
            _ => {}
        }
    }

    fn find_waste(
        &self,
        world: &World,
        server: &Server,
        reclaimed: &Reclaimed,
        live: &Stats,
    ) -> Option<&'static str> {
        let lanes = server.lanes.as_ref()?;
        let disk = &server.disk;
        let kv = lanes.machine.kv();
        let live_bytes = table_size_bytes_max(live);
        // A file is left alone while at most half of it, or less than a threshold, is dead.
        let dead_bytes = if reclaimed.is_defragmented { 0 } else { world.config.rewrite_bytes };
        let dead_records_bytes = dead_bytes.min(world.config.record_segment_size_bytes / 4);
        // An interrupted snapshot keeps its segments for an hour.
        let records_bytes = || {
            let mut paths = record_segments(disk);
            if disk.peek_size("table.part").is_some() {
                paths.retain(|path| !self.imported.contains(&(server.id, path.clone())));
            }
            files_size_bytes(disk, &paths)
        };
        if lanes.table.space().in_use_bytes > live_bytes {
            Some("a table keeps the space of deleted and compacted keys")
        } else if disk.peek_used_bytes("table")?
            > dead_bytes.saturating_add(EMPTY_FILE_BYTES + 2 * live_bytes)
        {
            Some("a table's file does not shrink")
        } else if records_bytes() > dead_records_bytes + 2 * live_bytes {
            Some("record segments are not cleaned")
        } else if !kv.is_index_on_disk()
            && kv.stats().change_count > 2 * live_stats(world).change_count
        {
            Some("an index keeps compacted changes in memory")
        } else {
            None
        }
    }
}

/// An upper bound on the live records, their index and the other rows. Up to a
/// third of the index may be dead, and the compacted revision keeps its own tombstones.
fn live_stats(world: &World) -> Stats {
    let model = &world.ledger.model;
    let stats = world.observer::<States>().stats();
    let state = model.newest();
    let (live_count, live_bytes) = model.usage(b"", state.revision);
    let retained = model.events(state.compacted, state.revision);
    let sizes = retained.map(|it| (it.kv.key.len() + it.kv.value.len()) as u64);
    let (change_count, size_bytes) =
        sizes.fold((live_count, live_bytes), |(count, all), it| (count + 1, all + it));
    Stats { change_count, records_size_bytes: 2 * size_bytes, ..stats }
}

/// Whether finding out that the deleted range is empty takes more than `work_bytes`.
fn exceeds_work(
    server: &Server,
    Reclaimed { key, range_end, .. }: &Reclaimed,
    work_bytes: usize,
) -> bool {
    let Some(lanes) = &server.lanes else { return false };
    let range = RangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        limit: 1,
        ..Default::default()
    };
    let read = || {
        let mut cursor = ReadCursor::new(as_server(Query::Range(range.clone())));
        lanes.machine.kv().read_within(
            lanes.machine.reader(),
            &mut cursor,
            &mut WorkBudget::of_bytes(work_bytes),
        )
    };
    // The first read fills the cache of index blocks.
    let is_unfinished = (0..8).all(|_| matches!(read(), Ok(None)));
    let _: Duration = server.disk.take_cost();
    is_unfinished
}
