//! The servers' disks, and the conditions that last for a whole run.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::{Disk as _, Index, Instant, MemberId};
use kvraft_simdisk::{DiskCosts, Incident, SimDisk};
use kvraft_store::{DumpItem, dump};

use crate::{
    types::Counter,
    world::{LANE_DELAY, Server, World},
};

/// The most space that a server sets aside for one change: a multiple of its key, and a constant.
const SET_ASIDE_PER_KEY_BYTE: u64 = 9;
const SET_ASIDE_PER_CHANGE_BYTES: u64 = 200;

/// The space for a new table without rows.
const NEW_TABLE_BYTES: u64 = 2 << 20;

/// Properties of the hardware that no repair changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Conditions {
    /// The factor by which each disk is slower. `None` stands for all servers.
    pub(crate) slowness: BTreeMap<Option<MemberId>, u64>,
    /// The size of the small disks.
    pub(crate) capacity_bytes: Option<u64>,
    /// The only server with a small disk. `None` stands for all servers.
    pub(crate) small_server: Option<MemberId>,
    /// The servers whose disks an operator has enlarged.
    pub(crate) enlarged: BTreeSet<MemberId>,
    /// The bytes per second of each connection between servers.
    pub(crate) rate_bytes: Option<u64>,
}

impl Conditions {
    pub(crate) fn slowness_max(&self) -> u64 {
        self.slowness.values().copied().max().unwrap_or(1)
    }

    fn slowness_of(&self, id: MemberId) -> u64 {
        self.slowness.get(&Some(id)).or_else(|| self.slowness.get(&None)).copied().unwrap_or(1)
    }
}

impl World {
    pub(crate) fn conditions(&self) -> &Conditions {
        &self.conditions
    }

    pub(crate) fn set_conditions(&mut self, conditions: Conditions) {
        self.network.limit_connections(conditions.rate_bytes);
        self.conditions = conditions;
        self.servers.keys().for_each(|id| self.impose_conditions(*id));
    }

    /// Creates a disk with sparse files and this run's latencies.
    pub(in crate::world) fn make_disk(&mut self, id: MemberId) -> SimDisk {
        let prng = &mut self.disk_prng;
        let costs = if self.config.free_disks { DiskCosts::FREE } else { DiskCosts::draw(prng) };
        let disk = SimDisk::new(&format!("s{id}"), costs);
        disk.allow_sparse_files();
        disk
    }

    /// Makes a disk no faster and no larger than the lasting conditions allow.
    pub(crate) fn impose_conditions(&self, id: MemberId) {
        let disk = &self.servers[&id].disk;
        let conditions = self.conditions();
        disk.set_slowness(disk.trouble().slowness.max(conditions.slowness_of(id)));
        let capacity = disk.peek_free_bytes().map_or(u64::MAX, |free| disk.size_bytes() + free);
        if conditions.capacity_bytes.is_some_and(|most| capacity > most)
            && conditions.small_server.is_none_or(|small| small == id)
            && !conditions.enlarged.contains(&id)
        {
            disk.set_capacity(conditions.capacity_bytes);
        }
    }

    /// Removes a disk's size limit for the rest of the run, as an operator would enlarge it.
    pub(crate) fn enlarge_disk(&mut self, id: MemberId) {
        let mut conditions = self.conditions().clone();
        conditions.enlarged.insert(id);
        self.set_conditions(conditions);
        self.servers[&id].disk.set_capacity(None);
    }

    /// Whether a fault makes the disk slower than its lasting condition.
    pub(crate) fn has_slow_fault(&self, id: MemberId) -> bool {
        self.servers[&id].disk.trouble().slowness > self.conditions().slowness_of(id)
    }

