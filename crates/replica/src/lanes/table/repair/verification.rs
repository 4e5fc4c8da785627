//! Verifies the table of a start, before the journal releases a log that could rebuild it.
//!
//! It takes the scrubber's steps, but cannot be one of its passes: the journal grows meanwhile, so
//! it must begin at once, run at full speed, and omit the journal and all newer records.
//!
//! Invariant: the journal lane learns of any damage before it learns that the verification is over.

use bytes::Bytes;
use kvraft_base::{Instant, Revision};
use kvraft_kv::{StateHeader, record_key};
use kvraft_store::BlockScan;

use super::{Repair, Storage};
use crate::{
    integrity::scrub::Stage,
    messages::{Fatal, JournalCheck, JournalIn, LaneOutput},
};

/// The size of a step, in slices of the scrubber. A busy lane writes a checkpoint between steps.
const SLICE_COUNT: usize = 32;

#[derive(Debug)]
pub(super) struct Verification {
    stage: Stage,
    /// The first record that was written after it began.
    end: Bytes,
}

impl Repair {
    pub(super) fn begin_verification(&mut self, storage: &Storage) -> Result<(), Fatal> {
        let newest = StateHeader::read(&storage.table.reader().view()?)?.revision;
        let end = record_key(Revision(newest.0.saturating_add(1)), 0, false);
        self.verification = Some(Verification { stage: Stage::Records(Bytes::new()), end });
        Ok(())
    }

    /// Damaged records pause the verification. They keep the log until they are repaired.
    pub(super) fn is_verification_due(&self) -> bool {
        self.verification.is_some() && !self.has_damaged_records()
    }

    pub(super) fn verify(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let size_bytes = self.options.slice_size_bytes.saturating_mul(SLICE_COUNT);
        let Some(Verification { stage, end }) = self.verification.take() else { return Ok(()) };
        let stage = match self.verify_slice(storage, now, stage, size_bytes, out)?.1 {
            Stage::Records(first) if first >= end => Stage::Blocks(BlockScan::default()),
            Stage::Journal(_) => {
                self.report_damage(out);
                out.push(LaneOutput::Journal(JournalIn::Check(JournalCheck::TableVerified)));
                return Ok(());
            }
            stage => stage,
        };
        self.verification = Some(Verification { stage, end });
        Ok(())
    }
}
