//! Drives scrubbing and repair on the table lane. See [`crate::integrity`].
//!
//! | damage | remedy |
//! |---|---|
//! | a record | a copy from a peer |
//! | a block of the file `table` that is still cached | rewriting the block or the table |
//! | a deleted or replaced file | a copy through its open handle |
//! | any other block; a record that has no copy | a rebuild, once that is safe |

use bytes::Bytes;
use kvraft_base::{Damage, Index, Instant, MemberId, Members};
use kvraft_kv::{Kv, StateError};
use kvraft_store::{BlockScan, DamagedRecord, is_record_damage};

use super::{TableLane, file_check::FileCheck};
use crate::{
    integrity::{
        IntegrityOptions, Message, RecordCopy,
        fetch::{DamagedRecords, read_copies},
        rebuild::{RebuildGrants, RebuildRequest},
        scrub::{Scrubber, Stage},
    },
    messages::{
        DamageStatus, Fatal, IntegrityEvent, JournalCheck, JournalIn, LaneOutput, MachineIn,
        RepairIn, StoredPart,
    },
};

/// The state of scrubbing and repair.
#[derive(Debug)]
pub(super) struct Repair {
    me: MemberId,
    options: IntegrityOptions,
    members: Option<Members>,
    scrubber: Scrubber,
    records: DamagedRecords,
    blocks: Option<DamagedBlocks>,
    pub(super) files: FileCheck,
    is_journal_damaged: bool,
    /// Whether the machine waits for its state, which cannot be loaded until records are repaired.
    pub(super) is_load_pending: bool,
    /// Whether the indexer's last step needed a damaged record, and nothing was repaired since.
    pub(super) is_index_blocked: bool,
    /// When the machine last failed to apply an entry.
    blocked_at: Option<Instant>,
    rebuild: Option<RebuildRequest>,
    grants: RebuildGrants,
    reported: DamageStatus,
}

/// Blocks of the file `table` that are in use and damaged.
#[derive(Debug)]
struct DamagedBlocks {
    scan: BlockScan,
    damage: Vec<Damage>,
    /// Whether a rewrite of the table has been requested to repair them.
    is_rewriting: bool,
    check_at: Instant,
}

impl Repair {
    /// The state of a lane that does not scrub and has no peers.
    pub(super) fn idle() -> Self {
        let options = IntegrityOptions { scrub_interval: None, ..IntegrityOptions::default() };
        let files = FileCheck::new(options.file_check_interval(), Instant::NEVER);
        Self { files, ..Self::new(MemberId::ZERO, options, Instant::ZERO) }
    }

    fn new(me: MemberId, options: IntegrityOptions, now: Instant) -> Self {
        let interval = options.file_check_interval();
        Self {
            me,
            options,
            members: None,
            scrubber: Scrubber::new(&options, now),
            records: DamagedRecords::default(),
            blocks: None,
            files: FileCheck::new(interval, now + interval),
            is_journal_damaged: false,
            is_load_pending: false,
            is_index_blocked: false,
            blocked_at: None,
            rebuild: None,
            grants: RebuildGrants::default(),
            reported: DamageStatus::default(),
        }
    }

    fn broadcast(&self, message: &Message, out: &mut Vec<LaneOutput>) {
        let ids = self.members.iter().flat_map(Members::ids);
        ids.filter(|id| *id != self.me).for_each(|id| message.send(id, out));
    }

    /// Whether the machine or the indexer cannot continue without a damaged record. A compaction
    /// cannot remove that record either, because it waits for both.
    fn is_blocked(&self, now: Instant) -> bool {
        let is_recent = |at| now < at + self.options.query_timeout();
        self.is_load_pending || self.is_index_blocked || self.blocked_at.is_some_and(is_recent)
    }

