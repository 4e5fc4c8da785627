//! Drives scrubbing and repair on the table lane. See [`crate::integrity`].
//!
//! | damage | remedy |
//! |---|---|
//! | a record | a copy from a peer |
//! | a block of the file `table` that is still cached | rewriting the block or the table |
//! | a deleted or replaced file | a copy through its open handle |
//! | any other block; a record that has no copy | a rebuild, once that is safe |
//! | a record that has no copy, until a rebuild | [serving without it](lost), or exiting |
//! | an outdated table that fills the disk | [discarding](discard) it |

mod discard;
mod file_check;
mod lost;

use std::collections::BTreeSet;

use bytes::Bytes;
use kvraft_base::{Damage, Index, Instant, MemberId, Members, Records, TableId};
use kvraft_kv::{Kv, StateError};
use kvraft_store::{BlockScan, DamagedRecord, Replacement, is_record_damage};

use self::{
    discard::{Discard, fitting_table_bytes},
    file_check::FileCheck,
    lost::Lost,
};
use super::{receiver::SnapshotReceiver, storage::Storage};
use crate::{
    integrity::{
        IntegrityOptions, Message, RecordCopy,
        fetch::{DamagedRecords, read_copies},
        rebuild::{RebuildGrants, RebuildRequest, Verifications},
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
    leader: Option<MemberId>,
    scrubber: Scrubber,
    records: DamagedRecords,
    lost: Lost,
    blocks: Option<DamagedBlocks>,
    files: FileCheck,
    is_journal_damaged: bool,
    /// Whether the machine waits for its state, which cannot be loaded until records are repaired.
    is_load_pending: bool,
    /// Whether the indexer's last step needed a damaged record, and nothing was repaired since.
    is_index_blocked: bool,
    /// When the machine last failed to apply an entry.
    blocked_at: Option<Instant>,
    rebuild: Option<RebuildRequest>,
    grants: RebuildGrants,
    /// Whether the node drops entries for lack of space.
    is_dropping_entries: bool,
    discard: Discard,
    /// The peers' requests to discard their tables.
    discard_requests: Verifications,
    reported: DamageStatus,
    /// Whether the journal lane knows of damage to the table.
    was_damaged: bool,
    /// The table counts as damaged until a pass that began at this time has finished.
    distrusted_at: Option<Instant>,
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
        Self { files, ..Self::new(MemberId::ZERO, options, Instant::ZERO, false) }
    }

    pub(super) fn new(
        me: MemberId,
        options: IntegrityOptions,
        now: Instant,
        is_load_pending: bool,
    ) -> Self {
        let interval = options.file_check_interval();
        Self {
            me,
            options,
            members: None,
            leader: None,
            scrubber: Scrubber::new(&options, now),
            records: DamagedRecords::default(),
            lost: Lost::default(),
            blocks: None,
            files: FileCheck::new(interval, now + interval),
            is_journal_damaged: false,
            is_load_pending,
            is_index_blocked: false,
            blocked_at: None,
            rebuild: None,
            grants: RebuildGrants::default(),
            is_dropping_entries: false,
            discard: Discard::default(),
            discard_requests: Verifications::default(),
            reported: DamageStatus::default(),
            was_damaged: is_load_pending,
            distrusted_at: None,
        }
    }

    /// Treats the table as damaged until all of it is verified.
    pub(super) fn distrust(&mut self, now: Instant) {
        self.scrubber.request_pass(now);
        self.distrusted_at = Some(now);
        self.was_damaged = true;
    }

    /// Notifies the journal lane when the table becomes damaged, or intact again.
    fn report_damage(&mut self, out: &mut Vec<LaneOutput>) {
        self.distrusted_at.take_if(|at| self.scrubber.has_verified(*at));
        let is_damaged = self.is_load_pending
            || self.has_damaged_records()
            || self.blocks.is_some()
            || self.distrusted_at.is_some();
        if std::mem::replace(&mut self.was_damaged, is_damaged) != is_damaged {
            out.push(LaneOutput::Journal(JournalIn::TableDamaged(is_damaged)));
        }
    }

    /// The other members, and the leader. A server that cannot apply entries also stops receiving
    /// them, so its configuration may list only members that have been replaced since.
    fn peers(&self) -> BTreeSet<MemberId> {
        let members = self.members.iter().flat_map(Members::ids);
        members.chain(self.leader).filter(|id| *id != self.me).collect()
    }

    fn broadcast(&self, message: &Message, out: &mut Vec<LaneOutput>) {
        for peer in self.peers() {
            message.send(peer, out);
        }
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
            lost_record_count: self.records.lost(now, self.is_sole()).count() as u64,
        }
    }

    pub(super) fn reported_status(&self) -> DamageStatus {
        self.reported
    }

    pub(super) fn on_snapshot_installed(&mut self) {
        self.is_load_pending = false;
        self.is_index_blocked = false;
    }

    /// Records whether the indexer's last step needed a damaged record.
    pub(super) fn on_index_step(&mut self, is_blocked: bool) {
        self.is_index_blocked = is_blocked;
    }

    /// Whether the indexer must wait for a repair.
    pub(super) fn blocks_index(&self) -> bool {
        self.is_index_blocked && self.has_damaged_records()
    }

    pub(super) fn deadline(&self) -> Instant {
        let Self { scrubber, records, blocks, rebuild, files, .. } = self;
        // Ignore the scrubber's deadline while a backlog of damaged records pauses it. The timer
        // for requesting copies of those records still wakes the lane.
        let is_paused = records.has_backlog(records.deadline());
        let scrub = if is_paused { Instant::NEVER } else { scrubber.deadline() };
        let blocks = blocks.as_ref().map_or(Instant::NEVER, |blocks| blocks.check_at);
        let rebuild = rebuild.map_or(Instant::NEVER, |request| request.repeat_at);
        scrub
            .min(records.deadline())
            .min(blocks)
            .min(rebuild)
            .min(files.due_at)
            .min(self.discard.deadline())
    }

    pub(super) fn on_input(
        &mut self,
        storage: &mut Storage,
        receiver: &mut SnapshotReceiver,
        now: Instant,
        input: RepairIn,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        match input {
            RepairIn::Members(members) => {
                self.grants.retain(|id| members.contains(id));
                self.discard_requests.retain(|id| members.contains(id));
                self.members = Some(members);
            }
            RepairIn::Leader(leader) => self.leader = leader,
            RepairIn::Message { from, bytes } => {
                if let Ok(message) = Message::decode(bytes) {
                    self.on_message(storage, receiver, now, from, message, out)?;
                }
            }
            RepairIn::ReadFailed { is_blocking: true } => self.blocked_at = Some(now),
            // Nothing to do: the table has noted the damaged record, and `tick` will request
            // a copy.
            RepairIn::ReadFailed { is_blocking: false } => {}
            RepairIn::EntryStuck(damage) => self.exit_without_copy(damage)?,
            RepairIn::JournalInsufficient => self.on_journal_insufficient()?,
            RepairIn::JournalVerified { next, size_bytes } => {
                self.on_verified(storage, now, size_bytes, next.map(Stage::Journal), out);
            }
            RepairIn::JournalDamaged(is_damaged) => self.is_journal_damaged = is_damaged,
            RepairIn::DroppingEntries(is_dropping) => self.is_dropping_entries = is_dropping,
            RepairIn::JournalReleased => {
                if let Some(proof) = self.discard_permission(storage, receiver, now) {
                    storage.table.discard(proof).map_err(Damage::from)?;
                    return Err(Fatal::TableDiscarded);
                }
            }
            RepairIn::Restored(proof) => storage.log_replacement = Some(proof),
            RepairIn::JournalRetained => {
                // Rebuild even if the damage is gone by now. The journal has stopped releasing
                // entries for this rebuild, so it would otherwise grow forever.
                let gone = || Damage::Lost { what: "table".into(), detail: "was damaged".into() };
                let damage = self.rebuild_cause(now).map_or_else(gone, |(it, _)| it);
                return Err(exit_for_rebuild(storage, damage, None, out));
            }
        }
        Ok(())
    }

    fn on_message(
        &mut self,
        storage: &mut Storage,
        receiver: &mut SnapshotReceiver,
        now: Instant,
        from: MemberId,
        message: Message,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        match message {
            Message::RecordsWanted(keys) => {
                // A peer that needs a repair itself can no longer be relied on for a snapshot.
                self.discard.revoke(from);
                let copies = read_copies(&storage.table.reader().view()?, keys)?;
                Message::Records { applied: storage.checkpointed(), copies }.send(from, out);
            }
            Message::Records { applied, copies } => {
                self.on_copies(storage, now, from, applied, copies, out)?
            }
            Message::RebuildWanted { round, applied } => {
                self.discard.revoke(from);
                let is_intact = self.is_intact_voter() && storage.checkpointed() >= applied;
                let timing = (now, &self.options);
                let scrubber = &mut self.scrubber;
                if self.grants.on_request(timing, (from, round), is_intact, scrubber) {
                    Message::RebuildGranted { round }.send(from, out);
                }
            }
            Message::RebuildGranted { round } => {
                // The damage may have been repaired since the request, so check the cause again.
                if self.rebuild.is_some_and(|request| request.round == round)
                    && let Some((damage, true)) = self.rebuild_cause(now)
                {
                    return Err(exit_for_rebuild(storage, damage, Some(from), out));
                }
            }
            Message::DiscardWanted { round, applied, room_bytes } => {
                self.discard.revoke(from);
                // Two servers must not each discard their table in reliance on the other's.
                let is_source = self.is_intact_voter()
                    && !self.discard.is_requested()
                    && storage.checkpointed() > applied;
                let table_bytes = fitting_table_bytes(storage, room_bytes, out);
                let table_bytes = if is_source { table_bytes } else { None };
                let is_verified = self.discard_requests.verify(
                    now,
                    (from, round),
                    table_bytes.is_some(),
                    &mut self.scrubber,
                );
                if let Some(table_bytes) = table_bytes
                    && is_verified
                {
                    Message::DiscardGranted { round, table_bytes }.send(from, out);
                }
            }
            Message::DiscardGranted { round, table_bytes } => {
                self.discard.on_granted(from, round, now + self.options.query_timeout());
                // Keep the table if the snapshot fits beside it.
                if receiver.retry_if_fitting(storage, table_bytes) {
                    self.discard = Discard::default();
                } else if self.discard_permission(storage, receiver, now).is_some() {
                    out.push(LaneOutput::Journal(JournalIn::Check(
                        JournalCheck::ReleaseForDiscard,
                    )));
                }
            }
            Message::HashWanted { .. } | Message::Hash { .. } => {}
        }
        Ok(())
    }

    fn is_intact_voter(&self) -> bool {
        let is_voter = self.members.as_ref().is_some_and(|members| members.is_voter(self.me));
        let is_clean =
            self.records.count() == 0 && self.blocks.is_none() && self.detached_count() == 0;
        is_voter && is_clean && !self.is_load_pending
    }

    /// Whether this server has no space for the entries or the snapshot that it needs.
    pub(super) fn lacks_space(&self, receiver: &SnapshotReceiver) -> bool {
        (self.is_dropping_entries || receiver.lacks_space()) && !receiver.is_receiving()
    }

    fn discard_permission(
        &self,
        storage: &Storage,
        receiver: &SnapshotReceiver,
        now: Instant,
    ) -> Option<Replacement> {
        let members = self.members.as_ref()?;
        if !self.lacks_space(receiver) {
            return None;
        }
        self.discard.permission(storage.checkpointed(), members, now)
    }

    /// Requests permission to discard the table while this server lacks space. Upkeep may still
    /// free some, so it delays the request. It does not cancel one, because a failing flush is
    /// retried indefinitely.
    pub(super) fn tick_discard(
        &mut self,
        storage: &Storage,
        now: Instant,
        receiver: &SnapshotReceiver,
        is_upkeep_idle: bool,
        out: &mut Vec<LaneOutput>,
    ) {
        let is_stuck =
            self.lacks_space(receiver) && (is_upkeep_idle || self.discard.is_requested());
        if let Some(request) = self.discard.tick(storage, (now, &self.options), is_stuck) {
            self.broadcast(&request, out);
        }
    }

    fn on_copies(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        from: MemberId,
        applied: Index,
        copies: Vec<RecordCopy>,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let copies = self.records.accept(applied, copies);
        if copies.is_empty() {
            return Ok(());
        }
        match storage.table.repair_records(&copies) {
            // The disk is full. The records stay listed, and are requested again.
            Err(_) if !storage.table.has_failed() => return Ok(()),
            result => result?,
        };
        storage.on_written(now, out)?;
        let count = copies.len();
        let keys = copies.into_iter().map(|(key, _)| key).collect();
        if self.drop_intact(storage, keys, Some(from), out)?.len() < count {
            self.records.request_now();
        }
        Ok(())
    }

    /// Rechecks `keys`, and takes the records that are now intact or gone off the repair list.
    /// Returns the keys that are still damaged.
    fn drop_intact(
        &mut self,
        storage: &Storage,
        keys: Vec<Bytes>,
        from: Option<MemberId>,
        out: &mut Vec<LaneOutput>,
    ) -> Result<Vec<Bytes>, Damage> {
        let view = storage.table.reader().view()?;
        let count = keys.len();
        let mut damaged = Vec::new();
        let mut removed_count = 0;
        for key in keys {
            if view.verify_records(&key, 1)?.damaged.iter().any(|record| record.key == key) {
                damaged.push(key);
            } else {
                self.records.remove(&key);
                let is_removed = from.is_none() && view.read(TableId::Records, &key) == Ok(None);
                removed_count += usize::from(is_removed);
            }
        }
        if damaged.len() < count {
            self.is_index_blocked = false;
            let repaired_count = count - damaged.len() - removed_count;
            if repaired_count > 0 {
                out.push(repaired(StoredPart::Records, repaired_count, from));
            }
            if removed_count > 0 {
                out.push(IntegrityEvent::Removed(removed_count as u64).into());
                self.records.request_now();
            }
            // `Checkpointed` makes `MachineLane` open a new view of the table and retry the work
            // that waits for these records.
            out.push(LaneOutput::Machine(MachineIn::Checkpointed(storage.table.applied())));
        }
        Ok(damaged)
    }

    /// Whether any record is known to be damaged.
    pub(super) fn has_damaged_records(&self) -> bool {
        self.records.count() > 0
    }

    /// Runs the scrubbing and repair work that is due.
    pub(super) fn tick(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        self.files.run(storage, now, out)?;
        self.request_records(storage, now, out)?;
        self.load_for_machine(storage, now, out)?;
        self.collect_read_failures(storage, now, out)?;
        // More scrubbing would only add to the records that already wait for a repair.
        if !self.records.has_backlog(now)
            && let Some(stage) = self.scrubber.take_due(now)
        {
            self.scrub(storage, now, stage, out)?;
        }
        let has_rewritten = storage.rewriting.outcome().is_some();
        let is_due = |it: &DamagedBlocks| it.check_at <= now || (it.is_rewriting && has_rewritten);
        if let Some(blocks) = self.blocks.as_mut().filter(|blocks| is_due(blocks)) {
            let scan = std::mem::take(&mut blocks.scan);
            self.resolve_blocks(storage, now, scan, out)?;
        }
        self.report_lost(now, out);
        self.request_rebuild(storage, now, out);
        self.report_damage(out);
        let status = self.status(now);
        if std::mem::replace(&mut self.reported, status) != status {
            out.push(IntegrityEvent::Status(status).into());
        }
        Ok(())
    }

    /// Adds the damaged records that reads have found to the repair list, together with any damaged
    /// records shortly after them in key order.
    fn collect_read_failures(
        &mut self,
        storage: &Storage,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        for record in storage.table.reader().take_damaged_records() {
            // Verify the record again: the read may have used a view from before its repair.
            if !self.records.contains(&record.key) {
                let size_bytes = self.options.slice_size_bytes;
                let found =
                    storage.table.reader().view()?.verify_records(&record.key, size_bytes)?;
                self.list_records(storage, now, found.damaged, out);
            }
        }
        Ok(())
    }

    fn list_records(
        &mut self,
        storage: &Storage,
        now: Instant,
        found: Vec<DamagedRecord>,
        out: &mut Vec<LaneOutput>,
    ) {
        let applied = storage.checkpointed();
        if let Some((count, damage)) = self.records.add((now, &self.options), applied, found) {
            let part = StoredPart::Records;
            let count = count as u64;
            out.push(IntegrityEvent::Found { part, count, damage }.into());
            // Damage is rarely isolated, so look for more.
            if !self.scrubber.is_running() {
                self.scrubber.request_pass(now);
            }
        }
    }

    /// Requests the next damaged records, except those that are intact or removed by now.
    fn request_records(
        &mut self,
        storage: &Storage,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let keys = self.records.take_due(now, &self.options);
        if keys.is_empty() {
            return Ok(());
        }
        let wanted = self.drop_intact(storage, keys, None, out)?;
        if !wanted.is_empty() {
            self.broadcast(&Message::RecordsWanted(wanted), out);
        }
        Ok(())
    }

    /// Loads the key-value state and sends it to `MachineLane`, if that lane is waiting for it and
    /// no damaged record prevents the load. A copy is preferred to identifying a damaged record.
    fn load_for_machine(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        if !self.is_load_pending {
            return Ok(());
        }
        let expects_no_copy = self.is_sole() || self.records.lost(now, false).next().is_some();
        // A load is slow, so retry it only when it may have another result.
        let has_changed = self.records.count() as u64 != self.reported.piece_counts[0]
            || expects_no_copy != self.lost.unidentified.is_some();
        if self.records.count() > 0 && !has_changed {
            return Ok(());
        }
        let reader = storage.table.reader();
        let load = if expects_no_copy { Kv::load_past_damage } else { Kv::load };
        match reader.view().map_err(StateError::from).and_then(|it| load(&it, storage.versions)) {
            Ok(kv) => {
                self.is_load_pending = false;
                storage.rewriting.on_reader_sent();
                out.push(LaneOutput::Machine(MachineIn::Reload { reader, kv: Box::new(kv) }));
            }
            Err(StateError::Damage(damage)) if is_record_damage(&damage) => {
                self.lost.unidentified = expects_no_copy.then_some(damage);
            }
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
        storage: &mut Storage,
        now: Instant,
        stage: Stage,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let slice_bytes = self.options.slice_size_bytes;
        let (size_bytes, next) = match stage {
            Stage::Records(first) => {
                let found = storage.table.reader().view()?.verify_records(&first, slice_bytes)?;
                self.list_records(storage, now, found.damaged, out);
                let blocks = || Stage::Blocks(BlockScan::default());
                (found.size_bytes, found.next.map_or_else(blocks, Stage::Records))
            }
            Stage::Blocks(mut scan) => match storage.table.verify_blocks(&mut scan, slice_bytes) {
                Some(size_bytes) => (size_bytes, Stage::Blocks(scan)),
                None => {
                    self.resolve_blocks(storage, now, scan, out)?;
                    (0, Stage::Journal(Index::ZERO))
                }
            },
            Stage::Journal(first) => {
                let check = JournalCheck::Verify { first, size_bytes: slice_bytes as u64 };
                out.push(LaneOutput::Journal(JournalIn::Check(check)));
                return Ok(());
            }
        };
        self.on_verified(storage, now, size_bytes, Some(next), out);
        Ok(())
    }

    fn on_verified(
        &mut self,
        storage: &Storage,
        now: Instant,
        size_bytes: u64,
        next: Option<Stage>,
        out: &mut Vec<LaneOutput>,
    ) {
        if size_bytes > 0 {
            out.push(IntegrityEvent::Scrubbed(size_bytes).into());
        }
        let sizes = (size_bytes, storage.table.space().size_bytes);
        out.extend(self.scrubber.on_verified(now, sizes, next).map(LaneOutput::from));
    }

    /// Handles the damaged blocks that a scan of the file `table` found. Requests a rewrite of the
    /// table if the blocks are still cached, because a rewrite then repairs them.
    fn resolve_blocks(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        mut scan: BlockScan,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let findings =
            storage.table.resolve_blocks(&mut scan, storage.options.page_cache_bytes())?;
        let known = self.blocks.take();
        let before = known.as_ref().map_or(&[][..], |known| &known.damage);
        let all = || findings.repaired.iter().chain(&findings.damaged);
        let new: Vec<_> = all().filter(|damage| !before.contains(damage)).collect();
        if let Some(first) = new.first() {
            let part = StoredPart::Table;
            let count = new.len() as u64;
            let damage = (*first).clone();
            out.push(IntegrityEvent::Found { part, count, damage }.into());
        }
        let repaired_count = (before.len() + new.len()).saturating_sub(findings.damaged.len());
        if repaired_count > 0 {
            out.push(repaired(StoredPart::Table, repaired_count, None));
        }
        if findings.damaged.is_empty() {
            return Ok(());
        }
        // Request a rewrite only for newly found damage or while one is still running. A rewrite
        // that failed for lack of space is not repeated.
        let is_new = known.is_none();
        let is_running =
            known.is_some_and(|it| it.is_rewriting) && storage.rewriting.outcome().is_none();
        let is_rewriting = findings.is_cached && (is_new || is_running);
        if is_rewriting {
            storage.rewriting.force();
        }
        let check_at = now + self.options.repair_timeout();
        let damage = findings.damaged;
        self.blocks = Some(DamagedBlocks { scan, damage, is_rewriting, check_at });
        Ok(())
    }

    /// Asks the journal and the peers whether the table may be discarded, while that is needed.
    fn request_rebuild(&mut self, storage: &Storage, now: Instant, out: &mut Vec<LaneOutput>) {
        let Some((_, accepts_snapshot)) = self.rebuild_cause(now) else {
            self.rebuild = None;
            return;
        };
        let first =
            RebuildRequest { round: now.0, applied: storage.checkpointed(), repeat_at: now };
        let request = self.rebuild.get_or_insert(first);
        if now < request.repeat_at {
            return;
        }
        request.repeat_at = now + self.options.retry_interval;
        let message = Message::RebuildWanted { round: request.round, applied: request.applied };
        out.push(LaneOutput::Journal(JournalIn::Check(JournalCheck::RetainForRebuild)));
        if accepts_snapshot {
            self.broadcast(&message, out);
        }
    }
}

fn repaired(part: StoredPart, count: usize, from: Option<MemberId>) -> LaneOutput {
    IntegrityEvent::Repaired { part, count: count as u64, from }.into()
}

fn exit_for_rebuild(
    storage: &Storage,
    damage: Damage,
    source: Option<MemberId>,
    out: &mut Vec<LaneOutput>,
) -> Fatal {
    out.push(IntegrityEvent::Rebuilding { source }.into());
    storage.table.reader().mark_damaged(&damage);
    damage.into()
}
