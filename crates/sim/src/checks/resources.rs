//! Checks that cost follows live data: after a deletion and a compaction, the deleted keys take
//! neither space nor work.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_kv::{Query, RangeRequest, ReadCursor, Stats, WorkBudget};

use super::{exemptions, space::table_size_bytes_max, states::States};
use crate::{
    types::Check,
    world::{Findings, Notice, Observer, Server, Stage, World, as_server},
};

const MEASURED: &str = "space measured after a deletion";
pub(super) const COUNTERS: &[&str] = &[MEASURED];

/// The size of a table's file without rows.
const EMPTY_FILE_BYTES: u64 = 2 << 20;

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
pub(super) struct Resources {
    /// The deletion, and the bytes that the remaining rows may use.
    reclaimed: Option<(Reclaimed, u64)>,
}

impl Observer for Resources {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        if let Some(reclaimed) = notice.report::<Reclaimed>() {
            self.reclaimed = Some((reclaimed.clone(), live_size_bytes_max(world)));
        } else if let (Notice::Stage(Stage::Service), Some((reclaimed, _))) =
            (notice, &self.reclaimed)
        {
            out.counts.add(MEASURED, 1);
            let (model, compacted) = (&world.ledger.model, world.ledger.model.newest().compacted);
            let size_bytes = model.events(0, i64::MAX).map(|it| it.kv.key.len()).max().unwrap_or(0);
            // The compacted revision keeps its own tombstones.
            let key_count = READ_KEY_COUNT_MAX + model.events(compacted, compacted).count();
            let work_bytes = key_count * (KEY_WORK_BYTES + size_bytes);
            for id in world.members_in_use() {
                let server = &world.servers[&id];
                if !out.counts.add_if(exemptions::UNREPAIRED_DISK, server.is_damaged)
                    && exceeds_work(server, reclaimed, work_bytes)
                {
                    let detail = format!(
                        "server {id} visits compacted keys to read from {:?}",
                        reclaimed.key
                    );
                    out.fail_named(Check::NothingLeaks, "work-follows-live-data", &detail);
                }
            }
        }
    }

    fn awaits(&self, world: &World) -> Option<(Check, &'static str)> {
        let (reclaimed, size_bytes_max) =
            self.reclaimed.as_ref().filter(|_| world.stage == Stage::Cleanup)?;
        let is_wasting = |id: &MemberId| {
            let space =
                world.servers.lanes(*id).map(|lanes| lanes.table.space()).unwrap_or_default();
            space.in_use_bytes > *size_bytes_max
                || (reclaimed.is_defragmented
                    && space.size_bytes > EMPTY_FILE_BYTES + 2 * size_bytes_max)
        };
        let text = "space-follows-live-data: a table keeps the space of deleted and compacted keys";
        world.members_in_use().iter().any(is_wasting).then_some((Check::NothingLeaks, text))
    }
}

/// The space that a table may use for the live records, their index and the other rows. Up to a
/// third of the index may be dead, and the compacted revision keeps its own tombstones.
fn live_size_bytes_max(world: &World) -> u64 {
    let (model, stats) = (&world.ledger.model, world.observer::<States>().stats());
    let state = model.newest();
    let (live_count, live_bytes) = model.usage(b"", state.revision);
    let retained = model.events(state.compacted, state.revision);
    let sizes = retained.map(|it| (it.kv.key.len() + it.kv.value.len()) as u64);
    let (change_count, size_bytes) =
        sizes.fold((live_count, live_bytes), |(count, all), it| (count + 1, all + it));
    table_size_bytes_max(&Stats { change_count, records_size_bytes: 2 * size_bytes, ..stats })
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
