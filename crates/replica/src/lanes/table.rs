//! The table lane: routes each input to the part that owns its state.

mod checkpoints;
mod receiver;
mod repair;
mod rewriting;
mod sender;
mod storage;
mod upkeep;

use std::time::Duration;

use kvraft_base::{Damage, Disk, DiskError, Index, Instant, MemberId, Position};
use kvraft_kv::{IndexStatus, Versions};
use kvraft_store::{Options, Replacement, Space, Table, TableView};

pub use self::upkeep::Migration;
use self::{
    checkpoints::Checkpoints, receiver::SnapshotReceiver, repair::Repair, sender::SnapshotSender,
    storage::Storage, upkeep::Upkeep,
};
use crate::{
    budget::Purpose,
    integrity::IntegrityOptions,
    lanes::transient::TransientStates,
    messages::{DamageStatus, Fatal, LaneOutput, NodeIn, Now, TableIn},
};

/// The default number of bytes of rows per snapshot chunk. It is large enough to need few round
/// trips, and small enough to delay a heartbeat on the same link by only about a millisecond at 1
/// Gb/s.
pub const SNAPSHOT_CHUNK_BYTES: usize = 128 * 1024;

/// The delay before a write that did not fit on the disk is tried again.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Writes checkpoints to the table, transfers snapshots between servers, and maintains and repairs
/// the table in the background.
#[derive(Debug)]
pub struct TableLane {
    storage: Storage,
    checkpoints: Checkpoints,
    sender: SnapshotSender,
    receiver: SnapshotReceiver,
    upkeep: Upkeep,
    repair: Repair,
    /// Set at the first failure. The lane writes nothing afterwards.
    failed: bool,
}

impl TableLane {
    /// Creates a lane for an open table on `disk`. Snapshot chunks hold about `chunk_size_bytes`
    /// and at least one row. An incoming snapshot must have one of `versions`.
    #[must_use]
    pub fn new(
        disk: Box<dyn Disk>,
        options: Options,
        chunk_size_bytes: usize,
        versions: Versions,
        table: Table,
    ) -> Self {
        Self {
            checkpoints: Checkpoints::default(),
            sender: SnapshotSender::new(chunk_size_bytes),
            receiver: SnapshotReceiver::new(&table),
            upkeep: Upkeep::new(table.applied(), chunk_size_bytes),
            repair: Repair::idle(),
            storage: Storage::new(disk, options, versions, table),
            failed: false,
        }
    }

    /// Supplies the result of the start: the log's [proof](kvraft_store::Journal::replacement), and
    /// whether the table ends before the log begins.
    pub(crate) fn on_recovered(&mut self, replacement: Option<Replacement>, awaits_snapshot: bool) {
        self.storage.log_replacement = replacement;
        self.storage.awaits_snapshot = awaits_snapshot;
    }

    /// Enables scrubbing. With `is_load_pending`, the lane sends the machine its state once the
    /// damaged records that prevented loading it are repaired.
    pub(crate) fn start_repair(
        &mut self,
        (me, options): (MemberId, IntegrityOptions),
        now: Instant,
        is_load_pending: bool,
    ) {
        self.repair = Repair::new(me, options, now, is_load_pending);
    }

    /// The last entry whose effects are in the table.
    #[must_use]
    pub fn checkpointed(&self) -> Index {
        self.storage.checkpointed()
    }

    /// Whether all entries up to `upto` are checkpointed, and all records that they compacted have
    /// been removed from the table.
    #[must_use]
    pub fn is_compacted(&self, upto: Index) -> bool {
        upto <= self.checkpointed() && !self.upkeep.has_compacted(upto)
    }

    /// The table's disk usage.
    #[must_use]
    pub fn space(&self) -> Space {
        self.storage.table.space()
    }

    /// The part of the space in use that counts towards the quota.
    #[must_use]
    pub fn quota_used_bytes(&self) -> u64 {
        self.storage.quota_used_bytes()
    }

    pub(crate) fn is_over_quota(&self) -> bool {
        self.storage.is_over_quota()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.storage.has_free_pages()
    }

    /// Why a received snapshot was rejected as invalid, if one was since the last call.
    pub fn take_rejection(&mut self) -> Option<Damage> {
        self.receiver.take_rejection()
    }

    /// Opens a view of the table's current state for a backup. Later commits do not affect it.
    ///
    /// # Errors
    /// [`Damage`].
    pub fn begin_backup(&self) -> Result<TableView, Damage> {
        self.storage.table.pinned_view()
    }

    /// Whether compacted records remain in the table. While a response in progress still needs
    /// them, `TableLane` schedules no removal, so the caller must call `step` periodically.
    #[must_use]
    pub fn has_compacted_records(&self) -> bool {
        !self.is_compacted(self.checkpointed())
    }

    /// The size and progress of the key index on disk.
    #[must_use]
    pub fn index_status(&self) -> IndexStatus {
        self.upkeep.index_status(&self.storage)
    }

    /// The migration in progress, if any.
    #[must_use]
    pub fn migration(&self) -> Option<Migration> {
        if !self.is_migrating() {
            return None;
        }
        let remaining_count = self.storage.table.unmigrated_count();
        let obstacle = self.storage.check_copy(Purpose::Optional).err();
        Some(Migration { remaining_count: remaining_count.ok()?, obstacle })
    }

    /// Whether a migration is in progress. Unlike [`TableLane::migration`], it reads nothing.
    #[must_use]
    pub fn is_migrating(&self) -> bool {
        self.storage.table.is_migrating()
    }

