//! Takes backups of server disks during a run and restores them immediately.
//!
//! The restored records, leases, users and roles must equal the model's at the last entry in the
//! backup. Sessions are not compared, because a restore discards them.
//!
//! Invariant: backups do not affect the run. They use a copy of the disk, in the state in which a
//! process killed at that moment would leave it.
//!
//! Not covered: damaged disks, and the streams over which a running server sends its backup.

use std::time::Duration;

use kvraft_backup::{BackupError, EtcdFile, NewCluster, RestoreOptions, export, restore, verify};
use kvraft_base::{Disk, Index, MemberId, Position, Prng};
use kvraft_kv::{Kv, Versions};
use kvraft_simdisk::{DiskCosts, SimDisk};
use kvraft_store::{Options, Table};

use super::{contents, exemptions};
use crate::{
    types::Check,
    world::{Findings, Notice, Observer, Stage, TICK, World, initial_members},
};

/// The maximum number of backups per run. Each costs as much as several recoveries.
const BACKUP_COUNT_MAX: u64 = 3;

/// The backups are spread over the fault phase, or over this time if it is shorter.
const SPAN_MIN: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Backups {
    prng: Prng,
    left: u64,
}

impl Backups {
    pub(super) fn new(root: &Prng) -> Self {
        Self { prng: root.fork("backups"), left: BACKUP_COUNT_MAX }
    }
}

impl Observer for Backups {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let Notice::Tick = notice else { return };
        let tick_count = world.config.faults_until.max(SPAN_MIN).as_millis() / TICK.as_millis();
        let is_due = self.left > 0
            && self.prng.chance(BACKUP_COUNT_MAX, u64::try_from(tick_count).unwrap_or(u64::MAX));
        let servers = if is_due && world.stage < Stage::Divergence {
            world.members_in_use()
        } else {
            Vec::new()
        };
        let Some(server) = self.prng.pick(&servers).map(|id| &world.servers[id]) else { return };
        if exemptions::exempt_if_unrepaired(server, out) {
            return;
        }
        self.left -= 1;
        if let Err(detail) = check_backup(world, &server.copy_disk(), out) {
            out.fail(Check::BackupIsWhole, format!("server {}: {detail}", server.id));
        }
    }
}

/// Fails if the backup or restore fails, or if the restored data differs.
fn check_backup(world: &World, disk: &SimDisk, out: &mut Findings) -> Result<(), String> {
    let copy = SimDisk::new("restored", DiskCosts::FREE);
    let (last, kv, table) = save_and_restore(disk, &copy).map_err(|error| error.to_string())?;
    let model = &world.ledger.model;
    let Some(state) = model.at(last.index).filter(|_| world.ledger.is_committed_at(last)) else {
        out.counts.add(exemptions::UNCOMMITTED_BACKUP, u64::from(last.index > Index::ZERO));
        return Ok(());
    };
    out.sometimes.backups += 1;
    contents::compare(&kv, &table.reader(), model, state)
        .map_err(|detail| format!("the backup at {last} {detail}"))
}

/// Backs up one disk and restores it as a new cluster on another. Returns the position of the last
/// entry in the backup, and the restored store.
fn save_and_restore(from: &SimDisk, to: &SimDisk) -> Result<(Position, Kv, Table), BackupError> {
    let file = SimDisk::new("backup", DiskCosts::FREE).create("file")?;
    let saved = export(from, ("http", "http"), &*file, &mut |_| true)?;
    let new = NewCluster {
        token: "restored".into(),
        member: MemberId(1),
        members: initial_members(1),
        directory: 1,
    };
    let file = EtcdFile::open(&*file)?;
    let restored = restore(to, &file, &new, RestoreOptions::default(), &mut |_| true)?;
    verify(to, &restored)?;
    let table = kvraft_store::open(to, &Options::default(), None)?.table;
    Ok((saved.last, Kv::load(&table.reader(), Versions::OF_BUILD)?, table))
}
