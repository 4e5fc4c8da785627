//! Runs the scrubber's steps, and handles the damaged blocks that they find in the file `table`.

use kvraft_base::{Index, Instant};
use kvraft_store::BlockScan;

use super::{DamagedBlocks, Repair, Storage, repaired};
use crate::{
    integrity::scrub::Stage,
    messages::{Fatal, IntegrityEvent, JournalCheck, JournalIn, LaneOutput, StoredPart},
};

impl Repair {
    pub(super) fn scrub(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        stage: Stage,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let slice_bytes = self.options.slice_size_bytes;
        if let Stage::Journal(first) = stage {
            let check = JournalCheck::Verify { first, size_bytes: slice_bytes as u64 };
            out.push(LaneOutput::Journal(JournalIn::Check(check)));
            return Ok(());
        }
        let (size_bytes, next) = self.verify_slice(storage, now, stage, slice_bytes, out)?;
        self.on_verified(storage, now, size_bytes, Some(next), out);
        Ok(())
    }

    /// Verifies a slice of the table. Returns its size, and the stage that follows it.
    pub(super) fn verify_slice(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        stage: Stage,
        slice_bytes: usize,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(u64, Stage), Fatal> {
        Ok(match stage {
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
            Stage::Journal(_) => unreachable!("the journal lane verifies the journal"),
        })
    }

    pub(super) fn on_verified(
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
    pub(super) fn resolve_blocks(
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
}
