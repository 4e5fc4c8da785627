//! Repairs damaged records with copies from peers, and loads the state that waited for them.

use bytes::Bytes;
use kvraft_base::{Damage, Index, Instant, MemberId, Records, TableId};
use kvraft_kv::{Kv, StateError};
use kvraft_store::{DamagedRecord, Verified, is_record_damage};

use super::{Repair, Storage, repaired};
use crate::{
    integrity::{Message, RecordCopy},
    messages::{Fatal, IntegrityEvent, LaneOutput, MachineIn, StoredPart},
};

impl Repair {
    /// Adds the damaged records that reads have found to the repair list, together with any damaged
    /// records shortly after them in key order.
    pub(super) fn collect_read_failures(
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

    pub(super) fn list_records(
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
    pub(super) fn request_records(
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

    pub(super) fn on_copies(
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
        let mut last_block: Option<(Bytes, Verified)> = None;
        for key in keys {
            // A block has up to 128 records, which usually follow each other here.
            let covers_key = |(first, block): &(Bytes, Verified)| {
                *first <= key && block.next.as_ref().is_none_or(|next| key < *next)
            };
            if !last_block.as_ref().is_some_and(covers_key) {
                last_block = Some((key.clone(), view.verify_records(&key, 1)?));
            }
            let (_, block) = last_block.as_ref().expect("the key's block was just verified");
            if block.damaged.binary_search_by(|record| record.key.cmp(&key)).is_ok() {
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

    /// Loads the key-value state and sends it to `MachineLane`, if that lane is waiting for it and
    /// no damaged record prevents the load. A copy is preferred to identifying a damaged record.
    pub(super) fn load_for_machine(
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
}
