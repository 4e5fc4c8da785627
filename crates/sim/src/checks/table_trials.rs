//! Compares copies of a server's table with the replayed log, while the server keeps running.
//!
//! The state hash shows neither a wrong index entry nor a record that should have been removed, and
//! later upkeep often hides both. So the table is checked right after some changes of its index.
//!
//! A migration to record segments takes only a few steps, which the plan's faults rarely hit. So it
//! is also run on copies, with a power loss or a full disk at a random point.
//!
//! Invariant: trials do not affect the run. The copies use their own random generator.
//!
//! Not covered: disks that a fault has damaged.

use std::time::Duration;

use kvraft_base::{Index, MemberId, Prng};
use kvraft_kv::{Kv, Versions};
use kvraft_replica::{LaneOutput, MachineIn, OpenOptions, TableIn};
use kvraft_simdisk::{CrashPolicy, SimDisk};
use kvraft_store::{Options, Table};

use crate::{
    types::violation::Check,
    world::{CLUSTER, World, server::Lifecycle},
};

use super::states::{compare_answers, replayed};

/// The table is checked after one in this many changes of its index, up to a limit per run.
const INDEX_ONE_IN: u64 = 4;
const INDEX_TRIAL_COUNT_MAX: u64 = 8;

/// No trial starts once the log is longer than this, because each replays the log.
const ENTRY_COUNT_MAX: usize = 1_000;

/// The bytes that one step of a migration trial moves: one or two records.
const SLICE_BYTES: usize = 128;

/// A migration trial ends after this many steps, if the migration has not ended by then.
const STEP_COUNT_MAX: u64 = 4;

/// The time between two steps of a migration trial. It exceeds the pause after a full disk.
const STEP_INTERVAL: Duration = Duration::from_secs(11);

/// The approximate number of disk changes in one step of a migration.
const STEP_CHANGE_COUNT: u64 = 24;

/// The trials that a run may still make.
#[derive(Debug)]
pub(crate) struct TableTrials {
    prng: Prng,
    index_trials_left: u64,
    has_tried_migration: bool,
}

impl TableTrials {
    pub(crate) fn new(root: &Prng) -> Self {
        let prng = root.fork("table trials");
        Self { prng, index_trials_left: INDEX_TRIAL_COUNT_MAX, has_tried_migration: false }
    }
}

#[derive(Clone, Copy, Debug)]
enum Interruption {
    PowerLoss,
    FullDisk,
}

impl World {
    /// Runs the trials that are due after a step of a server's `TableLane`.
    pub(crate) fn try_table(&mut self, id: MemberId, outputs: &[LaneOutput]) {
        let Some(lanes) = self.servers.lanes(id).filter(|_| self.can_try_table(id)) else { return };
        let (applied, trials) = (lanes.table.checkpointed(), &mut self.table_trials);
        let is_indexed = |it: &LaneOutput| matches!(it, LaneOutput::Machine(MachineIn::Indexed(_)));
        if lanes.table.is_migrating() && !trials.has_tried_migration {
            trials.has_tried_migration = true;
            for interruption in [Interruption::PowerLoss, Interruption::FullDisk] {
                if let Err(detail) = self.try_migration(id, applied, interruption) {
                    let detail =
                        format!("server {id}, in a migration with {interruption:?}: {detail}");
                    return self.checks.fail(Check::SyncedSurvives, detail);
                }
            }
        } else if trials.index_trials_left > 0
            && outputs.iter().any(is_indexed)
            && trials.prng.chance(1, INDEX_ONE_IN)
        {
            trials.index_trials_left -= 1;
            self.sometimes.indexes_checked += 1;
            let disk = self.copy_disk(id);
            let table = Table::open(&disk, &Options::default()).map_err(|error| error.to_string());
            if let Err(detail) = table.and_then(|table| self.check_table(&disk, table, applied)) {
                let detail = format!("server {id}, in its table at index {applied}: {detail}");
                self.checks.fail(Check::StateIsReplayed, detail);
            }
        }
    }