    /// The number of record segment files.
    #[must_use]
    pub fn segment_count(&self) -> usize {
        self.storage.table.segment_count()
    }

    /// The result of [`TableIn::Defragment`], or `None` while it is in progress.
    #[must_use]
    pub fn defragmented(&self) -> Option<Result<(), &DiskError>> {
        self.upkeep.defragmented(&self.storage)
    }

    /// Whether this server has no space for the entries or the snapshot that it needs to catch up.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        self.repair.lacks_space(&self.receiver)
    }

    /// The damage that this server knows of, as of the last call of `step`.
    #[must_use]
    pub fn damage_status(&self) -> DamageStatus {
        self.repair.reported_status()
    }

    pub(super) fn add_transient_states(&self, states: &mut TransientStates) {
        // The other lanes report checkpoints and snapshots.
        let Self { storage, checkpoints: _, sender: _, receiver: _, upkeep, repair, failed: _ } =
            self;
        upkeep.add_transient_states(storage, states);
        repair.add_transient_states(states);
    }

    /// Whether background work must run at full speed, because it has fallen behind or disk space
    /// is low.
    #[must_use]
    pub fn is_upkeep_urgent(&self) -> bool {
        self.upkeep.is_urgent(&self.storage)
    }

    /// Whether the backlog of reclaimable space would take minutes to free in small steps.
    pub(crate) fn has_large_backlog(&self) -> bool {
        self.upkeep.has_large_backlog()
    }

    /// Sets how many bytes each step of background work processes: the size of one snapshot chunk
    /// if `is_throttled`, and the full amount otherwise.
    pub fn set_throttled(&mut self, is_throttled: bool) {
        self.upkeep.set_throttled(is_throttled);
    }

    /// The time at which the lane must be stepped even without input.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        if self.failed {
            return Instant::NEVER;
        }
        self.repair
            .deadline()
            .min(self.checkpoints.deadline())
            .min(self.upkeep.deadline(&self.storage))
    }

    /// Processes all inputs in `inbox` as one batch.
    pub fn step(&mut self, now: Now, inbox: &mut Vec<TableIn>, out: &mut Vec<LaneOutput>) {
        if self.failed {
            inbox.clear();
        } else if let Err(fatal) = self.turn(now.instant, inbox, out) {
            self.failed = true;
            out.push(LaneOutput::Fatal(fatal));
        }
    }

    fn turn(
        &mut self,
        now: Instant,
        inbox: &mut Vec<TableIn>,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        for input in inbox.drain(..) {
            self.handle(now, input, out)?;
            self.receiver.expire_suspended(&self.storage, now)?;
        }
        let Self { storage, checkpoints, receiver, upkeep, repair, .. } = self;
        storage.remove_replaced_tables().map_err(Damage::from)?;
        if let Some(pending) = checkpoints.take_due(now) {
            checkpoints.commit(storage, now, pending, receiver.has_import(), out)?;
        }
        repair.tick(storage, now, out)?;
        upkeep.advance_defragmentation(storage, now);
        upkeep.schedule(storage, repair, receiver.is_receiving(), now, out);
        repair.tick_discard(storage, now, receiver, upkeep.is_idle(), out);
        Ok(())
    }

    fn handle(
        &mut self,
        now: Instant,
        input: TableIn,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let Self { storage, checkpoints, sender, receiver, upkeep, repair, .. } = self;
        match input {
            TableIn::Commit(pending) => {
                checkpoints.commit(storage, now, pending, receiver.has_import(), out)?;
            }
            TableIn::Remove(removed) => upkeep.on_removed(storage, now, removed),
            TableIn::Index(request) => {
                if request.is_substitute() {
                    repair.on_index_step(false);
                }
                upkeep.on_index_request(storage, now, *request);
            }
            TableIn::Demand(demand) => storage.demand = demand,
            TableIn::Export { to, term } => {
                sender.open_export(&storage.table, now, to, term, out)?
            }
            TableIn::ExportTaken { to, position, seq } => {
                sender.on_export_taken(now, to, position, seq, out)?;
            }
            TableIn::ExportResend { to } => {
                sender.resend(&storage.table, repair.has_damaged_records(), now, to, out)?;
            }
            TableIn::ExportClose { to } => sender.close(to),
            TableIn::Import { from, chunk, received_at } => {
                receiver.on_chunk(storage, now, from, chunk, received_at, out)?
            }
            TableIn::Install { position, keeps_log } => {
                self.install(now, position, keeps_log, out)?
            }
            TableIn::ImportDrop => receiver.suspend_incoming(now)?,
            TableIn::Defragment => upkeep.defragment(),
            TableIn::GoOn => upkeep.run(storage, repair, receiver.is_receiving(), now, out)?,
            TableIn::Close(reader) => storage.rewriting.close_reader(reader),
            TableIn::Repair(input) => repair.on_input(storage, receiver, now, input, out)?,
        }
        Ok(())
    }

    fn install(
        &mut self,
        now: Instant,
        position: Position,
        keeps_log: bool,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let Self { storage, checkpoints, sender, receiver, upkeep, repair, .. } = self;
        let Some(kv) = receiver.install(storage, now, position, keeps_log, sender)? else {
            out.push(LaneOutput::Node(NodeIn::InstallRefused(position)));
            return Ok(());
        };
        *checkpoints = Checkpoints::default();
        upkeep.on_snapshot_installed(storage);
        repair.on_snapshot_installed();
        storage.report_space(out);
        let reader = storage.table.reader();
        out.push(LaneOutput::Node(NodeIn::Installed { position, reader, kv }));
        Ok(())
    }
}
