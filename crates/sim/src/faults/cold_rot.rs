//! Damages stored records on all servers at once, and checks that they are repaired.
//!
//! Unlike other disk faults, this needs no quorum of undamaged servers. It only leaves each record
//! intact on one voter, chosen per record.
//!
//! Invariants:
//! - until the damage is repaired, no server counts as healthy, so no other fault and no
//!   membership change removes the last intact copy;
//! - a compaction may remove that copy, so it also undoes the damage on all servers but one;
//! - damage also hits an unfinished snapshot, and counts as outstanding while that snapshot may
//!   still replace the table.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use bytes::Bytes;
use kvraft_base::{MemberId, Prng, Records, TableId};
use kvraft_kv::{DamagedRecordName, VERSION_STORAGE};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Options, TableView};

use crate::faults::rot::record_segments;

use crate::{
    types::violation::{Check, Violation},
    world::World,
};

/// The most records that one fault damages.
const RECORD_COUNT_MAX: u64 = 12;

/// The table of an incoming or interrupted snapshot. Its segments are beside the table's.
const UNFINISHED_SNAPSHOT: &str = "table.part";

/// The damage that is not known to be repaired.
#[derive(Debug, Default)]
pub(crate) struct ColdRot {
    flips: Vec<Flip>,
    /// The servers that may have repaired their records since these were last verified.
    changed: BTreeSet<MemberId>,
    /// The servers that were ever damaged, even if they are repaired.
    hit: BTreeSet<MemberId>,
    /// The one server whose damaged records stay damaged after they are compacted. On all other
    /// servers, the simulator undoes that damage.
    keeps_compacted: MemberId,
}

/// A flipped bit in one server's copy of a record.
#[derive(Debug)]
struct Flip {
    server: MemberId,
    revision: i64,
    /// The record with the bit flipped. Empty once the flip is undone.
    damaged: Vec<u8>,
    offset: usize,
    mask: u8,
}

impl Flip {
    /// Restores the bit wherever the disk still has the damaged record.
    fn undo(&mut self, disk: &SimDisk) {
        let damaged = std::mem::take(&mut self.damaged);
        if !damaged.is_empty() {
            flip_all(disk, &damaged, self.offset, self.mask);
        }
    }
}

impl ColdRot {
    pub(crate) fn is_outstanding(&self) -> bool {
        !self.flips.is_empty()
    }

    pub(crate) fn has_hit(&self, id: MemberId) -> bool {
        self.hit.contains(&id)
    }

    pub(crate) fn on_changed(&mut self, id: MemberId) {
        self.changed.insert(id);
    }

    /// Reports a liveness violation as `DamageIsRepaired` if damaged records remain. A follower that
    /// waits for a damaged record stops applying entries, and eventually stops accepting them.
    pub(crate) fn explain(&self, violation: Violation) -> Violation {
        let is_stuck = matches!(
            violation.check,
            Check::Progress | Check::Convergence | Check::LogsKeepSyncing
        );
        let Some(Flip { server, .. }) = self.flips.first().filter(|_| is_stuck) else {
            return violation;
        };
        let detail = format!("server {server} still has damaged records; {}", violation.detail);
        Violation::new(Check::DamageIsRepaired, detail)
    }
}

