//! The journal lane: performs one fsync per batch of inputs, then reports the last durable write.

mod check;

use kvraft_base::{DiskError, Entry, Index, WriteId};
use kvraft_store::{Directories, Journal, RetentionBounds, SpaceMonitor};

use self::check::Checks;
use crate::{
    budget::{Purpose, SpaceBudget},
    messages::{Fatal, JournalCheck, JournalIn, LaneOutput, NodeIn, Now, RepairIn, TableIn},
};

/// Persists the log. It acknowledges `Write` inputs with `Durable`, asynchronously and in order.
///
/// Invariants:
/// - `Durable(id)` is sent only after an fsync that covers every write up to `id`;
/// - the number of fsyncs per batch does not grow with the number of its inputs. Otherwise each
///   batch on a slow disk would leave a longer backlog than the one before. Only a new segment,
///   or a burst that outgrows a segment's file, adds fsyncs.
#[derive(Debug)]
pub struct JournalLane {
    journal: Journal,
    room: SpaceMonitor,
    budget: SpaceBudget,
    /// Bytes written since the last sample.
    unsampled_bytes: u64,
    /// The last index in the newest checkpoint.
    checkpointed: Index,
    /// Whether the table lane has the proof that the log and the table hold everything.
    has_reported_replacement: bool,
    checks: Checks,
    deferred: Deferred,
    /// Set at the first failure, and at a stop. The lane does no IO afterwards.
    failed: bool,
}

/// The inputs of a batch that wait until its writes are durable. A `Release` or `Remember`
/// supersedes the previous one.
#[derive(Debug, Default)]
struct Deferred {
    release: Option<Release>,
    peers: Option<Directories>,
    checks: Vec<JournalCheck>,
}

/// The fields of a [`JournalIn::Release`].
#[derive(Debug)]
struct Release {
    needs: RetentionBounds,
    lagging_match: Option<Index>,
    checkpointed: Index,
}

impl JournalLane {
    /// Creates a lane for an open journal. The disk counts as nearly full with less than `reserve`
    /// bytes free. The table contains all entries up to `checkpointed`.
    #[must_use]
    pub fn new(journal: Journal, room: SpaceMonitor, reserve: u64, checkpointed: Index) -> Self {
        Self {
            has_reported_replacement: journal.replacement(checkpointed).is_some(),
            journal,
            room,
            budget: SpaceBudget::new(reserve),
            unsampled_bytes: 0,
            checkpointed,
            checks: Checks::new(checkpointed),
            deferred: Deferred::default(),
            failed: false,
        }
    }

    /// The free disk space available for new entries, in bytes. Twice the size of the entries not
    /// yet checkpointed is subtracted, because the table will need space for them, plus page
    /// overhead.
    pub(crate) fn room(&self) -> Option<u64> {
        let pending_size_bytes = self.journal.size_after(self.checkpointed);
        let left = self.room.measure(pending_size_bytes, self.budget.demand.pending_bytes)?;
        Some(left.saturating_sub(pending_size_bytes.saturating_mul(2)))
    }

    /// Probes for free space if the disk has a limit that the system does not report.
    pub(crate) fn probe(&self) {
        let entries_bytes = 2 * self.journal.size_after(self.checkpointed);
        self.room.probe(self.budget.floor(Purpose::Optional).saturating_add(entries_bytes));
    }

    fn sample_free_space(&mut self, out: &mut Vec<LaneOutput>) {
        self.unsampled_bytes = 0;
        if let Some(free_bytes) = self.room() {
            self.budget.free_bytes = free_bytes;
            out.push(LaneOutput::Node(NodeIn::Room(free_bytes)));
        }
    }

    /// Processes all inputs in `inbox` as one batch: [`Self::persist`], then [`Self::maintain`].
    pub fn step(&mut self, _now: Now, inbox: &mut Vec<JournalIn>, out: &mut Vec<LaneOutput>) {
        self.persist(inbox, out);
        self.maintain(out);
    }

    /// Takes all inputs from `inbox`, and makes their writes durable with one fsync.
    pub fn persist(&mut self, inbox: &mut Vec<JournalIn>, out: &mut Vec<LaneOutput>) {
        let mut unsynced: Option<WriteId> = None;
        for input in inbox.drain(..) {
            // After a failed write or sync, the page cache cannot be trusted, so nothing more may
            // be reported as durable.
            if self.failed {
                return;
            }
            if let Err(fatal) = self.handle(input, &mut unsynced, out) {
                self.fail(fatal, out);
            }
        }
        if !self.failed
            && let Err(fatal) = self.sync(&mut unsynced, out)
        {
            self.fail(fatal, out);
        }
    }

