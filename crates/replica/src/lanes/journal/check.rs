//! The journal lane's part of scrubbing. See [`crate::integrity`].

use kvraft_base::{Damage, DiskError, Index};
use kvraft_store::{Directories, Identity, RetentionBounds};

use super::JournalLane;
use crate::{
    integrity::detached::DetachedFiles,
    messages::{IntegrityEvent, JournalCheck, LaneOutput, RepairIn, StoredPart, TableIn},
};

/// The state of the journal's verification.
#[derive(Debug, Default)]
pub(super) struct Checks {
    /// The expected contents of the file `identity`, used to rewrite the file if it is damaged.
    identity: Option<Identity>,
    /// The expected contents of the file `peers`, used to rewrite the file if it is damaged.
    pub(super) peers: Directories,
    /// The number of damaged segments with entries that no checkpoint covers yet.
    uncovered_count: u64,
    detached: DetachedFiles,
    /// Whether the table is about to be rebuilt from the journal, so that nothing may be released.
    retains_all: bool,
    is_table_damaged: bool,
    table: TableTrust,
}

/// A start reads only a part of the table, so the rest may be damaged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TableTrust {
    Unverified,
    Verifying,
    /// This process has written or verified the whole table.
    #[default]
    Verified,
}

impl Checks {
    /// The state after a start on a table with the entries up to `checkpointed`.
    pub(super) fn new(checkpointed: Index) -> Self {
        let is_empty = checkpointed == Index::ZERO;
        let table = if is_empty { TableTrust::Verified } else { TableTrust::Unverified };
        Self { table, ..Self::default() }
    }
}

impl JournalLane {
    /// Supplies the contents of the files `identity` and `peers`, so that they can be repaired.
    pub(crate) fn set_small_files(&mut self, identity: Identity, peers: Directories) {
        self.checks.identity = Some(identity);
        self.checks.peers = peers;
    }

    /// Records whether the table has damage that is not repaired yet.
    pub(crate) fn set_table_damaged(&mut self, is_damaged: bool) {
        self.checks.is_table_damaged = is_damaged;
    }

    /// Whether no entry may be released. A whole log may be the last copy of what a damaged table
    /// has lost, and rebuilds the table unless a peer repairs it within the repair timeout.
    pub(super) fn retains_all(&self) -> bool {
        let is_suspect = self.checks.is_table_damaged || self.checks.table != TableTrust::Verified;
        self.checks.retains_all || (is_suspect && self.is_whole())
    }

    fn is_whole(&self) -> bool {
        self.journal.replacement(Index::ZERO).is_some() && self.journal.damaged_until().is_none()
    }

    /// Asks the table lane to verify the table, once a whole log has entries to release.
    pub(super) fn request_verification(
        &mut self,
        needs: RetentionBounds,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), DiskError> {
        if self.checks.table == TableTrust::Unverified
            && self.is_whole()
            && self.journal.may_trim(needs)?
        {
            self.checks.table = TableTrust::Verifying;
            out.push(to_table(RepairIn::VerifyTable));
        }
        Ok(())
    }

    pub(super) fn check(
        &mut self,
        check: JournalCheck,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), DiskError> {
        let (first, size_bytes) = match check {
            JournalCheck::Verify { first, size_bytes } => (first, size_bytes),
            JournalCheck::Files => return self.restore_files(out),
            JournalCheck::ReleaseForDiscard => return self.release_for_discard(out),
            JournalCheck::TableVerified => {
                self.checks.table = TableTrust::Verified;
                return Ok(());
            }
            JournalCheck::RetainForRebuild => {
                if !self.checks.retains_all && self.journal.can_rebuild_table()? {
                    self.checks.retains_all = true;
                    out.push(to_table(RepairIn::JournalRetained));
                } else if !self.checks.retains_all {
                    out.push(to_table(RepairIn::JournalInsufficient));
                }
                return Ok(());
            }
        };
        // The small files are verified once per pass, with its first slice.
        if let Some(identity) = &self.checks.identity
            && first == Index::ZERO
        {
            for damage in self.journal.repair_small_files(identity, &self.checks.peers)? {
                out.extend([found(damage), repaired(1)]);
            }
        }
        let findings = self.journal.verify(first, size_bytes)?;
        if let Some(damage) = findings.damage {
            self.checks.uncovered_count += 1;
            out.extend([found(damage), to_table(RepairIn::JournalDamaged(true))]);
            self.report_covered_damage(out);
        }
        let next = findings.next;
        let size_bytes = findings.size_bytes;
        out.push(to_table(RepairIn::JournalVerified { next, size_bytes }));
        Ok(())
    }

    fn release_for_discard(&mut self, out: &mut Vec<LaneOutput>) -> Result<(), DiskError> {
        if !self.checks.retains_all
            && self.journal.release_all(self.checkpointed)?.index > Index::ZERO
        {
            out.push(to_table(RepairIn::JournalReleased));
        }
        Ok(())
    }

    fn restore_files(&mut self, out: &mut Vec<LaneOutput>) -> Result<(), DiskError> {
        let Checks { identity: Some(identity), peers, detached, uncovered_count, .. } =
            &mut self.checks
        else {
            return Ok(());
        };
        let had_any = detached.count() > 0;
        detached.update(StoredPart::Journal, self.journal.detached_files(peers), out);
        if detached.count() > 0 {
            self.journal.restore_files(identity, peers)?;
            detached.update(StoredPart::Journal, self.journal.detached_files(peers), out);
        }
        if had_any != (detached.count() > 0) {
            out.push(to_table(RepairIn::JournalDamaged(!had_any || *uncovered_count > 0)));
        }
        Ok(())
    }

    /// Reports the damaged segments as repaired once a checkpoint covers their entries.
    pub(super) fn report_covered_damage(&mut self, out: &mut Vec<LaneOutput>) {
        let is_covered = || self.journal.damaged_until() <= Some(self.checkpointed);
        if self.checks.uncovered_count > 0 && is_covered() {
            out.push(repaired(std::mem::take(&mut self.checks.uncovered_count)));
            out.push(to_table(RepairIn::JournalDamaged(self.checks.detached.count() > 0)));
        }
    }
}

fn to_table(input: RepairIn) -> LaneOutput {
    LaneOutput::Table(TableIn::Repair(input))
}

fn found(damage: Damage) -> LaneOutput {
    IntegrityEvent::Found { part: StoredPart::Journal, count: 1, damage }.into()
}

fn repaired(count: u64) -> LaneOutput {
    IntegrityEvent::Repaired { part: StoredPart::Journal, count, from: None }.into()
}
