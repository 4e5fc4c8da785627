//! The table lane: writes checkpoints, and sends and receives snapshots.

mod defragment;
mod file_check;
mod incoming;
mod index;
mod outgoing;
mod postponed;
mod repair;
mod rewriting;
mod segments;
mod upkeep;

use std::collections::BTreeMap;

use kvraft_base::{Damage, Disk, Index, Instant, MemberId, Position, Term};
use kvraft_kv::{
    Indexer, Kv, PendingCheckpoint, RemovalQueue, StateError, VERSION_STORAGE, Versions,
};
use kvraft_store::{
    Import, ImportError, Options, ReservedDisk, Space, Table, TableError, TableView,
};

pub use self::segments::Migration;
use self::{
    defragment::Defragmentation,
    incoming::{ImportBackoff, Incoming, Suspended},
    outgoing::Outgoing,
    postponed::Postponed,
    repair::Repair,
    segments::SegmentUpkeep,
};
use crate::{
    lanes::table::rewriting::RewriteScheduler,
    messages::{Fatal, LaneOutput, MachineIn, NodeIn, Now, SnapshotChunk, TableIn},
};

/// The default number of bytes of rows per snapshot chunk. It is large enough to need few round
/// trips, and small enough to delay a heartbeat on the same link by only about a millisecond at 1
/// Gb/s.
pub const SNAPSHOT_CHUNK_BYTES: usize = 128 * 1024;

/// Writes checkpoints to the table, removes compacted records, transfers snapshots between servers,
/// and defragments the table.
///
/// Invariants:
/// - at most one snapshot is being received, and a newer one replaces it;
/// - chunks are imported strictly in order, and at most one send window of early chunks is
///   buffered;
/// - an out-of-order chunk is acknowledged with the last imported sequence number, and a duplicate
///   with its own sequence number;
/// - a received table replaces the old one only on [`TableIn::Install`], durably, and only if
///   its content is a valid state.
#[derive(Debug)]
pub struct TableLane {
    /// A handle to the disk that cannot use the reserved space, because snapshots must not consume
    /// it.
    disk: Box<dyn Disk>,
    options: Options,
    chunk_size_bytes: usize,
    versions: Versions,
    table: Table,
    outgoing: BTreeMap<MemberId, Outgoing>,
    incoming: Option<Incoming>,
    /// The records kept from an interrupted transfer. Always `None` while `incoming` is set.
    suspended: Option<Suspended>,
    /// Set if the last incoming snapshot did not fit on the disk.
    import_backoff: Option<ImportBackoff>,
    /// Why the last invalid snapshot was rejected. Kept until the owner takes it for logging.
    rejection: Option<Damage>,
    removing: RemovalQueue,
    indexer: Indexer,
    /// The space in use that merges of the index have added, and will free when they delete their
    /// inputs. It does not count towards the quota.
    merge_bytes: u64,
    /// Whether the last step of background work was the indexer's.
    was_indexing: bool,
    segments: SegmentUpkeep,
    rewriting: RewriteScheduler,
    defragmentation: Defragmentation,
    repair: Repair,
    postponed: Postponed,
    /// The free space that is set aside for deletions.
    set_aside_bytes: u64,
    /// Whether the lane has sent itself a `GoOn` that it has not yet received.
    is_upkeep_queued: bool,
    /// Whether background work runs in small steps, to limit its effect on client latency.
    is_gentle: bool,
    failed: bool,
    /// The quota status last reported to the node.
    is_over_quota: bool,
    has_room: bool,
}

/// The name of the temporary file that older builds used for backups. A crash of such a build may
/// have left an empty file with this name.
pub const BACKUP_PATH: &str = "backup.new";

/// The bytes that remain of the quota, or `None` if it is exceeded.
fn quota_left_bytes(options: &Options, table: &Table, merge_bytes: u64) -> Option<u64> {
    match options.quota_size_bytes {
        0 => Some(u64::MAX),
        quota => quota.checked_sub(table.space().in_use_bytes.saturating_sub(merge_bytes)),
    }
}

