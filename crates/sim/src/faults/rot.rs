//! Silent disk faults: bit flips while a server is down, lost or misdirected writes, truncated
//! journals, and unreadable sectors.
//!
//! The location is drawn at injection time from a number in the plan, because the disk contents are
//! not known earlier. Any sector may be hit, but the journal's last batches are never zeroed,
//! because they would then be indistinguishable from a torn write.
//!
//! Invariants:
//! - a damaged server may lose durable data, but must detect the loss;
//! - until a damaged server is repaired, the other servers form a quorum in every configuration
//!   that may become active, so acknowledged data stays on a quorum.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_base::{Disk, MemberId, Prng};
use kvraft_simdisk::{IntactFile, SECTOR_SIZE_BYTES, SimDisk};

use super::{
    cold_rot::damaged_revisions,
    tolerance::{NEEDS_DATA, can_others_lead, may_damage, spare},
};
use crate::{
    checks::exemptions,
    plan::{Decay, Fault, Part},
    types::Counter,
    world::{
        Actor, Lifecycle, Registration, SET_ASIDE_COUNT_MAX, Server, Signal, World, attested_end,
        batches_end, has_journal_damage, record_segments, segments,
    },
};

const SECTOR: u64 = SECTOR_SIZE_BYTES as u64;

/// The maximum number of sectors in a faulty write.
const SECTOR_COUNT_MAX: u64 = 8;

pub(super) const REGISTRATION: Registration =
    Registration { create: |_| Some(Box::<Rot>::default()), ..Registration::EMPTY };

#[derive(Default)]
struct Rot {
    /// The offsets of the sectors that faults have zeroed in each journal segment.
    zeroed: BTreeMap<(MemberId, String), BTreeSet<u64>>,
}

impl Actor for Rot {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        let (item, result) = match *signal {
            Signal::Fault(item, Fault::BadSector { server, part, draw }) => {
                (item, break_sector(world, server, part, draw))
            }
            Signal::Fault(item, Fault::Rot { decay, server, part, draw }) => {
                (item, rot(self, world, server, decay, part, draw))
            }
            Signal::Fault(item, Fault::TruncateJournal { server, draw }) => {
                (item, truncate_journal(world, server, draw))
            }
            _ => return,
        };
        world.notes.add_error(item, result);
    }
}

fn check_is_in_use(world: &World, id: MemberId) -> Result<(), &'static str> {
    match world.servers.get(&id) {
        Some(server) if server.lifecycle == Lifecycle::InUse => Ok(()),
        _ => Err("had no effect: the server is not in use"),
    }
}

/// Checks that the cluster can do without this part of a server's data.
fn check_damage_is_tolerable(
    world: &mut World,
    id: MemberId,
    part: Part,
) -> Result<(), &'static str> {
    check_is_in_use(world, id)?;
    world.find_repaired();
    let may_hit = match part {
        Part::Journal => may_damage(world, id),
        // A server with a damaged table still votes, but cannot lead. The damage is thus
        // tolerable even in a cluster of two, if the other server can lead. The journal must be
        // intact: without the table, a gap in it leaves the log incomplete, and the server
        // cannot vote. A server with too many damaged tables refuses to start, so limit them.
        Part::Table => {
            may_damage(world, id)
                || can_others_lead(world, id)
                    && !has_journal_damage(&world.servers[&id].disk)
                    && world.servers[&id].set_aside_count() < SET_ASIDE_COUNT_MAX
        }
    };
    if !may_hit {
        return Err(spare(world, NEEDS_DATA));
    }
    Ok(())
}

/// Cuts a server's power and corrupts its disk. If nothing could be damaged, the error explains
/// why.
fn rot(
    actor: &mut Rot,
    world: &mut World,
    id: MemberId,
    decay: Decay,
    part: Part,
    draw: u64,
) -> Result<(), &'static str> {
    const ONLY_CRASHED: &str =
        "only crashed the server: the file has no data to damage in this way";
    check_damage_is_tolerable(world, id, part)?;
    world.crash(id);
    let disk = world.servers[&id].disk.reboot();
    let mut prng = Prng::new(draw);
    let place = choose(&disk, part, &mut prng).ok_or(ONLY_CRASHED)?;
    if place.is_newest {
        let zeroed = actor.zeroed.entry((id, place.path.clone())).or_default();
        let is_hidden = !is_detectable(&disk, &place, decay, prng.clone(), zeroed);
        if world.counts.add_if(exemptions::ZEROED_TAIL, is_hidden) {
            return Err("only crashed the server: the damage would look like a torn write");
        }
    }
    let is_hit = inflict(&disk, &place, decay, &mut prng);
    let _: Duration = disk.take_cost();
    if !is_hit {
        return Err(ONLY_CRASHED);
    }
    // Damage to the table's file, or to a read, cannot be traced to particular records.
    let is_traceable = decay != Decay::Misread && place.path != "table";
    record_damage(world.server(id), part, is_traceable);
    match part {
        Part::Table => world.counts.add(Counter::TableCorrupted, 1),
        Part::Journal => world.counts.add(Counter::JournalCorrupted, 1),
    }
    match decay {
        Decay::Flip => {}
        Decay::Misdirect => world.counts.add(Counter::Misdirected, 1),
        Decay::Lose => world.counts.add(Counter::WritesLost, 1),
        Decay::Misread => world.counts.add(Counter::Misreads, 1),
    }
    world.counts.add(Counter::NewestSegmentCorrupted, u64::from(place.is_newest));
    Ok(())
}