    /// Returns the damage that only a rebuild can remove, and whether the rebuild may use a peer's
    /// snapshot. For a damaged record, that is allowed only if the record blocks the state machine
    /// or the indexer. A snapshot would not recover the record: a peer that had it would already
    /// have sent a copy.
    fn rebuild_cause(&self, now: Instant) -> Option<(Damage, bool)> {
        let blocks = self.blocks.as_ref().filter(|blocks| !blocks.is_rewriting);
        if let Some(damage) = blocks.and_then(|blocks| blocks.damage.first()) {
            return Some((damage.clone(), true));
        }
        let is_blocked = self.is_blocked(now);
        Some((self.records.overdue_damage(now, is_blocked)?, is_blocked))
    }

    fn detached_count(&self) -> u64 {
        self.files.table.count() + self.files.segments.count()
    }

    fn status(&self, now: Instant) -> DamageStatus {
        let block_count = self.blocks.as_ref().map_or(0, |blocks| blocks.damage.len());
        // Detached record segments count as pieces of the table, since their records are readable.
        let table_count = block_count as u64 + self.detached_count();
        DamageStatus {
            piece_counts: [
                self.records.count() as u64,
                table_count,
                self.is_journal_damaged.into(),
            ],
            lost_record_count: self.records.lost_count(now) as u64,
        }
    }
}

impl TableLane {
    /// Enables scrubbing. With `is_load_pending`, the lane sends the machine its state once the
    /// damaged records that prevented loading it are repaired.
    pub(crate) fn start_repair(
        &mut self,
        (me, options): (MemberId, IntegrityOptions),
        now: Instant,
        is_load_pending: bool,
    ) {
        self.repair = Repair { is_load_pending, ..Repair::new(me, options, now) };
    }

    /// The damage that this server knows of, as of the last call of `step`.
    #[must_use]
    pub fn damage_status(&self) -> DamageStatus {
        self.repair.reported
    }

