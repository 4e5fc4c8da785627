//! Damages stored records on all servers at once, and checks that they are repaired.
//!
//! Unlike other disk faults, this needs no quorum of undamaged servers. It only leaves each record
//! intact on one voter, chosen per record.
//!
//! Invariants:
//! - until the damage is repaired, no other fault and no membership change removes the last intact
//!   copy;
//! - a compaction may remove that copy, and the servers must recover from that;
//! - damage also hits an unfinished snapshot, and counts as outstanding while that snapshot may
//!   still replace the table.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Prng, Records, TableId};
use kvraft_kv::{DamagedRecordName, VERSION_STORAGE};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Options, TableView};

use super::tolerance::{is_healthy, reachable_members, spare};
use crate::{
    checks::exemptions,
    plan::{Fault, Milestone},
    types::Counter,
    world::{Actor, Registration, Server, Signal, Stage, World, record_segments},
};

pub(super) const REGISTRATION: Registration =
    Registration { create: |_| Some(Box::<ColdRot>::default()), ..Registration::EMPTY };

/// The most records that one fault damages.
const RECORD_COUNT_MAX: u64 = 12;

/// The table of an incoming or interrupted snapshot. Its segments are beside the table's.
const UNFINISHED_SNAPSHOT: &str = "table.part";

/// The damage that is not known to be repaired.
#[derive(Debug, Default)]
struct ColdRot {
    flips: Vec<Flip>,
    /// The servers that may have repaired their records since these were last verified, and when
    /// their machine gets the new view of the table. The next tick sets that time.
    changed: BTreeMap<MemberId, Option<Instant>>,
    /// The compacted revision at the injection, if the next compaction is to be interrupted.
    ambush_after: Option<i64>,
}

/// A flipped bit in one server's copy of a record.
#[derive(Debug)]
struct Flip {
    server: MemberId,
    revision: i64,
    /// The record with the bit flipped.
    damaged: Vec<u8>,
    offset: usize,
    mask: u8,
}

impl Actor for ColdRot {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match *signal {
            Signal::Fault(item, Fault::ColdRot { draw }) => {
                let result = self.inject(world, draw);
                world.notes.add_error(item, result);
            }
            Signal::Milestone(id, Milestone::Repair | Milestone::Start | Milestone::Snapshot) => {
                _ = self.changed.insert(id, None)
            }
            Signal::Tick => {
                self.ambush(world);
                self.track(world);
            }
            _ => {}
        }
    }
}