/// Whether new records go to the table's file, and its free pages add up to at least the disk
/// reserve.
fn has_room(options: &Options, table: &Table) -> bool {
    let uses_pages = !table.has_segments() || table.is_migrating();
    let reserve = options.reserve_size_bytes;
    uses_pages && reserve > 0 && table.file_space().free_bytes() >= reserve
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
            is_over_quota: quota_left_bytes(&options, &table, 0).is_none(),
            has_room: has_room(&options, &table),
            removing: RemovalQueue::from_table(table.applied()),
            indexer: Indexer::from_table(table.applied()),
            merge_bytes: 0,
            was_indexing: false,
            suspended: table.found_import().then_some(Suspended::FOUND),
            disk,
            options,
            chunk_size_bytes,
            versions,
            table,
            outgoing: BTreeMap::new(),
            incoming: None,
            import_backoff: None,
            rejection: None,
            segments: SegmentUpkeep::default(),
            rewriting: RewriteScheduler::default(),
            defragmentation: Defragmentation::default(),
            repair: Repair::idle(),
            postponed: Postponed::default(),
            set_aside_bytes: 0,
            is_upkeep_queued: false,
            is_gentle: false,
            failed: false,
        }
    }

    /// The last entry whose effects are in the table.
    #[must_use]
    pub fn checkpointed(&self) -> Index {
        self.table.applied().index
    }

    /// Whether all entries up to `upto` are checkpointed, and all records that they compacted have
    /// been removed from the table.
    #[must_use]
    pub fn is_compacted(&self, upto: Index) -> bool {
        upto <= self.checkpointed()
            && !self.removing.has_any(upto)
            && !self.indexer.has_compacted(upto)
    }

    /// The table's disk usage.
    #[must_use]
    pub fn space(&self) -> Space {
        self.table.space()
    }

    pub(crate) fn is_over_quota(&self) -> bool {
        self.is_over_quota
    }

    pub(crate) fn has_room(&self) -> bool {
        self.has_room
    }

    /// Why a received snapshot was rejected as invalid, if one was since the last call.
    pub fn take_rejection(&mut self) -> Option<Damage> {
        self.rejection.take()
    }

    /// Opens a view of the table's current state for a backup. Later commits do not affect it.
    ///
    /// # Errors
    /// [`Damage`].
    pub fn begin_backup(&self) -> Result<TableView, Damage> {
        self.table.reader().view()
    }

    /// Processes all inputs in `inbox` as one batch.
    pub fn step(&mut self, now: Now, inbox: &mut Vec<TableIn>, out: &mut Vec<LaneOutput>) {
        for input in inbox.drain(..) {
            if self.failed {
                return;
            }
            if let Err(fatal) = self.handle(now, input, out) {
                self.failed = true;
                out.push(LaneOutput::Fatal(fatal));
            }
        }
        if !self.failed
            && let Err(fatal) =
                self.retry_checkpoint(now, out).and_then(|()| self.tick_repair(now.instant, out))
        {
            self.failed = true;
            out.push(LaneOutput::Fatal(fatal));
        }
        self.advance_defragmentation(now.instant);
        if !self.failed && !self.is_upkeep_queued && self.has_work(now.instant) {
            self.is_upkeep_queued = true;
            out.push(LaneOutput::Table(TableIn::GoOn));
        }
    }

    fn handle(&mut self, now: Now, input: TableIn, out: &mut Vec<LaneOutput>) -> Result<(), Fatal> {
        match input {
            TableIn::Commit(pending) => self.commit(now, &pending, out)?,
            TableIn::Remove(removed) => {
                self.defragmentation.on_compaction(Some(removed.index()));
                self.removing.add(now.instant, removed);
            }
            TableIn::Index(request) => {
                self.defragmentation.on_compaction(request.compaction());
                self.indexer.on_request(now.instant, *request);
            }
            TableIn::Demand(demand) => self.set_aside_bytes = demand.deletion_bytes,
            TableIn::Export { to, term } => self.open_export(now.instant, to, term, out)?,
            TableIn::ExportTaken { to, position, seq } => {
                self.on_export_taken(now.instant, to, position, seq, out)?;
            }
            TableIn::ExportResend { to } => self.resend(now.instant, to, out)?,
            TableIn::ExportClose { to } => {
                self.outgoing.remove(&to);
            }
            TableIn::Import { from, chunk } => self.on_chunk(now.instant, from, chunk, out)?,
            TableIn::Install { position, keeps_log } => {
                self.install(now.instant, position, keeps_log, out)?;
            }
            TableIn::ImportDrop => self.suspend_incoming(now.instant)?,
            TableIn::Defragment => self.defragmentation.start(),
            TableIn::GoOn => self.run_slice(now, out)?,
            TableIn::Close(reader) => self.rewriting.close_reader(reader),
            TableIn::Repair(input) => self.on_repair_input(now.instant, input, out)?,
        }
        self.expire_suspended(now.instant)
    }

    fn commit(
        &mut self,
        now: Now,
        pending: &PendingCheckpoint,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let applied = pending.applied();
        // Skip a checkpoint that is not newer than the table: it predates a snapshot that has
        // replaced the table. It is not acknowledged, and `MachineLane` drops it when it loads the
        // snapshot.
        if self.table.applied().index < applied.index {
            if !self.fits(pending.disk_bytes())? {
                self.postpone_checkpoint(now.instant, pending);
                return Ok(());
            }
            let had_segments = self.table.has_segments();
            // Older builds cannot read record segments. Enable them only with the commit that
            // stores a cluster version which those builds refuse to open.
            if pending.cluster_version() >= VERSION_STORAGE {
                self.table.enable_segments()?;
            }
            if !self.try_commit(pending, had_segments)? {
                self.postpone_checkpoint(now.instant, pending);
                return Ok(());
            }
            out.push(LaneOutput::Machine(MachineIn::Checkpointed(applied)));
            out.push(LaneOutput::Node(NodeIn::Checkpointed(applied)));
            self.on_table_written(now.instant, out)?;
        }
        Ok(())
    }

    /// Reports changes in the table's space, and mirrors the write into any rewrite in progress.
    /// Must be called after every write to the table.
    fn on_table_written(&mut self, now: Instant, out: &mut Vec<LaneOutput>) -> Result<(), Fatal> {
        self.report_space(out);
        Ok(self.rewriting.follow(now, self.table.take_changes())?)
    }

    /// Notifies the node when the table's quota or free space status changes.
    fn report_space(&mut self, out: &mut Vec<LaneOutput>) {
        let is_over = quota_left_bytes(&self.options, &self.table, self.merge_bytes).is_none();
        if self.is_over_quota != is_over {
            self.is_over_quota = is_over;
            out.push(LaneOutput::Node(NodeIn::OverQuota(is_over)));
        }
        let has_room = has_room(&self.options, &self.table);
        if self.has_room != has_room {
            self.has_room = has_room;
            out.push(LaneOutput::Node(NodeIn::TableRoom(has_room)));
        }
    }

    fn on_chunk(
        &mut self,
        now: Instant,
        from: MemberId,
        chunk: SnapshotChunk,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let position = chunk.position;
        // Without disk space, drop the chunk silently. The sender times out and retries later.
        if !self.has_room_for_import() {
            return self.refuse_incoming(now);
        }
        if self.incoming.is_none()
            && self.import_backoff.is_some_and(|backoff| backoff.is_active(now, &*self.disk))
        {
            return Ok(());
        }
        let is_restarted = self.incoming.as_ref().is_some_and(|it| it.is_restarted(now));
        if chunk.seq == 0
            && (is_restarted || !self.receives(from, chunk.term, position))
            && !self.begin_incoming(now, from, &chunk)?
        {
            return Ok(());
        }
        if self.incoming.is_none() {
            out.push(LaneOutput::Node(NodeIn::ImportUnknown { from, position }));
            return Ok(());
        }
        if !self.receives(from, chunk.term, position) {
            return Ok(()); // The chunk belongs to a superseded snapshot.
        }
        let Some(incoming) = self.incoming.as_mut() else {
            return Ok(());
        };
        incoming.received_at = now;
        let answer = match incoming.take(chunk.seq, chunk.bytes) {
            Ok(answer) => answer,
            // The records from an earlier transfer are damaged. The sender starts over.
            Err(ImportError::Table(TableError::Damage(damage))) if is_unreadable(&damage) => {
                self.rejection = Some(damage);
                return self.abandon_incoming();
            }
            Err(error @ ImportError::Table(_)) if !error.is_out_of_space() => {
                return Err(error.into()); // The local disk failed.
            }
            Err(ImportError::Table(_)) => return self.refuse_incoming(now),
            Err(_) => {
                // The chunk is invalid or was corrupted in transit. The sender starts over.
                return self.abandon_incoming();
            }
        };
        for seq in incoming.held_seq().into_iter().chain(answer) {
            out.push(LaneOutput::Node(NodeIn::ImportTaken { from, position, seq }));
        }
        if incoming.complete {
            let term = incoming.term;
            out.push(LaneOutput::Node(NodeIn::ImportReady { from, term, position }));
        }
        Ok(())
    }

    /// Starts an import. Returns false if the disk is full.
    fn begin_incoming(
        &mut self,
        now: Instant,
        from: MemberId,
        first: &SnapshotChunk,
    ) -> Result<bool, Fatal> {
        self.suspend_incoming(now)?;
        self.rewriting.abandon()?;
        // The import would reuse the number of a deleted segment, whose restoration would then
        // overwrite the import's file.
        while self.table.restore_segment()? {}
        if !self.table.detached_segments().is_empty() {
            return Ok(false);
        }
        let free_bytes = self.disk.free_bytes().unwrap_or(u64::MAX);
        let start = (first.position, &first.bytes);
        self.suspended = None;
        let import = match Import::begin_or_resume(&*self.disk, &self.options, &self.table, start) {
            Err(error) if ImportError::from(error.clone()).is_out_of_space() => {
                self.table.remove_unlisted_segments().map_err(TableError::from)?;
                self.import_backoff = Some(ImportBackoff::new(now, free_bytes));
                return Ok(false);
            }
            begun => begun?,
        };
        self.import_backoff = None;
        self.incoming = Some(Incoming {
            from,
            term: first.term,
            position: first.position,
            import,
            free_bytes,
            next_seq: 0,
            received_at: now,
            early: BTreeMap::new(),
            complete: false,
        });
        Ok(true)
    }

    /// Whether an import may continue. A snapshot is as large as the table that it replaces, so it
    /// could fill the disk. Half of the reserve must stay free for this server's log.
    fn has_room_for_import(&self) -> bool {
        let least = self.options.reserve_size_bytes / 2;
        least == 0 || self.disk.free_bytes().is_ok_and(|free| least <= free)
    }

    /// Abandons the import for lack of space. The sender is not notified, because it would restart
    /// the transfer immediately.
    fn refuse_incoming(&mut self, now: Instant) -> Result<(), Fatal> {
        if let Some(incoming) = &self.incoming {
            self.import_backoff = Some(ImportBackoff::new(now, incoming.free_bytes));
        }
        self.abandon_incoming()
    }

    fn abandon_incoming(&mut self) -> Result<(), Fatal> {
        let Some(incoming) = self.incoming.take() else { return Ok(()) };
        Ok(incoming.import.abandon()?)
    }

    fn receives(&self, from: MemberId, term: Term, position: Position) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| {
            incoming.from == from && incoming.term == term && incoming.position == position
        })
    }

    fn install(
        &mut self,
        now: Instant,
        position: Position,
        keeps_log: bool,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let is_ready = |it: &mut Incoming| it.position == position && it.complete;
        let Some(incoming) = self.incoming.take_if(is_ready) else {
            // A newer snapshot started to arrive between `ImportReady` and `Install`.
            out.push(LaneOutput::Node(NodeIn::InstallRefused(position)));
            return Ok(());
        };
        let backoff = ImportBackoff::new(now, incoming.free_bytes);
        assert!(
            self.table.applied().index < position.index,
            "an older snapshot never replaces newer state"
        );
        let mut import = incoming.import;
        // Load the state before replacing anything, because loading validates every row. It is
        // slow, so it runs on this lane.
        let kv = match load_state(&mut import, self.versions) {
            Ok(kv) => Box::new(kv),
            Err(error) => {
                match error {
                    StateError::Damage(Damage::Disk(error)) if error.is_out_of_space() => {
                        self.import_backoff = Some(backoff);
                    }
                    StateError::Damage(defect) if is_unreadable(&defect) => {
                        self.rejection = Some(defect);
                    }
                    fatal => return Err(fatal.into()),
                }
                out.push(LaneOutput::Node(NodeIn::InstallRefused(position)));
                return Ok(import.abandon()?);
            }
        };
        self.outgoing.clear(); // Their views reference the table that is being replaced.
        let installed = if keeps_log { import.install_keeping_log() } else { import.install() };
        match installed {
            Ok(()) => {}
            Err(error @ ImportError::Table(_)) if !error.is_out_of_space() => {
                return Err(error.into());
            }
            Err(error) => {
                // The snapshot is invalid or the disk is full. Nothing has been replaced yet.
                self.import_backoff = error.is_out_of_space().then_some(backoff);
                out.push(LaneOutput::Node(NodeIn::InstallRefused(position)));
                return Ok(());
            }
        }
        self.table.set_replaced();
        self.table = Table::open(&ReservedDisk::new(&*self.disk), &self.options)?;
        self.table.remove_unlisted_segments().map_err(TableError::from)?;
        self.removing = RemovalQueue::from_table(position);
        (self.indexer, self.merge_bytes) = (Indexer::from_table(position), 0);
        self.segments = SegmentUpkeep::default();
        self.rewriting.on_snapshot_installed();
        self.postponed = Postponed::default();
        self.repair.is_load_pending = false;
        self.repair.is_index_blocked = false;
        self.report_space(out);
        assert_eq!(self.table.applied(), position, "the installed table has the expected position");
        let reader = self.table.reader();
        out.push(LaneOutput::Node(NodeIn::Installed { position, reader, kv }));
        Ok(())
    }
}

/// Whether an import's data is corrupt or on a bad sector. Such an import must be discarded: after
/// an exit, the next transfer would resume from it and fail again.
fn is_unreadable(damage: &Damage) -> bool {
    match damage {
        Damage::Lost { .. } => true,
        Damage::Disk(error) => error.is_read_failure(),
    }
}

/// Loads the state of a fully received snapshot, and checks that it is at the announced position.
fn load_state(import: &mut Import, versions: Versions) -> Result<Kv, StateError> {
    let kv = Kv::load(&import.rows()?, versions)?;
    if kv.applied() != import.position() {
        let detail =
            format!("its rows are at position {}, expected {}", kv.applied(), import.position());
        return Err(Damage::Lost { what: "snapshot".to_owned(), detail }.into());
    }
    Ok(kv)
}