fn record_damage(server: &mut Server, part: Part, is_traceable: bool) {
    server.is_damaged = true;
    if part == Part::Journal {
        server.has_damaged_log = true;
        return;
    }
    server.has_damaged_table = true;
    let found = if is_traceable { damaged_revisions(server) } else { None };
    let known = server.damaged_revisions.take();
    server.damaged_revisions = known.zip(found).map(|(known, found)| &known | &found);
}

/// Damages a file. Returns false if nothing changed.
fn inflict(disk: &SimDisk, place: &Place, decay: Decay, prng: &mut Prng) -> bool {
    match decay {
        Decay::Flip => choose_byte(disk, place, prng)
            .is_some_and(|offset| disk.damage(&place.path, offset, 1 << prng.below(8))),
        Decay::Misdirect => each_pair(disk, place, prng, SimDisk::misdirect),
        Decay::Lose => lose_writes(disk, place, prng),
        Decay::Misread => each_pair(disk, place, prng, SimDisk::misread),
    }
}

/// Tries a fault on a copy of the newest segment. Returns whether an intact batch still records
/// every zeroed sector as durable, and if so, adds the new ones to `zeroed`.
fn is_detectable(
    disk: &SimDisk,
    place: &Place,
    decay: Decay,
    mut prng: Prng,
    zeroed: &mut BTreeSet<u64>,
) -> bool {
    let copy = disk.copy().reboot();
    let path = &place.path;
    let before = disk.contents(&place.path);
    copy.mend();
    copy.mend_sectors();
    inflict(&copy, place, decay, &mut prng);
    let stored = copy.contents(path);
    // Unlike `contents`, a read includes the misdirected reads.
    let Ok(after) = copy.open(path).and_then(|it| it.read_vec(0, before.len())) else {
        return false;
    };
    let mut all = BTreeSet::new();
    // A read is misdirected only once, so a start may see either version of the segment.
    for contents in [&stored[..], &after[..]] {
        let sectors = before.chunks(SECTOR_SIZE_BYTES).zip(contents.chunks(SECTOR_SIZE_BYTES));
        let mut last_zeroed = None;
        for ((old, new), offset) in sectors.zip((0..).step_by(SECTOR_SIZE_BYTES)) {
            if (old != new || zeroed.contains(&offset)) && new.iter().all(|byte| *byte == 0) {
                all.insert(offset);
                last_zeroed = Some(offset);
            }
        }
        if last_zeroed.is_none() {
            continue;
        }
        copy.set_contents(path, contents);
        // The record of an earlier batch's durability is reliable only if it is durable too.
        if !disk.is_synced(path) || last_zeroed >= attested_end(&copy, path) {
            return false;
        }
    }
    *zeroed = all;
    true
}

/// Cuts a server's power, truncates a segment of its journal, and restarts the server.
///
/// Peers can replace the entries of an older segment. The newest one may hold a vote, so the server
/// must refuse to start unless it has lost nothing. The operator then puts the intact file back,
/// which makes this fault tolerable for any cluster.
fn truncate_journal(world: &mut World, id: MemberId, draw: u64) -> Result<(), &'static str> {
    check_is_in_use(world, id)?;
    let may_lose_entries = check_damage_is_tolerable(world, id, Part::Journal).is_ok();
    world.crash(id);
    let disk = world.servers[&id].disk.reboot();
    let mut prng = Prng::new(draw);
    let mut paths = segments(&disk);
    let newest = paths.pop();
    let older = prng.pick(&paths).cloned();
    let is_older = older.is_some() && may_lose_entries && prng.chance(1, 2);
    let path = if is_older { older } else { newest };
    let intact = path.and_then(|path| truncate(&disk, &path, &mut prng));
    let Some(intact) = intact else {
        world.start(id);
        return Err("only restarted the server: its journal has no sector");
    };
    world.counts.add(Counter::JournalTruncated, 1);
    if is_older {
        record_damage(world.server(id), Part::Journal, false);
        world.start(id);
        return Ok(());
    }
    world.server(id).has_truncated_journal = true;
    world.start(id);
    world.server(id).has_truncated_journal = false;
    if !world.servers[&id].is_up() {
        world.servers[&id].disk.put_back(intact);
    }
    Ok(())
}