    /// Marks as repaired the running servers that report no missing or damaged data and have no
    /// damaged sector or lost record left.
    pub(crate) fn find_repaired(&mut self) {
        let mut candidates = Vec::new();
        for server in self.servers.values_mut().filter(|server| server.lacks_data()) {
            let is_whole = server.lanes.as_ref().is_some_and(|lanes| lanes.reports_intact_data());
            server.has_discarded_table &= !is_whole;
            // An earlier process may have copied a damaged record to intact sectors. If loading
            // finds that record, the new process reports it only in the table lane's first step.
            let is_loading = server.lanes.as_ref().is_some_and(|it| it.machine.is_loading());
            if server.is_damaged
                && is_whole
                && !is_loading
                && !has_table_damage(&server.disk)
                && !has_journal_damage(&server.disk)
            {
                candidates.push(server.id);
            }
        }
        for id in candidates {
            // A record can be lost although no sector is damaged. After a restart, the server
            // detects the loss only when it reads the record.
            // Flipped records are tracked separately.
            let server = &self.servers[&id];
            let may_lack_records = !server.has_flipped_records && server.has_read_bad_record();
            if !(may_lack_records && server.has_lost_record(self.open_options(id, 0), self.now)) {
                let server = self.server(id);
                server.is_damaged = false;
                server.has_damaged_log = false;
                server.has_damaged_table = false;
                server.damaged_revisions = Some(BTreeSet::new());
                self.counts.add(Counter::DamageRepaired, 1);
            }
        }
    }

    /// Whether any member has records with flipped bits, of which only one copy may be intact.
    pub(crate) fn has_flipped_records(&self) -> bool {
        let mut flipped = self.servers.values().filter(|server| server.has_flipped_records);
        flipped.any(|server| self.members_in_use().contains(&server.id))
    }

    /// The servers that may hold the only intact copy of a record.
    pub(crate) fn last_copy_holders(&self) -> BTreeSet<MemberId> {
        let flipped = self.servers.values().filter(|server| server.has_flipped_records);
        flipped.flat_map(|server| server.intact_copies.values().flatten().copied()).collect()
    }

    /// Whether a disk's free space is below an upper bound on what puts or a snapshot need: one
    /// and a half reserves, two copies of the data, and the space that is set aside for the keys.
    pub(in crate::world) fn is_short_of_space(&self, id: MemberId) -> bool {
        let server = &self.servers[&id];
        let model = &self.ledger.model;
        // A server compares its current needs with its last measurement.
        let known = server.usable_bytes().into_iter().chain(self.measured_bytes(id));
        let Some(usable_bytes) = known.min() else { return false };
        let fixed_bytes = (self.config.disk_reserve * 3 / 2).max(NEW_TABLE_BYTES);
        let Some(spare_bytes) = usable_bytes.checked_sub(fixed_bytes) else { return true };
        let stored = server.lanes.as_ref().map_or(Index::ZERO, |it| it.table.checkpointed());
        let compacted = model.at(stored).map_or(0, |state| state.compacted.max(0));
        let (mut count, mut data_bytes) = model.usage(b"", compacted);
        let pairs = model.pairs(b"\0", b"\0", compacted);
        let mut keys_bytes: u64 = pairs.iter().map(|pair| pair.key.len() as u64).sum();
        for event in model.events(compacted, i64::MAX) {
            count += 1;
            keys_bytes += event.kv.key.len() as u64;
            data_bytes += (event.kv.key.len() + event.kv.value.len()) as u64;
        }
        let proposed = self.ledger.entries_after(id, self.ledger.end());
        keys_bytes += proposed.map(|entry| entry.payload.len() as u64).sum::<u64>();
        data_bytes += files_size_bytes(&server.disk, &segments(&server.disk));
        spare_bytes
            < 2 * data_bytes
                + keys_bytes * SET_ASIDE_PER_KEY_BYTE
                + count * SET_ASIDE_PER_CHANGE_BYTES
    }
}

impl Server {
    /// Whether the server may depend on its peers for part of its log or table.
    pub(crate) fn lacks_data(&self) -> bool {
        self.is_damaged || self.has_discarded_table
    }

