//! Compares copies of a server's table with the model and the log, while the server keeps running.
//!
//! The state hash shows neither a wrong index entry nor a record that should have been removed, and
//! later upkeep often hides both. So the table is checked right after some changes of its index,
//! and after a rewrite.
//!
//! A migration to record segments takes only a few steps, which the plan's faults rarely hit. So it
//! is also run on copies, with a power loss or a full disk at a random point.
//!
//! Invariant: trials do not affect the run. The copies use their own random generator.
//!
//! Not covered: migrations on disks that a fault has damaged.

use std::time::Duration;

use kvraft_base::{Index, MemberId, Prng};
use kvraft_kv::{Kv, Versions};
use kvraft_replica::{LaneId, LaneOutput, MachineIn, OpenOptions, TableIn};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Options, Table};

use super::cut_power;
use crate::{
    checks::{
        exemptions,
        storage::{
            contents, recounts,
            states::{States, compare_records},
        },
    },
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, Lifecycle, Notice, Observer, Server, Stage, World},
};

/// The table is checked after one in this many changes of its index, up to a limit per run.
const INDEX_ONE_IN: u64 = 4;
const INDEX_TRIAL_COUNT_MAX: u64 = 8;

/// The number of steps of real migrations after which the rest is tried on copies.
const MIGRATION_TRIAL_COUNT_MAX: u64 = 3;

/// No trial starts once the log is larger than this, because each replays the log.
const ENTRY_COUNT_MAX: usize = 1_000;
pub(super) const LOG_SIZE_BYTES_MAX: u64 = 1 << 20;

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
    migration_trials_left: u64,
}

