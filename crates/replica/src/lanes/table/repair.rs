//! Holds the state of scrubbing and repair, and routes their inputs. See [`crate::integrity`].
//!
//! | damage | remedy |
//! |---|---|
//! | a record | a [copy](records) from a peer |
//! | a block of the file `table` that is still cached | [rewriting](scrub) the block or the table |
//! | a deleted or replaced file | a copy through its open handle |
//! | any other block; a record that has no copy | a [rebuild], once that is safe |
//! | a record that has no copy, until a rebuild | [serving without it](lost), or exiting |
//! | an outdated table that fills the disk | [discarding](discard) it |

mod discard;
mod file_check;
mod lost;
mod rebuild;
mod records;
mod scrub;
mod verification;

use std::collections::BTreeSet;

use kvraft_base::{Damage, Instant, MemberId, Members};
use kvraft_store::BlockScan;

use self::{
    discard::{Discard, fitting_table_bytes},
    file_check::FileCheck,
    lost::Lost,
    rebuild::exit_for_rebuild,
    verification::Verification,
};
use super::{receiver::SnapshotReceiver, storage::Storage};
use crate::{
    integrity::{
        IntegrityOptions, Message,
        fetch::{DamagedRecords, read_copies},
        rebuild::{RebuildGrants, RebuildRequest, Verifications},
        scrub::{Scrubber, Stage},
    },
    lanes::transient::{TransientState, TransientStates},
    messages::{
        DamageStatus, Fatal, IntegrityEvent, JournalCheck, JournalIn, LaneOutput, RepairIn,
        StoredPart,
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
    verification: Option<Verification>,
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
            verification: None,
        }
    }

    /// Notifies the journal lane when the table becomes damaged, or intact again.
    fn report_damage(&mut self, out: &mut Vec<LaneOutput>) {
        let is_damaged =
            self.is_load_pending || self.has_damaged_records() || self.blocks.is_some();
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
        if self.is_verification_due() {
            return Instant::ZERO;
        }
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
            RepairIn::VerifyTable => self.begin_verification(storage)?,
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
                    self.assert_is_source();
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
                    self.assert_is_source();
                    assert!(!self.discard.is_requested(), "a requester grants no discard");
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

    /// Guards a permission, after which this table may be the last copy.
    fn assert_is_source(&self) {
        let is_voter = self.members.as_ref().is_some_and(|members| members.is_voter(self.me));
        assert!(is_voter, "only a voter can lead, and send a snapshot");
        assert!(!self.has_damaged_records(), "a source has all its records");
        assert!(self.blocks.is_none(), "a source has all its blocks");
        assert_eq!(self.detached_count(), 0, "a source has all its files");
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
        if self.is_verification_due() {
            self.verify(storage, now, out)?;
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

    pub(super) fn add_transient_states(&self, states: &mut TransientStates) {
        let Self {
            me: _,
            options: _,
            members: _,
            leader: _,
            scrubber,
            records: _,
            lost: _,
            blocks: _,
            files: _,
            is_journal_damaged: _,
            is_load_pending: _,
            is_index_blocked: _,
            blocked_at: _,
            rebuild,
            grants: _,
            is_dropping_entries: _,
            discard,
            discard_requests: _,
            reported,
            was_damaged: _,
            verification: _,
        } = self;
        states.insert_if(TransientState::Scrubbing, scrubber.is_running());
        states.insert_if(TransientState::Repairing, *reported != DamageStatus::default());
        states.insert_if(TransientState::Rebuilding, rebuild.is_some());
        states.insert_if(TransientState::Discarding, discard.is_requested());
    }
}

fn repaired(part: StoredPart, count: usize, from: Option<MemberId>) -> LaneOutput {
    IntegrityEvent::Repaired { part, count: count as u64, from }.into()
}
