//! Takes backups of server disks during a run and restores them immediately.
//!
//! The restored records, leases, users and roles must equal the result of replaying the log on an
//! empty store, up to the last entry in the backup. Sessions are not compared, because a restore
//! discards them.
//!
//! Invariant: backups do not affect the run. They use a copy of the disk, in the state in which a
//! process killed at that moment would leave it.
//!
//! Not covered: damaged disks, and the streams over which a running server sends its backup.

use kvraft_backup::{BackupError, EtcdFile, NewCluster, RestoreOptions, export, restore, verify};
use kvraft_base::{Damage, Disk, MemberId, Position, Prng, Records, Revision};
use kvraft_kv::{Answer, AuthAnswer, AuthQuery, Kv, Query, Versions};
use kvraft_simdisk::{DiskCosts, SimDisk};
use kvraft_store::Options;

use crate::{
    types::violation::Check,
    workloads::clients::operations::as_server,
    world::{World, server::members},
};

use super::states::{NoTable, replayed};

/// The maximum number of backups per run. Each costs as much as several recoveries.
const BACKUP_COUNT_MAX: u64 = 3;

/// One in this many calls of `try_backup` takes a backup.
const BACKUP_ONE_IN: u64 = 8;

/// The remaining backup budget, and the generator that schedules backups.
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

impl World {
    /// Occasionally backs up and restores a server's data.
    pub(crate) fn try_backup(&mut self) {
        let servers = self.members_in_use();
        let backups = &mut self.backups;
        if !self.config.is_rehearsed || backups.left == 0 || !backups.prng.chance(1, BACKUP_ONE_IN)
        {
            return;
        }
        let Some(id) = backups.prng.pick(&servers).copied() else { return };
        if self.disks.is_damaged(id) || self.cold_rot.is_outstanding() || self.divergence.is_some()
        {
            return;
        }
        self.backups.left -= 1;
        let disk = self.servers[&id].disk.copy();
        disk.sever();
        if let Err(detail) = self.check_backup(&disk.reboot()) {
            let detail = format!("server {id}: {detail}");
            self.checks.fail(Check::BackupIsWhole, detail);
        }
    }

    /// Fails if the backup or restore fails, or if the restored data differs.
    fn check_backup(&mut self, disk: &SimDisk) -> Result<(), String> {
        let copy = SimDisk::new("restored", DiskCosts::FREE);
        let (last, restored) = save_and_restore(disk, &copy).map_err(|error| error.to_string())?;
        let agreed = self.checks.agreed();
        let slot = last.index.0.checked_sub(1).and_then(|slot| usize::try_from(slot).ok());
        // A backup may include uncommitted entries, which cannot be checked.
        if slot.and_then(|slot| agreed.get(slot)).is_none_or(|entry| entry.term != last.term) {
            return Ok(());
        }
        self.sometimes.backups += 1;
        let replayed = replayed(agreed, last.index)?;
        let expected = contents(&replayed, &NoTable).map_err(|damage| damage.to_string())?;
        match expected == restored {
            true => Ok(()),
            false => {
                Err(format!("the backup at {last} restores {restored:?}, expected {expected:?}"))
            }
        }
    }
}

/// Backs up one disk and restores it as a new cluster on another. Returns the position of the last
/// entry in the backup, and the restored contents.
fn save_and_restore(from: &SimDisk, to: &SimDisk) -> Result<(Position, Vec<Answer>), BackupError> {
    let file = SimDisk::new("backup", DiskCosts::FREE).create("file")?;
    let saved = export(from, ("http", "http"), &*file, &mut |_| true)?;
    let new = NewCluster {
        token: "restored".into(),
        member: MemberId(1),
        members: members(1),
        directory: 1,
    };
    let file = EtcdFile::open(&*file)?;
    let restored = restore(to, &file, &new, RestoreOptions::default(), &mut |_| true)?;
    verify(to, &restored)?;
    let opened = kvraft_store::open(to, &Options::default(), None)?;
    let table = opened.table.reader();
    let kv = Kv::load(&table, Versions::OF_BUILD)?;
    Ok((saved.last, contents(&kv, &table)?))
}

/// The state that a backup preserves: the records' hash, leases with their keys, users and roles.
fn contents(kv: &Kv, records: &dyn Records) -> Result<Vec<Answer>, Damage> {
    let ask = |query| {
        kv.query(records, &as_server(query)).map(|it| it.expect("a server has all permissions"))
    };
    let mut all = vec![ask(Query::HashKv { revision: Revision(0) })?];
    for (lease, _) in kv.leases() {
        all.push(ask(Query::Lease { lease })?);
    }
    for (names, of) in [
        (AuthQuery::Users, (|name| AuthQuery::User { name }) as fn(_) -> _),
        (AuthQuery::Roles, |name| AuthQuery::Role { name }),
    ] {
        let answer = ask(Query::Auth(names))?;
        if let Answer::Auth { answer: AuthAnswer::Names(names), .. } = &answer {
            for name in names {
                all.push(ask(Query::Auth(of(name.clone())))?);
            }
        }
        all.push(answer);
    }
    Ok(all)
}
