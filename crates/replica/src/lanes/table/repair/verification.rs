//! Verifies the table of a start, before the journal releases a log that could rebuild it.
//!
//! The journal grows meanwhile. So unlike a scrub pass, this runs at full speed, and omits the
//! records that are written after it began.
//!
//! Invariant: the journal lane learns of any damage before it learns that the verification is over.

use bytes::Bytes;
use kvraft_base::{Instant, Revision};
use kvraft_kv::{StateHeader, record_key};
use kvraft_store::BlockScan;

use super::{Repair, Storage};
use crate::messages::{Fatal, JournalCheck, JournalIn, LaneOutput};

/// The size of a step, in slices of the scrubber. A busy lane writes a checkpoint between steps.
const SLICE_COUNT: usize = 32;

/// The part of the table that is verified next.
#[derive(Debug)]
pub(super) enum Verification {
    Records { first: Bytes, end: Bytes },
    Blocks(BlockScan),
}

impl Repair {
    pub(super) fn begin_verification(&mut self, storage: &Storage) -> Result<(), Fatal> {
        let newest = StateHeader::read(&storage.table.reader().view()?)?.revision;
        let end = record_key(Revision(newest.0.saturating_add(1)), 0, false);
        self.verification = Some(Verification::Records { first: Bytes::new(), end });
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
        self.verification = match self.verification.take() {
            Some(Verification::Records { first, end }) => {
                let found = storage.table.reader().view()?.verify_records(&first, size_bytes)?;
                self.list_records(storage, now, found.damaged, out);
                match found.next {
                    Some(first) if first < end => Some(Verification::Records { first, end }),
                    _ => Some(Verification::Blocks(BlockScan::default())),
                }
            }
            Some(Verification::Blocks(mut scan)) => {
                if storage.table.verify_blocks(&mut scan, size_bytes).is_some() {
                    Some(Verification::Blocks(scan))
                } else {
                    self.resolve_blocks(storage, now, scan, out)?;
                    self.report_damage(out);
                    out.push(LaneOutput::Journal(JournalIn::Check(JournalCheck::TableVerified)));
                    None
                }
            }
            None => None,
        };
        Ok(())
    }
}
