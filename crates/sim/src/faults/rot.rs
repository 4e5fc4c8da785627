//! Silent disk faults: bit flips while a server is down, lost or misdirected writes, and unreadable
//! sectors.
//!
//! The location is drawn at injection time from a number in the plan, because the disk contents are
//! not known earlier. In the newest journal segment, a batch is damaged only if a later batch
//! records it as durable, because damage to the last batch is indistinguishable from a torn write.
//!
//! Invariants:
//! - a damaged server may lose durable data, but must detect the loss;
//! - until a damaged server is repaired, the other servers form a quorum in every configuration
//!   that may become active, so acknowledged data stays on a quorum.

use std::{collections::BTreeSet, ops::Range};

use kvraft_base::{Disk, MemberId, Prng};
use kvraft_replica::Fatal;
use kvraft_simdisk::{SECTOR_SIZE_BYTES, SimDisk};
use kvraft_store::{DumpItem, Note, TableError, dump};

use crate::plan::{Decay, Part};
use crate::{
    types::{config::ClusterConfig, sometimes::Sometimes},
    world::{World, server::Lifecycle, servers::Servers},
};

const SECTOR: u64 = SECTOR_SIZE_BYTES as u64;

/// The maximum number of sectors in a faulty write.
const SECTOR_COUNT_MAX: u64 = 8;

/// Tracks the damage done to disks.
#[derive(Debug)]
pub(crate) struct Disks {
    cost_prng: Prng,
    /// Servers whose disk was ever damaged.
    hit: BTreeSet<MemberId>,
    /// The damaged servers that are not yet known to be repaired.
    damaged: BTreeSet<MemberId>,
}

impl Disks {
    pub(crate) fn new(cost_prng: Prng) -> Self {
        Self { cost_prng, hit: BTreeSet::new(), damaged: BTreeSet::new() }
    }

    /// Creates a disk with this run's latencies.
    pub(crate) fn make(&mut self, id: MemberId, config: &ClusterConfig) -> SimDisk {
        SimDisk::new(&format!("s{id}"), config.disk_costs(&mut self.cost_prng))
    }

    pub(crate) fn on_damaged(&mut self, id: MemberId) {
        self.hit.insert(id);
        self.damaged.insert(id);
    }

    pub(crate) fn was_damaged(&self, id: MemberId) -> bool {
        self.hit.contains(&id)
    }

    pub(crate) fn is_damaged(&self, id: MemberId) -> bool {
        self.damaged.contains(&id)
    }

    /// Marks as repaired the running servers that report no missing data and have no damaged sector
    /// left. Returns how many were marked.
    fn find_repaired(&mut self, servers: &Servers) -> u64 {
        let before = self.damaged.len();
        self.damaged.retain(|id| {
            let Some(server) = servers.get(id) else { return false };
            let is_whole = server.lanes.as_ref().is_some_and(|lanes| {
                let status = lanes.node.status();
                !status.log_incomplete && !status.state_missing
            });
            !is_whole || has_damage(&server.disk)
        });
        (before - self.damaged.len()) as u64
    }

    /// Whether injected damage explains a fatal error. A server may detect the damage while
    /// running. It then exits, and must be able to restart.
    pub(crate) fn explain(&self, id: MemberId, fatal: &Fatal) -> bool {
        let damage = match fatal {
            Fatal::Damage(damage) | Fatal::Table(TableError::Damage(damage)) => damage,
            Fatal::Journal(_)
            | Fatal::Table(TableError::Poisoned { .. } | TableError::Format { .. })
            | Fatal::Superseded { .. }
            | Fatal::Removed { .. }
            | Fatal::FounderRemoved { .. }
            | Fatal::DiskReplaced { .. }
            | Fatal::DiskOlder { .. }
            | Fatal::OthersOlder { .. }
            | Fatal::Unsupported(_)
            | Fatal::DirectoryLost(_)
            | Fatal::Import(_) => return false,
        };
        self.was_damaged(id) && matches!(damage, kvraft_base::Damage::Lost { .. })
    }
}