    /// Processes the inputs that [`Self::persist`] has deferred. No client waits for them.
    pub fn maintain(&mut self, out: &mut Vec<LaneOutput>) {
        if !self.failed
            && let Err(fatal) = self.handle_deferred(out)
        {
            self.fail(fatal, out);
        }
    }

    /// Records the end of the log at a clean stop. The lane does no IO afterwards.
    ///
    /// # Errors
    /// Disk errors. The next start then treats the stop as a crash.
    pub fn stop(&mut self) -> Result<(), DiskError> {
        if std::mem::replace(&mut self.failed, true) {
            return Ok(());
        }
        self.journal.record_clean_stop()
    }

    fn fail(&mut self, fatal: Fatal, out: &mut Vec<LaneOutput>) {
        self.failed = true;
        out.push(LaneOutput::Fatal(fatal));
    }

    fn handle(
        &mut self,
        input: JournalIn,
        unsynced: &mut Option<WriteId>,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        match input {
            JournalIn::Write(write) => {
                assert!(*unsynced < Some(write.id), "writes arrive in the order of their ids");
                let size_bytes = write.entries.iter().map(Entry::size_bytes).sum::<usize>();
                self.unsampled_bytes += size_bytes as u64;
                self.journal.append(&write).map_err(Fatal::Journal)?;
                *unsynced = Some(write.id);
            }
            JournalIn::Release { needs, lagging_match, checkpointed } => {
                self.deferred.release = Some(Release { needs, lagging_match, checkpointed });
            }
            JournalIn::Reset { position, members } => {
                // The deferred inputs refer to the log that the reset discards.
                self.sync(unsynced, out)?;
                self.handle_deferred(out)?;
                let hard_state = self.journal.hard_state();
                self.journal.reset(position, hard_state, members).map_err(Fatal::Journal)?;
                out.push(LaneOutput::Node(NodeIn::ResetDone(position)));
            }
            JournalIn::Remember(directories) => self.deferred.peers = Some(directories),
            JournalIn::Check(check) if self.deferred.checks.contains(&check) => {}
            JournalIn::Check(check) => self.deferred.checks.push(check),
            JournalIn::TableDamaged(is_damaged) => self.set_table_damaged(is_damaged),
            JournalIn::Demand(demand) => self.budget.demand = demand,
            JournalIn::Fetch(fetch) => {
                let read =
                    self.journal.read(fetch.prev, fetch.first, fetch.last, fetch.size_bytes_max);
                // Treat a damaged range as released, so that the follower gets a snapshot.
                let entries = read.unwrap_or_default();
                out.push(LaneOutput::Node(NodeIn::Fetched { id: fetch.id, entries }));
            }
        }
        Ok(())
    }

    fn handle_deferred(&mut self, out: &mut Vec<LaneOutput>) -> Result<(), Fatal> {
        assert!(!self.failed, "a failed journal is not written again");
        let Deferred { release, peers, checks } = std::mem::take(&mut self.deferred);
        if let Some(directories) = peers {
            self.journal.remember(&directories).map_err(Fatal::Journal)?;
            self.checks.peers.clone_from(&directories);
            out.push(LaneOutput::Node(NodeIn::Remembered(directories)));
        }
        if let Some(release) = &release {
            self.request_verification(release.needs, out).map_err(Fatal::Journal)?;
        }
        for check in checks {
            self.check(check, out).map_err(Fatal::Journal)?;
        }
        if let Some(Release { needs, lagging_match, checkpointed }) = release {
            assert!(needs.after <= checkpointed, "only checkpointed entries are released");
            self.checkpointed = checkpointed;
            self.report_covered_damage(out);
            // While the table may need a rebuild, checkpointed entries may be the only intact copy.
            let released = if self.retains_all() {
                self.journal.released()
            } else {
                self.journal.trim(needs, lagging_match).map_err(Fatal::Journal)?
            };
            out.push(LaneOutput::Node(NodeIn::Released(released)));
            self.report_replacement(out);
            self.probe();
            self.sample_free_space(out);
        }
        Ok(())
    }

    /// Notifies the table lane once peers have restored what the start found missing.
    fn report_replacement(&mut self, out: &mut Vec<LaneOutput>) {
        if !self.has_reported_replacement
            && let Some(proof) = self.journal.replacement(self.checkpointed)
        {
            self.has_reported_replacement = true;
            out.push(LaneOutput::Table(TableIn::Repair(RepairIn::Restored(proof))));
        }
    }

    fn sync(
        &mut self,
        unsynced: &mut Option<WriteId>,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        assert!(!self.failed, "a failed sync is not retried");
        let Some(write) = unsynced.take() else {
            return Ok(());
        };
        self.journal.sync().map_err(Fatal::Journal)?;
        out.push(LaneOutput::Node(NodeIn::Durable(write)));
        if self.budget.needs_sample(self.unsampled_bytes) {
            self.sample_free_space(out);
        }
        Ok(())
    }
}