impl ColdRot {
    /// Injects a `cold-rot` fault, which flips bits in stored records. If nothing could be damaged,
    /// the error explains why.
    fn inject(&mut self, world: &mut World, draw: u64) -> Result<(), &'static str> {
        world.find_repaired();
        let reachable = reachable_members(world, None);
        if world.config.scrub_interval.is_zero()
            || world.ledger.model.newest().version < VERSION_STORAGE
        {
            return Err(
                "had no effect: it needs the setting `scrub-interval` and the newest cluster \
                 version",
            );
        }
        let mut ids = world.members_in_use();
        ids.retain(|id| is_healthy(world, *id));
        // The intact copy must stay on a voter under every outcome of the pending changes.
        let mut keepers = ids.clone();
        keepers.retain(|id| reachable.iter().all(|members| members.voters().contains(id)));
        if world.has_flipped_records() || keepers.is_empty() {
            return Err(spare(world, "had no effect: it could damage the last copy of a record"));
        }
        let mut prng = Prng::new(draw);
        let stored: Vec<_> = keepers.iter().map(|id| (*id, records(&world.servers[id]))).collect();
        let mut chosen = BTreeSet::new();
        for _ in 0..prng.between(1, RECORD_COUNT_MAX) {
            let Some((keeper, records)) = prng.pick(&stored) else { continue };
            let Some((revision, value)) = prng.pick(records) else { continue };
            if chosen.insert(value) {
                for id in ids.iter().filter(|id| *id != keeper) {
                    world.server(*id).intact_copies.entry(*revision).or_default().push(*keeper);
                    self.flip_record(world, *id, *revision, value, &mut prng);
                }
            }
        }
        let hit: BTreeSet<_> = self.flips.iter().map(|flip| flip.server).collect();
        if hit.is_empty() {
            return Err("had no effect: the servers share no record in a segment");
        }
        self.ambush_after = prng.chance(1, 2).then(|| world.ledger.model.newest().compacted);
        world.counts.add(Counter::RecordsCorrupted, 1);
        world.counts.add(Counter::RecordsCorruptedEverywhere, u64::from(hit.len() == ids.len()));
        Ok(())
    }

    fn flip_record(
        &mut self,
        world: &mut World,
        server: MemberId,
        revision: i64,
        value: &[u8],
        prng: &mut Prng,
    ) {
        let offset = usize::try_from(prng.below(value.len() as u64)).unwrap_or(0);
        let mask = 1 << prng.below(8);
        if flip_all(&world.servers[&server].disk, value, offset, mask) {
            let mut damaged = value.to_vec();
            damaged[offset] ^= mask;
            self.flips.push(Flip { server, revision, damaged, offset, mask });
            world.server(server).has_flipped_records = true;
            self.changed.insert(server, None);
        }
    }

    /// Crashes the servers that have a damaged record when a compaction passes it. Their next start
    /// needs the record, whose intact copy may have been removed by then.
    fn ambush(&mut self, world: &mut World) {
        let compacted = world.ledger.model.newest().compacted;
        let Some(oldest) = self.flips.iter().map(|flip| flip.revision).min() else { return };
        if world.stage == Stage::Faults
            && self.ambush_after.take_if(|before| compacted > oldest.max(*before)).is_some()
        {
            for flip in self.flips.iter().filter(|flip| flip.revision == oldest) {
                world.crash(flip.server);
                world.restart_after(world.config.election_timeout * 3, flip.server);
            }
        }
    }

    /// Stops tracking the damage that servers have repaired.
    fn track(&mut self, world: &mut World) {
        for (id, due) in std::mem::take(&mut self.changed) {
            let due = due.unwrap_or_else(|| world.servers[&id].outputs_delivered_by());
            if due > world.now {
                self.changed.insert(id, Some(due));
            } else if self.flips.iter().any(|flip| flip.server == id) {
                self.forget_if_repaired(world, id);
            }
        }
    }

    fn forget_if_repaired(&mut self, world: &mut World, id: MemberId) {
        let disk = world.servers[&id].disk.clone();
        let has_snapshot = disk.peek_size(UNFINISHED_SNAPSHOT).is_some();
        let applied = world.servers.lanes(id).map(|lanes| lanes.machine.kv().applied().index.0);
        if has_snapshot && applied != Some(world.ledger.agreed().len() as u64) {
            // An intact table proves nothing yet, because the snapshot may replace it.
            self.changed.insert(id, None);
            return;
        }
        if damaged_revisions(&world.servers[&id]).is_some_and(|damaged| damaged.is_empty()) {
            world.server(id).has_flipped_records = false;
            world.server(id).intact_copies.clear();
            // A server that has caught up keeps an interrupted snapshot for up to an hour, and does
            // not scrub it. Undo that damage, which would otherwise stay outstanding.
            for flip in self.flips.extract_if(.., |flip| flip.server == id) {
                if has_snapshot {
                    world.counts.add(exemptions::UNREAD_DAMAGE, 1);
                    flip_all(&disk, &flip.damaged, flip.offset, flip.mask);
                }
            }
        }
    }
}

/// Calls `read` with the table that a restart would find. This does not affect the run.
fn with_table<T>(server: &Server, read: impl FnOnce(&TableView) -> Option<T>) -> Option<T> {
    let copy = server.copy_disk();
    let opened = kvraft_store::inspect(&copy, &Options::default(), None).ok()?.read().ok()?;
    let result = read(&opened.table.reader().view().ok()?);
    copy.sever();
    result
}

/// The revisions of a server's damaged records, or `None` if its table is unreadable.
pub(super) fn damaged_revisions(server: &Server) -> Option<BTreeSet<i64>> {
    let verified = with_table(server, |view| view.verify_records(&[], usize::MAX).ok())?;
    let names = verified.damaged.iter().map(|record| DamagedRecordName::guess(&record.key, &[]));
    names.map(|name| Some(name.revision?.0)).collect()
}

/// The revisions and bytes of a server's records. Deletions are omitted, because their bytes are
/// not unique.
fn records(server: &Server) -> Vec<(i64, Bytes)> {
    let mut records = BTreeMap::new();
    with_table(server, |view| {
        let scanned = view.scan(TableId::Records, &[], None, &mut |key, value| {
            let name = DamagedRecordName::guess(key, value);
            if !name.is_tombstone
                && let Some(revision) = name.revision
            {
                records.insert(revision.0, Bytes::copy_from_slice(value));
            }
            ControlFlow::Continue(())
        });
        scanned.ok()
    });
    records.into_iter().collect()
}

/// Flips bits in each occurrence of `value` in the record segments. False if there is none.
fn flip_all(disk: &SimDisk, value: &[u8], offset: usize, mask: u8) -> bool {
    let mut is_hit = false;
    for path in record_segments(disk) {
        for (at, window) in disk.contents(&path).windows(value.len()).enumerate() {
            is_hit |= window == value && disk.damage(&path, (at + offset) as u64, mask);
        }
    }
    is_hit
}