impl World {
    /// Checks that the cluster can do without this part of a server's data.
    fn check_damage_is_tolerable(&mut self, id: MemberId, part: Part) -> Result<(), &'static str> {
        if self.servers.get(&id).is_none_or(|server| server.lifecycle != Lifecycle::InUse) {
            return Err("had no effect: the server is not in use");
        }
        self.find_repaired();
        let may_hit = match part {
            Part::Journal => self.may_lose(id),
            // A server with a damaged table still votes, but cannot lead. The damage is thus
            // tolerable even in a cluster of two, if the other server can lead. The journal must be
            // intact: without the table, a gap in it leaves the log incomplete, and the server
            // cannot vote.
            Part::Table => {
                self.may_lose(id)
                    || self.can_others_lead(id) && !has_journal_damage(&self.servers[&id].disk)
            }
        };
        if !may_hit {
            return Err("had no effect: no quorum would be left without this server's data");
        }
        Ok(())
    }

    /// Cuts a server's power and corrupts its disk. If nothing could be damaged, the error explains
    /// why.
    pub(crate) fn rot(
        &mut self,
        id: MemberId,
        decay: Decay,
        part: Part,
        draw: u64,
    ) -> Result<(), &'static str> {
        const ONLY_CRASHED: &str =
            "only crashed the server: the file has no data to damage in this way";
        self.check_damage_is_tolerable(id, part)?;
        self.crash(id);
        let disk = self.servers[&id].disk.reboot();
        let mut prng = Prng::new(draw);
        let place = choose(&disk, part, &mut prng).ok_or(ONLY_CRASHED)?;
        let is_hit = match decay {
            Decay::Flip => choose_byte(&disk, &place, &mut prng)
                .is_some_and(|offset| disk.damage(&place.path, offset, 1 << prng.below(8))),
            Decay::Misdirect => each_pair(&disk, &place, &mut prng, SimDisk::misdirect),
            Decay::Lose => lose_writes(&disk, &place, &mut prng),
            Decay::Misread => each_pair(&disk, &place, &mut prng, SimDisk::misread),
        };
        let _: std::time::Duration = disk.take_cost();
        if !is_hit {
            return Err(ONLY_CRASHED);
        }
        self.disks.on_damaged(id);
        match part {
            Part::Table => self.sometimes.table_rotted += 1,
            Part::Journal => self.sometimes.journal_rotted += 1,
        }
        match decay {
            Decay::Flip => {}
            Decay::Misdirect => self.sometimes.misdirected += 1,
            Decay::Lose => self.sometimes.writes_lost += 1,
            Decay::Misread => self.sometimes.misreads += 1,
        }
        self.sometimes.newest_rotted += u64::from(place.is_newest);
        Ok(())
    }

    /// Makes a sector unreadable. The server may give up its data, so the limits of
    /// [`World::rot`] apply. If no sector could be broken, the error explains why.
    pub(crate) fn break_sector(
        &mut self,
        id: MemberId,
        part: Part,
        draw: u64,
    ) -> Result<(), &'static str> {
        const NO_SECTOR: &str = "had no effect: the file has no sector to break";
        self.check_damage_is_tolerable(id, part)?;
        // A bad sector at the end of the journal costs the whole volume.
        if part == Part::Journal && self.config.auto_rejoin && !self.may_wipe(id) {
            return Err("had no effect: no quorum would be left without this server's volume");
        }
        let disk = self.servers[&id].disk.clone();
        let mut prng = Prng::new(draw);
        let place = choose_whole(&disk, part, &mut prng).ok_or(NO_SECTOR)?;
        let offset = choose_byte(&disk, &place, &mut prng).ok_or(NO_SECTOR)?;
        if !disk.break_sector(&place.path, offset) {
            return Err(NO_SECTOR);
        }
        self.disks.on_damaged(id);
        self.sometimes.bad_sectors += 1;
        Ok(())
    }

    pub(crate) fn find_repaired(&mut self) {
        self.sometimes.healed += self.disks.find_repaired(&self.servers);
    }
}

/// The byte range of a file that may be damaged.
struct Place {
    path: String,
    bytes: Range<u64>,
    is_newest: bool,
}

pub(crate) fn segments(disk: &SimDisk) -> Vec<String> {
    let mut paths = disk.peek_files("journal");
    paths.retain(|path| path.ends_with(".seg"));
    paths
}

pub(crate) fn record_segments(disk: &SimDisk) -> Vec<String> {
    let mut paths = disk.peek_files("records");
    paths.retain(|path| path.ends_with(".rec"));
    paths
}

fn is_damaged(disk: &SimDisk, path: &str) -> bool {
    disk.has_damage(path) || disk.has_broken_sectors(path)
}

/// Whether the segment with the end of the log has an unreadable sector.
pub(crate) fn is_newest_segment_unreadable(disk: &SimDisk) -> bool {
    segments(disk).last().is_some_and(|path| disk.has_broken_sectors(path))
}

fn has_journal_damage(disk: &SimDisk) -> bool {
    segments(disk).iter().any(|path| is_damaged(disk, path))
}

fn has_damage(disk: &SimDisk) -> bool {
    is_damaged(disk, "table")
        || has_journal_damage(disk)
        || record_segments(disk).iter().any(|path| is_damaged(disk, path))
}