/// Truncates a file at a random sector. Prefers sectors with data, and multiples of 4 KiB, which
/// may be earlier sizes of the file.
fn truncate(disk: &SimDisk, path: &str, prng: &mut Prng) -> Option<IntactFile> {
    let contents = disk.contents(path);
    let used_bytes = contents.iter().rposition(|byte| *byte != 0)? + 1;
    // Reading a copy consumes none of the disk's planned faults.
    let used_bytes = used_bytes.max(batches_end(&disk.copy().reboot(), path).unwrap_or(0));
    let end = prng.one_of(&[used_bytes, used_bytes, used_bytes, contents.len()]);
    let offset = prng.below(end as u64);
    let unit = prng.one_of(&[SECTOR, SECTOR, 4096]);
    let _: Duration = disk.take_cost();
    disk.truncate(path, offset - offset % unit, used_bytes)
}

/// Makes a sector unreadable. The server may give up its data, so the limits of
/// [`rot`] apply. If no sector could be broken, the error explains why.
fn break_sector(
    world: &mut World,
    id: MemberId,
    part: Part,
    draw: u64,
) -> Result<(), &'static str> {
    const NO_SECTOR: &str = "had no effect: the file has no sector to break";
    check_damage_is_tolerable(world, id, part)?;
    let disk = world.servers[&id].disk.clone();
    let mut prng = Prng::new(draw);
    let place = choose(&disk, part, &mut prng).ok_or(NO_SECTOR)?;
    let offset = choose_byte(&disk, &place, &mut prng).ok_or(NO_SECTOR)?;
    if !disk.break_sector(&place.path, offset) {
        return Err(NO_SECTOR);
    }
    record_damage(world.server(id), part, false);
    world.counts.add(Counter::BadSectors, 1);
    Ok(())
}

/// The file to damage.
struct Place {
    path: String,
    size: u64,
    is_newest: bool,
}

/// Picks the table file, a record segment or a journal segment.
fn choose(disk: &SimDisk, part: Part, prng: &mut Prng) -> Option<Place> {
    let segments = segments(disk);
    let records = record_segments(disk);
    let path = match part {
        Part::Table if records.is_empty() || prng.chance(1, 2) => "table".to_owned(),
        Part::Table => prng.pick(&records)?.clone(),
        Part::Journal if prng.chance(1, 3) => segments.last()?.clone(),
        Part::Journal => prng.pick(&segments)?.clone(),
    };
    let size = disk.peek_size(&path)?;
    let is_newest = segments.last() == Some(&path);
    Some(Place { path, size, is_newest })
}

/// Picks the offset of a byte to damage. Prefers a non-zero byte, because most of a file is
/// preallocated space.
fn choose_byte(disk: &SimDisk, place: &Place, prng: &mut Prng) -> Option<u64> {
    let size = Some(place.size).filter(|size| *size > 0)?;
    if place.is_newest && prng.chance(1, 2) {
        // Aim at the last sectors that hold data.
        let end = disk.contents(&place.path).iter().rposition(|byte| *byte != 0)? as u64;
        let start = (end / SECTOR).saturating_sub(prng.below(2)) * SECTOR;
        return Some(prng.between(start, end));
    }
    let mut offset = 0;
    for _ in 0..TRY_COUNT_MAX {
        offset = prng.below(size);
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
        let from = from + sector * SECTOR;
        let to = to + sector * SECTOR;
        let fits = from.max(to) / SECTOR * SECTOR + SECTOR <= place.size;
        is_hit |= fits && hit(disk, &place.path, from, to);
    }
    is_hit
}

/// Reverts some sectors written by the file's last sync to their previous contents.
fn lose_writes(disk: &SimDisk, place: &Place, prng: &mut Prng) -> bool {
    let mut written = disk.written_last(&place.path);
    written.retain(|offset| offset + SECTOR <= place.size);
    let Some(first) = prng.pick(&written) else { return false };
    let count = prng.between(1, SECTOR_COUNT_MAX);
    let mut is_hit = false;
    for (offset, _) in written.iter().skip_while(|it| *it != first).zip(0..count) {
        is_hit |= disk.lose_write(&place.path, *offset);
    }
    is_hit
}

/// The maximum number of draws in the search for a non-zero byte. This usually finds a small
/// table's data in a 1 MB file, but sometimes ends on a zero byte.
const TRY_COUNT_MAX: u32 = 200;
