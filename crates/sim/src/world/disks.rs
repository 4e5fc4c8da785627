//! The servers' disks, and the conditions that last for a whole run.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::{MemberId, Prng};
use kvraft_simdisk::SimDisk;

use super::World;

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

#[derive(Debug)]
pub(super) struct Disks {
    cost_prng: Prng,
    conditions: Conditions,
}

impl Disks {
    pub(super) fn new(cost_prng: Prng) -> Self {
        Self { cost_prng, conditions: Conditions::default() }
    }
}

impl World {
    pub(crate) fn conditions(&self) -> &Conditions {
        &self.disks.conditions
    }

    pub(crate) fn set_conditions(&mut self, conditions: Conditions) {
        self.network.limit_connections(conditions.rate_bytes);
        self.disks.conditions = conditions;
        self.servers.keys().for_each(|id| self.impose_conditions(*id));
    }

    /// Creates a disk with this run's latencies.
    pub(super) fn make_disk(&mut self, id: MemberId) -> SimDisk {
        SimDisk::new(&format!("s{id}"), self.config.disk_costs(&mut self.disks.cost_prng))
    }

    /// Makes a disk no faster and no larger than the lasting conditions allow.
    pub(crate) fn impose_conditions(&self, id: MemberId) {
        let (disk, conditions) = (&self.servers[&id].disk, self.conditions());
        disk.set_slowness(disk.trouble().slowness.max(conditions.slowness_of(id)));
        let capacity = disk.peek_free_bytes().map_or(u64::MAX, |free| disk.size_bytes() + free);
        if conditions.capacity_bytes.is_some_and(|most| capacity > most)
            && conditions.small_server.is_none_or(|small| small == id)
            && !conditions.enlarged.contains(&id)
        {
            disk.allow_sparse_files();
            disk.set_capacity(conditions.capacity_bytes);
        }
    }

    /// Whether a fault makes the disk slower than its lasting condition.
    pub(crate) fn has_slow_fault(&self, id: MemberId) -> bool {
        self.servers[&id].disk.trouble().slowness > self.conditions().slowness_of(id)
    }

    /// Marks as repaired the running servers that report no missing or damaged data and have no
    /// damaged sector left.
    pub(crate) fn find_repaired(&mut self) {
        for server in self.servers.values_mut().filter(|server| server.is_damaged) {
            let is_whole = server.lanes.as_ref().is_some_and(|lanes| {
                let status = lanes.node.status();
                !status.log_incomplete
                    && !status.state_missing
                    && lanes.table.damage_status() == kvraft_replica::DamageStatus::default()
            });
            server.is_damaged =
                !is_whole || has_table_damage(&server.disk) || has_journal_damage(&server.disk);
            self.sometimes.healed += u64::from(!server.is_damaged);
        }
    }

    /// Whether any server has records with flipped bits, of which only one copy may be intact.
    pub(crate) fn has_flipped_records(&self) -> bool {
        self.servers.values().any(|server| server.has_flipped_records)
    }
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

pub(crate) fn has_journal_damage(disk: &SimDisk) -> bool {
    segments(disk).iter().any(|path| is_damaged(disk, path))
}

pub(crate) fn has_table_damage(disk: &SimDisk) -> bool {
    is_damaged(disk, "table") || record_segments(disk).iter().any(|path| is_damaged(disk, path))
}