    /// The time at which the lane must be stepped even without input.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let Repair { scrubber, records, blocks, rebuild, files, .. } = &self.repair;
        if self.failed {
            return Instant::NEVER;
        }
        // Ignore the scrubber's deadline while a backlog of damaged records pauses it. The timer
        // for requesting copies of those records still wakes the lane.
        let is_paused = records.has_backlog(records.deadline());
        let scrub = if is_paused { Instant::NEVER } else { scrubber.deadline() };
        let blocks = blocks.as_ref().map_or(Instant::NEVER, |blocks| blocks.check_at);
        let rebuild = rebuild.map_or(Instant::NEVER, |request| request.repeat_at);
        let others = files.due_at.min(self.postponed_deadline());
        scrub.min(records.deadline()).min(blocks).min(rebuild).min(others)
    }

    pub(super) fn on_repair_input(
        &mut self,
        now: Instant,
        input: RepairIn,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        match input {
            RepairIn::Members(members) => {
                self.repair.grants.retain(|id| members.contains(id));
                self.repair.members = Some(members);
            }
            RepairIn::Message { from, bytes } => {
                if let Ok(message) = Message::decode(bytes) {
                    self.on_repair_message(now, from, message, out)?;
                }
            }
            RepairIn::ReadFailed { is_blocking: true } => self.repair.blocked_at = Some(now),
            // Nothing to do: the table has noted the damaged record, and `tick_repair` will request
            // a copy.
            RepairIn::ReadFailed { is_blocking: false } => {}
            RepairIn::JournalVerified { next, size_bytes } => {
                self.on_verified(now, size_bytes, next.map(Stage::Journal), out);
            }
            RepairIn::JournalDamaged(is_damaged) => self.repair.is_journal_damaged = is_damaged,
            RepairIn::JournalRetained => {
                // Rebuild even if the damage is gone by now. The journal has stopped releasing
                // entries for this rebuild, so it would otherwise grow forever.
                let gone = || Damage::Lost { what: "table".into(), detail: "was damaged".into() };
                let damage = self.repair.rebuild_cause(now).map_or_else(gone, |(it, _)| it);
                return Err(self.exit_for_rebuild(damage, None, out));
            }
        }
        Ok(())
    }

    fn on_repair_message(
        &mut self,
        now: Instant,
        from: MemberId,
        message: Message,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        match message {
            Message::RecordsWanted(keys) => {
                let copies = read_copies(&self.table.reader().view()?, keys)?;
                Message::Records { applied: self.checkpointed(), copies }.send(from, out);
            }
            Message::Records { applied, copies } => {
                self.on_copies(now, from, applied, copies, out)?
            }
            Message::RebuildWanted { round, applied } => {
                let is_new_enough = self.checkpointed() >= applied;
                let it = &mut self.repair;
                let is_voter = it.members.as_ref().is_some_and(|members| members.is_voter(it.me));
                let is_clean =
                    it.records.count() == 0 && it.blocks.is_none() && it.detached_count() == 0;
                let is_intact = is_voter && is_new_enough && is_clean && !it.is_load_pending;
                let (timing, scrubber) = ((now, &it.options), &mut it.scrubber);
                if it.grants.on_request(timing, (from, round), is_intact, scrubber) {
                    Message::RebuildGranted { round }.send(from, out);
                }
            }
            Message::RebuildGranted { round } => {
                if self.repair.rebuild.is_some_and(|request| request.round == round)
                    && let Some((damage, true)) = self.repair.rebuild_cause(now)
                {
                    return Err(self.exit_for_rebuild(damage, Some(from), out));
                }
            }
            Message::HashWanted { .. } | Message::Hash { .. } => {}
        }
        Ok(())
    }

    fn on_copies(
        &mut self,
        now: Instant,
        from: MemberId,
        applied: Index,
        copies: Vec<RecordCopy>,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let copies = self.repair.records.accept(applied, copies);
        if copies.is_empty() {
            return Ok(());
        }
        match self.table.repair_records(&copies) {
            // The disk is full. The records stay listed, and are requested again.
            Err(_) if !self.table.has_failed() => return Ok(()),
            result => result?,
        };
        self.on_table_written(now, out)?;
        let (count, keys) = (copies.len(), copies.into_iter().map(|(key, _)| key).collect());
        if self.drop_intact(keys, Some(from), out)?.len() < count {
            self.repair.records.request_now();
        }
        Ok(())
    }

    /// Rechecks `keys`, and takes the records that are now intact or gone off the repair list.
    /// Returns the keys that are still damaged.
    fn drop_intact(
        &mut self,
        keys: Vec<Bytes>,
        from: Option<MemberId>,
        out: &mut Vec<LaneOutput>,
    ) -> Result<Vec<Bytes>, Damage> {
        let (view, count) = (self.table.reader().view()?, keys.len());
        let mut damaged = Vec::new();
        for key in keys {
            if view.verify_records(&key, 1)?.damaged.iter().any(|record| record.key == key) {
                damaged.push(key);
            } else {
                self.repair.records.remove(&key);
            }
        }
        if damaged.len() < count {
            self.repair.is_index_blocked = false;
            out.push(repaired(StoredPart::Records, count - damaged.len(), from));
            // `Checkpointed` makes `MachineLane` open a new view of the table and retry the work
            // that waits for these records.
            out.push(LaneOutput::Machine(MachineIn::Checkpointed(self.table.applied())));
        }
        Ok(damaged)
    }

    /// Whether any record is known to be damaged.
    pub(super) fn has_damaged_records(&self) -> bool {
        self.repair.records.count() > 0
    }

    /// Runs the scrubbing and repair work that is due.
    pub(super) fn tick_repair(
        &mut self,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        self.check_files(now, out)?;
        self.request_records(now, out)?;
        self.load_for_machine(out)?;
        self.collect_read_failures(now, out)?;
        if !self.repair.records.has_backlog(now)
            && let Some(stage) = self.repair.scrubber.take_due(now)
        {
            self.scrub(now, stage, out)?;
        }
        let has_rewritten = self.rewriting.outcome().is_some();
        let is_due = |it: &DamagedBlocks| it.check_at <= now || (it.is_rewriting && has_rewritten);
        if let Some(blocks) = self.repair.blocks.as_mut().filter(|blocks| is_due(blocks)) {
            let scan = std::mem::take(&mut blocks.scan);
            self.resolve_blocks(now, scan, out)?;
        }
        self.request_rebuild(now, out);
        let status = self.repair.status(now);
        if std::mem::replace(&mut self.repair.reported, status) != status {
            out.push(IntegrityEvent::Status(status).into());
        }
        Ok(())
    }

    /// Adds the damaged records that reads have found to the repair list, together with any damaged
    /// records shortly after them in key order.
    fn collect_read_failures(
        &mut self,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        for record in self.table.reader().take_damaged_records() {
            // Verify the record again: the read may have used a view from before its repair.
            if !self.repair.records.contains(&record.key) {
                let size_bytes = self.repair.options.slice_size_bytes;
                let found = self.table.reader().view()?.verify_records(&record.key, size_bytes)?;
                self.list_records(now, found.damaged, out);
            }
        }
        Ok(())
    }

    fn list_records(&mut self, now: Instant, found: Vec<DamagedRecord>, out: &mut Vec<LaneOutput>) {
        let (applied, it) = (self.checkpointed(), &mut self.repair);
        if let Some((count, damage)) = it.records.add((now, &it.options), applied, found) {
            let (part, count) = (StoredPart::Records, count as u64);
            out.push(IntegrityEvent::Found { part, count, damage }.into());
            // Damage is rarely isolated, so look for more.
            if !it.scrubber.is_running() {
                it.scrubber.request_pass(now);
            }
        }
    }

    /// Requests the next damaged records, except those that are intact or removed by now.
    fn request_records(&mut self, now: Instant, out: &mut Vec<LaneOutput>) -> Result<(), Fatal> {
        let keys = self.repair.records.take_due(now, &self.repair.options);
        if keys.is_empty() {
            return Ok(());
        }
        let wanted = self.drop_intact(keys, None, out)?;
        if !wanted.is_empty() {
            self.repair.broadcast(&Message::RecordsWanted(wanted), out);
        }
        Ok(())
    }

    /// Loads the key-value state and sends it to `MachineLane`, if that lane is waiting for it and
    /// no damaged record prevents the load.
    fn load_for_machine(&mut self, out: &mut Vec<LaneOutput>) -> Result<(), Fatal> {
        let it = &self.repair;
        // A load is slow, so retry it only when the list of damaged records has changed.
        let has_changed = it.records.count() as u64 != it.reported.piece_counts[0];
        if !it.is_load_pending || (it.records.count() > 0 && !has_changed) {
            return Ok(());
        }
        let reader = self.table.reader();
        match Kv::load(&reader, self.versions) {
            Ok(kv) => {
                self.repair.is_load_pending = false;
                self.rewriting.on_reader_sent();
                out.push(LaneOutput::Machine(MachineIn::Reload { reader, kv: Box::new(kv) }));
            }
            Err(StateError::Damage(damage)) if is_record_damage(&damage) => {}
            Err(StateError::Damage(damage)) => {
                reader.mark_damaged(&damage);
                return Err(damage.into());
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn scrub(
        &mut self,
        now: Instant,
        stage: Stage,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let slice_bytes = self.repair.options.slice_size_bytes;
        let (size_bytes, next) = match stage {
            Stage::Records(first) => {
                let found = self.table.reader().view()?.verify_records(&first, slice_bytes)?;
                self.list_records(now, found.damaged, out);
                let blocks = || Stage::Blocks(BlockScan::default());
                (found.size_bytes, found.next.map_or_else(blocks, Stage::Records))
            }
            Stage::Blocks(mut scan) => match self.table.verify_blocks(&mut scan, slice_bytes) {
                Some(size_bytes) => (size_bytes, Stage::Blocks(scan)),
                None => {
                    self.resolve_blocks(now, scan, out)?;
                    (0, Stage::Journal(Index::ZERO))
                }
            },
            Stage::Journal(first) => {
                let check = JournalCheck::Verify { first, size_bytes: slice_bytes as u64 };
                out.push(LaneOutput::Journal(JournalIn::Check(check)));
                return Ok(());
            }
        };
        self.on_verified(now, size_bytes, Some(next), out);
        Ok(())
    }

    fn on_verified(
        &mut self,
        now: Instant,
        size_bytes: u64,
        next: Option<Stage>,
        out: &mut Vec<LaneOutput>,
    ) {
        out.extend((size_bytes > 0).then(|| IntegrityEvent::Scrubbed(size_bytes).into()));
        let sizes = (size_bytes, self.table.space().size_bytes);
        out.extend(self.repair.scrubber.on_verified(now, sizes, next).map(LaneOutput::from));
    }

    /// Handles the damaged blocks that a scan of the file `table` found. Requests a rewrite of the
    /// table if the blocks are still cached, because a rewrite then repairs them.
    fn resolve_blocks(
        &mut self,
        now: Instant,
        mut scan: BlockScan,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let findings = self.table.resolve_blocks(&mut scan, self.options.cache_size_bytes)?;
        let known = self.repair.blocks.take();
        let before = known.as_ref().map_or(&[][..], |known| &known.damage);
        let all = || findings.repaired.iter().chain(&findings.damaged);
        let new: Vec<_> = all().filter(|damage| !before.contains(damage)).collect();
        if let Some(first) = new.first() {
            let (part, count, damage) = (StoredPart::Table, new.len() as u64, (*first).clone());
            out.push(IntegrityEvent::Found { part, count, damage }.into());
        }
        let repaired_count = (before.len() + new.len()).saturating_sub(findings.damaged.len());
        out.extend((repaired_count > 0).then(|| repaired(StoredPart::Table, repaired_count, None)));
        if findings.damaged.is_empty() {
            return Ok(());
        }
        // Request a rewrite only for newly found damage or while one is still running. A rewrite
        // that failed for lack of space is not repeated.
        let is_new = known.is_none();
        let is_running =
            known.is_some_and(|it| it.is_rewriting) && self.rewriting.outcome().is_none();
        let is_rewriting = findings.is_cached && (is_new || is_running);
        if is_rewriting {
            self.rewriting.force();
        }
        let check_at = now + self.repair.options.repair_timeout();
        let damage = findings.damaged;
        self.repair.blocks = Some(DamagedBlocks { scan, damage, is_rewriting, check_at });
        Ok(())
    }

    /// Asks the journal and the peers whether the table may be discarded, while that is needed.
    fn request_rebuild(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        let Some((_, accepts_snapshot)) = self.repair.rebuild_cause(now) else {
            self.repair.rebuild = None;
            return;
        };
        let first = RebuildRequest { round: now.0, applied: self.checkpointed(), repeat_at: now };
        let request = self.repair.rebuild.get_or_insert(first);
        if now < request.repeat_at {
            return;
        }
        request.repeat_at = now + self.repair.options.retry_interval;
        let message = Message::RebuildWanted { round: request.round, applied: request.applied };
        out.push(LaneOutput::Journal(JournalIn::Check(JournalCheck::RetainForRebuild)));
        if accepts_snapshot {
            self.repair.broadcast(&message, out);
        }
    }

    fn exit_for_rebuild(
        &self,
        damage: Damage,
        source: Option<MemberId>,
        out: &mut Vec<LaneOutput>,
    ) -> Fatal {
        out.push(IntegrityEvent::Rebuilding { source }.into());
        self.table.reader().mark_damaged(&damage);
        damage.into()
    }
}

fn repaired(part: StoredPart, count: usize, from: Option<MemberId>) -> LaneOutput {
    IntegrityEvent::Repaired { part, count: count as u64, from }.into()
}
