//! Handles the damaged records of which no copy is expected.
//!
//! The machine serves without them where it can. Where it cannot, a server with peers keeps waiting
//! for a copy, and a sole member exits.
//!
//! Invariant: a sole member exits only if its journal cannot rebuild the table, and does not mark
//! the table as damaged. So it serves again once the intact file is back.

use bytes::Bytes;
use kvraft_base::{Damage, Instant};

use super::Repair;
use crate::messages::{Fatal, LaneOutput, MachineIn};

#[derive(Debug, Default)]
pub(super) struct Lost {
    /// The table keys of the lost records, as last sent to the machine.
    sent: Vec<Bytes>,
    /// The record that the last load failed to identify.
    pub(super) unidentified: Option<Damage>,
    is_journal_insufficient: bool,
}

impl Repair {
    /// Whether this server is the only member, learners included.
    pub(super) fn is_sole(&self) -> bool {
        let is_member = self.members.as_ref().is_some_and(|members| members.contains(self.me));
        is_member && self.peers().is_empty()
    }

    /// Sends the lost records to the machine if they have changed.
    pub(super) fn report_lost(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        if !self.has_damaged_records() && self.lost.sent.is_empty() {
            return;
        }
        let is_sole = self.is_sole();
        if is_sole {
            self.records.expect_no_copies(&self.options);
        }
        if !self.records.lost(now, is_sole).eq(&self.lost.sent) {
            self.lost.sent = self.records.lost(now, is_sole).cloned().collect();
            out.push(LaneOutput::Machine(MachineIn::LostRecords(self.lost.sent.clone())));
        }
    }

    /// Rechecks the damaged records at once, so that none is reported after its compaction.
    pub(in crate::lanes::table) fn on_records_removed(&mut self) {
        self.records.request_now();
    }

    pub(super) fn on_journal_insufficient(&mut self) -> Result<(), Fatal> {
        self.lost.is_journal_insufficient = true;
        if self.is_load_pending
            && let Some(damage) = self.lost.unidentified.clone()
        {
            return self.exit_without_copy(damage);
        }
        Ok(())
    }

    /// Fails if nothing can supply the record that the machine waits for.
    pub(super) fn exit_without_copy(&self, damage: Damage) -> Result<(), Fatal> {
        let is_final = self.is_sole() && self.lost.is_journal_insufficient;
        if is_final && self.has_damaged_records() { Err(Fatal::RecordLost(damage)) } else { Ok(()) }
    }
}