/// Picks the table file, a record segment or a journal segment, with its whole byte range.
fn choose_whole(disk: &SimDisk, part: Part, prng: &mut Prng) -> Option<Place> {
    let (segments, records) = (segments(disk), record_segments(disk));
    let path = match part {
        Part::Table if records.is_empty() || prng.chance(1, 2) => "table".to_owned(),
        Part::Table => prng.pick(&records)?.clone(),
        Part::Journal => prng.pick(&segments)?.clone(),
    };
    let size = disk.peek_size(&path)?;
    let is_newest = segments.last() == Some(&path);
    Some(Place { path, bytes: 0..size, is_newest })
}

/// Picks a file, limited to the range in which damage is distinguishable from a torn write.
fn choose(disk: &SimDisk, part: Part, prng: &mut Prng) -> Option<Place> {
    let mut place = choose_whole(disk, part, prng)?;
    if place.is_newest {
        place.bytes = SECTOR..attested_end(disk, &place.path)?;
    }
    Some(place)
}

/// The offset up to which a segment's batches are recorded as durable by a later batch.
fn attested_end(disk: &SimDisk, path: &str) -> Option<u64> {
    // A batch records which earlier batches are durable. That record is reliable only if it is
    // durable too, so the segment must be fully synced.
    if !disk.is_synced(path) {
        return None;
    }
    let mut batches = Vec::new();
    dump(disk, &mut |item| {
        if let DumpItem::Batch { path: at, offset, sequence, .. } = item
            && at == path
        {
            batches.push((offset, sequence));
        }
    })
    .ok()?;
    let file = disk.open(path).ok()?;
    let mut durable = 0;
    for (offset, _) in &batches {
        let mut field = [0; 8];
        file.read_at(offset + DURABLE_OFFSET, &mut field).ok()?;
        durable = durable.max(u64::from_le_bytes(field));
    }
    let after = batches.iter().find(|(_, sequence)| durable < *sequence)?;
    Some(after.0).filter(|end| *end > SECTOR)
}

/// The offset of the field in which a batch records which earlier batches were durable.
const DURABLE_OFFSET: u64 = 24;

/// Picks the offset of a byte to damage. Prefers a non-zero byte, because most of a file is
/// preallocated space.
fn choose_byte(disk: &SimDisk, place: &Place, prng: &mut Prng) -> Option<u64> {
    let size = place.bytes.end.checked_sub(place.bytes.start).filter(|size| *size > 0)?;
    let mut offset = 0;
    for _ in 0..TRY_COUNT_MAX {
        offset = place.bytes.start + prng.below(size);
        if disk.peek_byte(&place.path, offset) != Some(0) {
            break;
        }
    }
    Some(offset)
}

/// Picks two equally long sequences of sectors in `place`, and calls `hit` with each pair of
/// corresponding sectors.
fn each_pair(
    disk: &SimDisk,
    place: &Place,
    prng: &mut Prng,
    hit: fn(&SimDisk, &str, u64, u64) -> bool,
) -> bool {
    let ends = (choose_byte(disk, place, prng), choose_byte(disk, place, prng));
    let (Some(from), Some(to)) = ends else { return false };
    let count = prng.between(1, SECTOR_COUNT_MAX);
    let mut is_hit = false;
    for sector in 0..count {
        let (from, to) = (from + sector * SECTOR, to + sector * SECTOR);
        let fits = from.max(to) / SECTOR * SECTOR + SECTOR <= place.bytes.end;
        is_hit |= fits && hit(disk, &place.path, from, to);
    }
    is_hit
}

/// Reverts some sectors written by the file's last sync to their previous contents.
fn lose_writes(disk: &SimDisk, place: &Place, prng: &mut Prng) -> bool {
    let mut written = disk.written_last(&place.path);
    written.retain(|offset| place.bytes.contains(offset) && offset + SECTOR <= place.bytes.end);
    if written.is_empty() {
        return false;
    }
    let first = usize::try_from(prng.below(written.len() as u64))
        .expect("the value is bounded by the size of a slice");
    let count = usize::try_from(prng.between(1, SECTOR_COUNT_MAX))
        .expect("the count is at most `SECTOR_COUNT_MAX`");
    let mut is_hit = false;
    for offset in written[first..].iter().take(count) {
        is_hit |= disk.lose_write(&place.path, *offset);
    }
    is_hit
}

/// The maximum number of draws in the search for a non-zero byte. This usually finds a small
/// table's data in a 1 MB file, but sometimes ends on a zero byte.
const TRY_COUNT_MAX: u32 = 200;

impl Sometimes {
    pub(crate) fn on_notes(&mut self, notes: &[Note]) {
        for note in notes {
            match note {
                Note::TableSetAside { .. } => self.table_set_aside += 1,
                Note::StateMissing { .. } => self.hollow_start += 1,
                Note::LogIncomplete { .. } => self.muted_start += 1,
                Note::JournalCut { .. } => self.journal_cut += 1,
                Note::InstallRolledForward { .. } => self.install_completed += 1,
                _ => {}
            }
        }
    }
}