impl World {
    /// Injects a `cold-rot` fault, which flips bits in stored records. If nothing could be damaged,
    /// the error explains why.
    pub(crate) fn rot_cold(&mut self, draw: u64) -> Result<(), &'static str> {
        self.find_repaired();
        let reachable = self.reachable_members(None);
        let [members] = &reachable[..] else {
            return Err("had no effect: a membership change is pending");
        };
        if self.config.scrub_interval.is_zero() || self.checks.cluster_version() < VERSION_STORAGE {
            return Err(
                "had no effect: it needs the setting `scrub-interval` and the newest cluster \
                 version",
            );
        }
        let ids = members.ids();
        if !ids.iter().all(|id| self.servers.contains_key(id) && self.is_healthy(*id)) {
            return Err("had no effect: a member is missing or already damaged");
        }
        let mut prng = Prng::new(draw);
        let stored = members.voters().iter().map(|id| records(&self.servers[id].disk));
        let stored: Vec<_> = members.voters().iter().copied().zip(stored).collect();
        let mut chosen = BTreeSet::new();
        for _ in 0..prng.between(1, RECORD_COUNT_MAX) {
            let Some((keeper, records)) = prng.pick(&stored) else { continue };
            let Some((revision, value)) = prng.pick(records) else { continue };
            if chosen.insert(value) {
                let others = ids.iter().filter(|id| *id != keeper);
                others.for_each(|id| self.flip_record(*id, *revision, value, &mut prng));
            }
        }
        let hit: BTreeSet<_> = self.cold_rot.flips.iter().map(|flip| flip.server).collect();
        let first = hit.first().ok_or("had no effect: the servers share no record in a segment")?;
        self.cold_rot.keeps_compacted = *first;
        self.sometimes.cold_rots += 1;
        self.sometimes.cold_rots_everywhere += u64::from(hit.len() == ids.len());
        Ok(())
    }

    fn flip_record(&mut self, server: MemberId, revision: i64, value: &[u8], prng: &mut Prng) {
        let offset = usize::try_from(prng.below(value.len() as u64)).unwrap_or(0);
        let mask = 1 << prng.below(8);
        if flip_all(&self.servers[&server].disk, value, offset, mask) {
            let mut damaged = value.to_vec();
            damaged[offset] ^= mask;
            self.cold_rot.flips.push(Flip { server, revision, damaged, offset, mask });
            self.cold_rot.hit.insert(server);
            self.cold_rot.on_changed(server);
        }
    }

    /// Stops tracking the damage that servers have repaired. Also undoes the damage to compacted
    /// records on all servers but one, because compaction may have removed the only intact copy.
    pub(crate) fn track_cold_rot(&mut self) {
        let (it, compacted) = (&mut self.cold_rot, self.states.compacted());
        for flip in it.flips.iter_mut().filter(|flip| flip.revision <= compacted) {
            if flip.server != it.keeps_compacted && !flip.damaged.is_empty() {
                flip.undo(&self.servers[&flip.server].disk);
                it.changed.insert(flip.server);
            }
        }
        for id in std::mem::take(&mut it.changed) {
            if self.cold_rot.flips.iter().any(|flip| flip.server == id) {
                self.forget_if_repaired(id);
            }
        }
    }

    fn forget_if_repaired(&mut self, id: MemberId) {
        let (it, disk) = (&mut self.cold_rot, &self.servers[&id].disk);
        let has_snapshot = disk.peek_size(UNFINISHED_SNAPSHOT).is_some();
        let applied = self.servers.lanes(id).map(|lanes| lanes.machine.kv().applied().index.0);
        if has_snapshot && applied != Some(self.checks.agreed().len() as u64) {
            // An intact table proves nothing yet, because the snapshot may replace it.
            return it.on_changed(id);
        }
        if is_intact(disk) {
            // A server that has caught up keeps an interrupted snapshot for up to an hour, and does
            // not scrub it. Undo that damage, which would otherwise stay outstanding.
            for mut flip in it.flips.extract_if(.., |flip| flip.server == id) {
                if has_snapshot {
                    flip.undo(disk);
                }
            }
        }
    }
}

/// Calls `read` with the table that a restart would find. This does not affect the run.
fn with_table<T>(disk: &SimDisk, read: impl FnOnce(&TableView) -> Option<T>) -> Option<T> {
    let copy = disk.copy();
    copy.sever();
    let copy = copy.reboot();
    let opened = kvraft_store::open(&copy, &Options::default(), None).ok()?;
    let result = read(&opened.table.reader().view().ok()?);
    copy.sever();
    result
}

fn is_intact(disk: &SimDisk) -> bool {
    let verified = with_table(disk, |view| view.verify_records(&[], usize::MAX).ok());
    verified.is_some_and(|verified| verified.damaged.is_empty())
}

/// The revisions and bytes of a server's records. Deletions are omitted, because their bytes are
/// not unique.
fn records(disk: &SimDisk) -> Vec<(i64, Bytes)> {
    let mut records = BTreeMap::new();
    with_table(disk, |view| {
        let scanned = view.scan(TableId::Records, &[], None, &mut |key, value| {
            let name = DamagedRecordName::guess(key, value);
            if let Some(revision) = name.revision.filter(|_| !name.is_tombstone) {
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