impl TableTrials {
    pub(crate) fn new(root: &Prng) -> Self {
        let prng = root.fork("table trials");
        Self {
            prng,
            index_trials_left: INDEX_TRIAL_COUNT_MAX,
            migration_trials_left: MIGRATION_TRIAL_COUNT_MAX,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Interruption {
    PowerLoss,
    FullDisk,
}

impl Observer for TableTrials {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let Notice::Stepped { id, lane: LaneId::Table, outputs } = *notice else { return };
        let server = &world.servers[&id];
        let is_tried =
            can_try(world, server) && !outputs.iter().any(|it| matches!(it, LaneOutput::Fatal(_)));
        if !is_tried {
            return;
        }
        let Some(lanes) = world.servers.lanes(id) else { return };
        let applied = lanes.table.checkpointed();
        let is_indexed = |it: &LaneOutput| matches!(it, LaneOutput::Machine(MachineIn::Indexed(_)));
        let is_moved = |it: &LaneOutput| matches!(it, LaneOutput::Machine(MachineIn::Moved(_)));
        if lanes.table.is_migrating() && self.migration_trials_left > 0 {
            let is_unrepaired = server.lacks_data() || server.has_flipped_records;
            if out.counts.add_if(exemptions::UNREPAIRED_DISK, is_unrepaired) {
                return;
            }
            self.migration_trials_left -= 1;
            for interruption in [Interruption::PowerLoss, Interruption::FullDisk] {
                if let Err(detail) = self.try_migration(world, id, applied, interruption, out) {
                    let detail = format!(
                        "server {id}, in a migration with {}: {detail}",
                        plain(&interruption)
                    );
                    out.fail(Rule::SyncedSurvives, detail);
                }
            }
        } else if self.index_trials_left > 0
            && ((world.stage == Stage::Faults && outputs.iter().any(is_moved))
                || (outputs.iter().any(is_indexed) && self.prng.chance(1, INDEX_ONE_IN)))
        {
            self.index_trials_left -= 1;
            out.counts.add(Counter::IndexesChecked, 1);
            let disk = world.servers[&id].copy_disk();
            let table = Table::open(&disk, &Options::default()).map_err(|error| error.to_string());
            if let Err(detail) = table.and_then(|table| check_table(world, &disk, table, applied))
                && !exemptions::exempt_if_unrepaired(server, &disk, out)
            {
                out.fail(
                    Rule::StateIsReplayed,
                    format!("server {id}, in its table at index {applied}: {detail}"),
                );
            }
        }
    }
}

impl TableTrials {
    /// Migrates a copy of a table that is at `applied`, cuts the power, and checks what is left.
    fn try_migration(
        &mut self,
        world: &World,
        id: MemberId,
        applied: Index,
        interruption: Interruption,
        out: &mut Findings,
    ) -> Result<(), String> {
        let disk = world.servers[&id].copy_disk();
        let options = migration_options(world, id);
        let store = options.store.clone();
        let server = &world.servers[&id];
        let prng = &mut self.prng;
        let mut now = server.now(world.now);
        let mut replica =
            kvraft_replica::open(&disk, options, now).map_err(|error| error.to_string())?;
        replica.table.set_throttled(true);
        let interrupted_step = prng.below(STEP_COUNT_MAX - 1);
        let mut outputs = Vec::new();
        let is_fatal = |output: &LaneOutput| matches!(output, LaneOutput::Fatal(_));
        for step in 0..STEP_COUNT_MAX {
            if !replica.table.is_migrating() || outputs.iter().any(is_fatal) {
                break;
            }
            match interruption {
                _ if step != interrupted_step => disk.set_capacity(None),
                Interruption::PowerLoss => disk.set_crash_point(prng.between(1, STEP_CHANGE_COUNT)),
                // The disk still reports free space, as if it had filled up after the step's check.
                Interruption::FullDisk => disk.set_quota(disk.size_bytes()),
            }
            replica.table.step(now, &mut vec![TableIn::GoOn], &mut outputs);
            now.instant = now.instant + STEP_INTERVAL;
        }
        let is_interrupted = disk.has_lost_power() || disk.has_failed();
        out.counts.add(Counter::MigrationsInterrupted, u64::from(is_interrupted));
        let disk = cut_power(&disk, prng);
        drop(replica);
        if let Some(fatal) = outputs.into_iter().find(is_fatal)
            && !is_interrupted
        {
            return Err(format!("the server exited before any fault: {}", plain(&fatal)));
        }
        disk.mend();
        let opened = kvraft_store::open(&disk, &store, None).map_err(|error| error.to_string())?;
        check_table(world, &disk, opened.table, applied)
    }
}

pub(crate) fn can_try(world: &World, server: &Server) -> bool {
    server.lifecycle == Lifecycle::InUse && server.tamper.is_none() && is_log_short(world)
}

pub(super) fn is_log_short(world: &World) -> bool {
    world.ledger.agreed().len() <= ENTRY_COUNT_MAX && world.ledger.size_bytes <= LOG_SIZE_BYTES_MAX
}

fn migration_options(world: &World, id: MemberId) -> OpenOptions {
    let mut options = world.open_options(id, 0);
    options.snapshot_chunk_bytes = SLICE_BYTES;
    options.integrity.scrub_interval = None;
    // Without a reserve, no file is deleted to make room for a write.
    options.store.reserve_size_bytes = 0;
    options
}

/// Checks that a table on a disk copy holds the state after the entry at `applied`.
pub(crate) fn check_table(
    world: &World,
    disk: &SimDisk,
    table: Table,
    applied: Index,
) -> Result<(), String> {
    let check = || {
        let view = table.reader().view().map_err(|damage| damage.to_string())?;
        let kv = Kv::load(&view, Versions::OF_BUILD).map_err(|error| error.to_string())?;
        let state = match world.ledger.model.at(applied) {
            Some(state) if kv.applied().index == applied => state,
            _ => return Err(format!("the state is at {}", kv.applied())),
        };
        world.observer::<States>().compare(&kv)?;
        contents::compare(&kv, &view, &world.ledger.model, state)?;
        compare_records(world, &kv, &view)?;
        recounts::compare(table.recount().map_err(|damage| damage.to_string())?)
    };
    let checked = check();
    // Detach the disk, because dropping a table would write to it.
    disk.sever();
    drop(table);
    checked
}
