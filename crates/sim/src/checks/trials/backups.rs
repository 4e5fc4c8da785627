//! Takes backups of server disks during a run and restores them immediately.
//!
//! The restored records, leases, users and roles must equal the model's at the last entry in the
//! backup. Sessions are not compared, because a restore discards them.
//!
//! Invariant: backups do not affect the run. They use a copy of the disk, in the state in which a
//! process killed at that moment would leave it.
//!
//! Some copies first become a new cluster, which must keep every synced entry. Some restores lose
//! power, and must then leave a complete directory or one without an identity. The other
//! [`offline`] operations also run from here.
//!
//! A backup of a damaged disk may fail. It must not contain wrong data, and may lack synced entries
//! only if the journal is damaged and the command reports that.
//!
//! `OnlineBackups` checks the backups that running servers send.

use std::time::Duration;

use kvraft_backup::{
    BackupError, EtcdFile, NewCluster, RestoreOptions, Restored, export, restore, salvage, verify,
};
use kvraft_base::{Disk, DiskFile, Index, MemberId, Position, Prng, Term};
use kvraft_kv::{Kv, Versions};
use kvraft_replica::LaneId;
use kvraft_simdisk::SimDisk;
use kvraft_store::{Options, Table};

use super::{Tried, offline, storage_trials::is_intact};
use crate::{
    checks::{exemptions, storage::contents},
    model::Model,
    types::{Counter, Rule},
    world::{Findings, Notice, Observer, Server, Stage, TICK, World, initial_members},
};

/// The maximum number of backups per run. Each costs as much as several recoveries.
const BACKUP_COUNT_MAX: u64 = 3;

/// The backups are spread over the fault phase, or over this time if it is shorter.
const SPAN_MIN: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Backups {
    prng: Prng,
    left: u64,
}

impl Backups {
    pub(crate) fn new(root: &Prng) -> Self {
        Self { prng: root.fork("backups"), left: BACKUP_COUNT_MAX }
    }
}

impl Observer for Backups {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        // A server's first writes turn an unused directory into a used one.
        if let Notice::Stepping(id, LaneId::Journal) = *notice
            && let server = &world.servers[&id]
            && server.incarnation == 1
            && !server.lacks_data()
            && world.ledger.durable(id).last().index == Index::ZERO
        {
            // A snapshot can reach the table before the journal has synced the leader's term.
            let has_state =
                server.lanes.as_ref().is_some_and(|it| it.table.checkpointed() > Index::ZERO);
            let has_records = !server.disk.peek_files("records").is_empty();
            let has_term = world.ledger.durable(id).hard_state().term > Term::ZERO;
            let is_used = has_state || has_records || has_term || server.set_aside_count() > 0;
            let mut prng = self.prng.fork(&format!("reformat {id}"));
            if let Err(error) = offline::reformat(server.copy_disk(), is_used, &mut prng, out) {
                out.fail(Rule::Recovery, format!("reformatting server {id}: {error}"));
            }
        }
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
        self.left -= 1;
        if let Err(error) = offline::prune(&mut self.prng.fork("pruning"), out) {
            out.fail(Rule::BackupIsWhole, format!("pruning an archive: {error}"));
        }
        if let Err(detail) = check_backup(world, server, &mut self.prng, out) {
            out.fail(Rule::BackupIsWhole, format!("server {}: {detail}", server.id));
        }
    }
}

/// Fails if the backup or restore fails, or if the restored data differs.
pub(super) fn check_backup(
    world: &World,
    server: &Server,
    prng: &mut Prng,
    out: &mut Findings,
) -> Tried {
    let mut disk = server.copy_disk();
    // A salvage of intact data must equal an export.
    let is_salvaged = is_intact(server) && prng.chance(1, 3);
    let (Saved { last, is_whole }, kv, table) =
        match save_and_restore(&mut disk, is_salvaged, prng, out) {
            Ok(restored) => restored,
            Err(_) if exemptions::exempt_if_unrepaired(server, &disk, out) => return Ok(()),
            Err(error) => return Err(error),
        };
    let synced = world.ledger.durable(server.id).last();
    let reports_loss = server.has_damaged_log && !is_whole;
    if last < synced && !out.counts.add_if(exemptions::UNREPAIRED_DISK, reports_loss) {
        return Err(format!("the backup ends at {last}, but {synced} was synced").into());
    }
    if last.index == Index::ZERO {
        return Ok(());
    }
    let log = world.ledger.log_upto(last);
    let (committed, rest) = log.ok_or_else(|| format!("no server has appended {last}"))?;
    // A backup includes the uncommitted entries, so they need their own model.
    let branch = (!rest.is_empty()).then(|| {
        let mut model = Model::default();
        committed.iter().chain(rest).for_each(|entry| model.apply(entry));
        model
    });
    let model = branch.as_ref().unwrap_or(&world.ledger.model);
    let state = model.at(last.index).expect("the model has applied the log");
    out.counts.add(Counter::Backups, 1);
    contents::compare(&kv, &table.reader(), model, state)
        .map_err(|detail| format!("the backup at {last} {detail}").into())
}

/// The commands' report on the log in a backup.
struct Saved {
    last: Position,
    /// False if the operator was warned of lost entries.
    is_whole: bool,
}

/// Backs up one disk and restores it as a new cluster on another.
fn save_and_restore(
    from: &mut SimDisk,
    is_salvaged: bool,
    prng: &mut Prng,
    out: &mut Findings,
) -> Tried<(Saved, Kv, Table)> {
    let kept = prng.chance(1, 3).then(|| offline::force(from, &[], prng, out)).transpose()?;
    let mut file = SimDisk::default().create("file")?;
    let exported = export(from, ("http", "http"), &*file, &mut |_| true)?;
    if is_salvaged {
        file = SimDisk::default().create("file")?;
        salvage(from, ("http", "http"), &*file, &mut |_| true)?;
    }
    let saved = match kept {
        Some(old) => Saved { last: old.last, is_whole: old.is_whole() },
        None => Saved { last: exported.last, is_whole: exported.is_whole },
    };
    let mut to = SimDisk::default();
    let command = |to: &SimDisk| Ok(restore_unverified(&*file, to).map(drop)?);
    let is_restored = prng.chance(1, 3) && {
        let is_interrupted = offline::interrupt(&mut to, prng, command)?;
        out.counts.add_if(Counter::RestoreInterrupted, is_interrupted);
        !is_interrupted || kvraft_store::is_formatted(&to)?
    };
    let (kv, table) =
        if is_restored { load(&to) } else { restore_file(&*file, &SimDisk::default()) }?;
    Ok((saved, kv, table))
}

/// Restores a backup as a new cluster, and returns its store.
pub(crate) fn restore_file(file: &dyn DiskFile, to: &SimDisk) -> Result<(Kv, Table), BackupError> {
    verify(to, &restore_unverified(file, to)?)?;
    load(to)
}

/// Leaves the result closed, because opening it could hide a missing sync.
fn restore_unverified(file: &dyn DiskFile, to: &SimDisk) -> Result<Restored, BackupError> {
    let new = NewCluster {
        token: "restored".into(),
        member: MemberId(1),
        members: initial_members(1),
        directory: 1,
    };
    restore(to, &EtcdFile::open(file)?, &new, RestoreOptions::default(), &mut |_| true)
}

fn load(disk: &SimDisk) -> Result<(Kv, Table), BackupError> {
    let table = kvraft_store::open(disk, &Options::default(), None)?.table;
    Ok((Kv::load(&table.reader(), Versions::OF_BUILD)?, table))
}