    fn can_try_table(&self, id: MemberId) -> bool {
        let server = &self.servers[&id];
        server.lifecycle == Lifecycle::InUse
            && !self.disks.was_damaged(id)
            && !self.cold_rot.has_hit(id)
            && self.divergence.is_none()
            && self.checks.agreed().len() <= ENTRY_COUNT_MAX
            && !server.disk.has_failed()
    }

    /// Copies a server's disk, as a process killed now would leave it.
    fn copy_disk(&self, id: MemberId) -> SimDisk {
        let copy = self.servers[&id].disk.copy();
        copy.sever();
        copy.reboot()
    }

    /// Migrates a copy of a table that is at `applied`, cuts the power, and checks what is left.
    fn try_migration(
        &mut self,
        id: MemberId,
        applied: Index,
        interruption: Interruption,
    ) -> Result<(), String> {
        let (disk, options) = (self.copy_disk(id), self.migration_options(id));
        let (store, server) = (options.store.clone(), &self.servers[&id]);
        let (prng, mut now) = (&mut self.table_trials.prng, server.now(self.now));
        let mut replica =
            kvraft_replica::open(&disk, options, now).map_err(|error| error.to_string())?;
        replica.table.set_gentle(true);
        let (interrupted_step, mut outputs) = (prng.below(STEP_COUNT_MAX - 1), Vec::new());
        let is_fatal = |output: &LaneOutput| matches!(output, LaneOutput::Fatal(_));
        for step in 0..STEP_COUNT_MAX {
            if !replica.table.is_migrating() || outputs.iter().any(is_fatal) {
                break;
            }
            match interruption {
                _ if step != interrupted_step => disk.set_capacity(None),
                Interruption::PowerLoss => disk.set_crash_point(prng.between(1, STEP_CHANGE_COUNT)),
                Interruption::FullDisk => disk.set_capacity(Some(disk.size_bytes())),
            }
            replica.table.step(now, &mut vec![TableIn::GoOn], &mut outputs);
            now.instant = now.instant + STEP_INTERVAL;
        }
        let is_interrupted = disk.has_lost_power() || disk.has_failed();
        self.sometimes.migrations_interrupted += u64::from(is_interrupted);
        let policy = CrashPolicy::draw(prng);
        disk.crash(prng, policy);
        drop(replica);
        if let Some(fatal) = outputs.into_iter().find(is_fatal).filter(|_| !is_interrupted) {
            return Err(format!("the server exited before any fault: {fatal:?}"));
        }
        let disk = disk.reboot();
        disk.mend();
        let opened = kvraft_store::open(&disk, &store, None).map_err(|error| error.to_string())?;
        self.check_table(&disk, opened.table, applied)
    }

    fn migration_options(&self, id: MemberId) -> OpenOptions {
        let server = &self.servers[&id];
        let mut options =
            self.config.open_options(id, CLUSTER, server.incarnation + 1, server.versions(), 0);
        options.snapshot_chunk_bytes = SLICE_BYTES;
        options.integrity.scrub_interval = None;
        // Without a reserve, a step does not check the free space first. This models a disk that
        // fills up after the check.
        options.store.reserve_size_bytes = 0;
        options
    }

    /// Checks that a table on a disk copy answers like the log replayed up to `applied`.
    fn check_table(&self, disk: &SimDisk, table: Table, applied: Index) -> Result<(), String> {
        let check = || {
            let view = table.reader().view().map_err(|damage| damage.to_string())?;
            let kv = Kv::load(&view, Versions::OF_BUILD).map_err(|error| error.to_string())?;
            let expected = replayed(self.checks.agreed(), applied)?;
            if kv.state_hash() != expected.state_hash() {
                let (found, expected) = (kv.stats(), expected.stats());
                return Err(format!("the state is {found:?}, but the log gives {expected:?}"));
            }
            compare_answers(&kv, &view, &expected)
        };
        let checked = check();
        // Detach the disk, because dropping a table would write to it.
        disk.sever();
        drop(table);
        checked
    }
}