    /// Whether the server has discarded its table, or has read damage that may cost it the table.
    pub(crate) fn may_lack_table(&self) -> bool {
        self.has_discarded_table
            || (self.is_damaged && self.disk.has_incident(Incident::is_bad_read))
    }

    /// Whether the disk has failed or corrupted a read of a record segment. Until the damage is
    /// repaired, earlier processes count too, because they may have moved the damaged record.
    pub(crate) fn has_read_bad_record(&self) -> bool {
        // The machine gets its state only after the step that repaired the disk has ended.
        let is_loading = self.lanes.as_ref().is_some_and(|lanes| lanes.machine.is_loading());
        let is_unrepaired = self.is_damaged || self.has_flipped_records || is_loading;
        self.disk.has_incident(|it| {
            // A table that has lost its last commit may refer to a removed segment.
            let affects_records =
                it.path.starts_with("records/") || (it.path == "table" && self.has_dangling_rows);
            (it.is_current || is_unrepaired) && it.is_bad_read() && affects_records
        })
    }

    /// The time by which the outputs of all steps so far reach the other lanes.
    pub(crate) fn outputs_delivered_by(&self) -> Instant {
        let lanes = self.lanes.as_ref();
        lanes.map_or(Instant::ZERO, |it| it.busy_until.max(it.table_arrival) + LANE_DELAY)
    }

    /// The free space including the reserve file, or `None` if the disk is unlimited.
    pub(crate) fn usable_bytes(&self) -> Option<u64> {
        Some(self.disk.peek_free_bytes()? + self.disk.peek_size("reserve").unwrap_or(0))
    }
}

pub(crate) fn files_size_bytes(disk: &SimDisk, paths: &[String]) -> u64 {
    paths.iter().filter_map(|path| disk.peek_size(path)).sum()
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

pub(crate) fn has_journal_damage(disk: &SimDisk) -> bool {
    segments(disk).iter().any(|path| is_damaged(disk, path))
}

pub(crate) fn has_table_damage(disk: &SimDisk) -> bool {
    is_damaged(disk, "table") || record_segments(disk).iter().any(|path| is_damaged(disk, path))
}

/// The offset and the sequence number of each intact batch of a segment.
fn batches(disk: &SimDisk, path: &str) -> Option<Vec<(u64, u64)>> {
    let mut batches = Vec::new();
    dump(disk, &mut |item| {
        if let DumpItem::Batch { path: at, offset, sequence, .. } = item
            && at == path
        {
            batches.push((offset, sequence));
        }
    })
    .ok()?;
    Some(batches)
}

/// The offset after a segment's last intact batch, whose entries may end with zeroes.
pub(crate) fn batches_end(disk: &SimDisk, path: &str) -> Option<usize> {
    const HEADER_BYTES: u64 = 96;
    /// The offset of the field in which a batch records the size of its entries.
    const BODY_SIZE_OFFSET: u64 = 8;
    let (offset, _) = batches(disk, path)?.pop()?;
    let mut field = [0; 4];
    disk.open(path).ok()?.read_at(offset + BODY_SIZE_OFFSET, &mut field).ok()?;
    usize::try_from(offset + HEADER_BYTES + u64::from(u32::from_le_bytes(field))).ok()
}

/// The offset at which a segment's last batches begin. An intact batch records that everything
/// before it was durable. Returns `None` if no intact batch records anything.
pub(crate) fn attested_end(disk: &SimDisk, path: &str) -> Option<u64> {
    /// The offset of the field in which a batch records which earlier batches were durable.
    const DURABLE_OFFSET: u64 = 24;
    let batches = batches(disk, path)?;
    let file = disk.open(path).ok()?;
    let mut durable = 0;
    for (offset, _) in &batches {
        let mut field = [0; 8];
        file.read_at(offset + DURABLE_OFFSET, &mut field).ok()?;
        durable = durable.max(u64::from_le_bytes(field));
    }
    let (offset, _) = batches.iter().rfind(|(_, sequence)| *sequence <= durable + 1)?;
    Some(*offset)
}
