//! Finds damaged records in segments, and replaces them with intact copies.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{Damage, DiskFile};

use super::{
    DamagedRecord,
    block::{Block, Record, joined_reads, record_checksum},
    edit::Edit,
    read::{Unreadable, unless_severed},
    successor,
};
use crate::{
    error::TableError,
    table::{Table, TableView, salvage::FoundRow},
};

/// The result of verifying a range of records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// The key at which to continue, or `None` at the end.
    pub next: Option<Bytes>,
    /// The number of bytes that were read.
    pub size_bytes: u64,
    /// The damaged records, in key order.
    pub damaged: Vec<DamagedRecord>,
}

impl TableView {
    /// Verifies about `size_bytes` of the records in segments, from the key `first` on, and at
    /// least one block. Bypasses all caches. Read errors count as damage.
    ///
    /// # Errors
    /// [`Damage`] when the table's own file is damaged, or the disk is gone.
    pub fn verify_records(&self, first: &[u8], size_bytes: usize) -> Result<Verified, Damage> {
        let mut verified = Verified::default();
        let mut blocks = Vec::new();
        for found in self.blocks(first)? {
            let (row_key, block) = found?;
            verified.size_bytes += block.size.max(1) as u64;
            blocks.push(block);
            if verified.size_bytes >= size_bytes as u64 {
                verified.next = Some(successor(&row_key));
                break;
            }
        }
        for (extent, run) in joined_reads(&blocks, Block::extent, size_bytes.saturating_mul(2)) {
            let from_start = |to: u64| usize::try_from(to - extent.offset).unwrap_or(usize::MAX);
            let whole = unless_severed(self.read_uncached(extent))?;
            for block in run {
                let data = match &whole {
                    Ok(whole) => Ok(whole.slice(from_start(block.offset).min(whole.len())..)),
                    // The combined read failed, so read each block separately to find the
                    // unreadable ones.
                    Err(_) => unless_severed(self.read_uncached(block.extent()))?,
                };
                let bytes = data.as_deref().unwrap_or_default();
                let is_damaged = |it: &Record<'_>| first <= it.key && it.value_in(bytes).is_none();
                let damaged = block.records().filter(is_damaged);
                verified
                    .damaged
                    .extend(damaged.map(|it| Unreadable::new(block, &it, &data).record));
            }
        }
        Ok(verified)
    }
}

/// Reads the records that a block's index row lists. The row itself may be damaged, but that cannot
/// make a wrong record look intact, because each record's checksum covers its key and value.
pub(in crate::table) fn salvage_block(
    row_key: &[u8],
    row: &[u8],
    files: &BTreeMap<u64, Box<dyn DiskFile>>,
) -> Vec<FoundRow> {
    let Some(block) = Block::decode(row_key, row) else { return Vec::new() };
    let read = |file: &dyn DiskFile| {
        let rest = usize::try_from(file.size().ok()?.saturating_sub(block.offset)).ok()?;
        file.read_vec(block.offset, block.size.min(rest)).ok()
    };
    let data =
        Bytes::from(files.get(&block.segment).and_then(|it| read(&**it)).unwrap_or_default());
    let found = |record: Record<'_>| {
        let bytes =
            data.slice(record.value.start.min(data.len())..record.value.end.min(data.len()));
        // Zeroes in a damaged row decode as an empty record, whose checksum is 0 too.
        let is_intact = !record.key.is_empty() && record.value_in(&data).is_some();
        (Bytes::copy_from_slice(record.key), bytes, is_intact)
    };
    block.records().map(found).collect()
}

impl Table {
    /// Durably replaces damaged records with `copies`, which are pairs of key and value, and
    /// returns how many were replaced. A copy is ignored if it does not match the stored checksum,
    /// or if its record is intact or removed. A block with a read error is replaced only if all of
    /// its records are supplied at once, because the error may be transient.
    ///
    /// # Errors
    /// The same as [`Table::migrate`].
    pub fn repair_records(&mut self, copies: &[(Bytes, Bytes)]) -> Result<usize, TableError> {
        let copies: Copies<'_> = copies.iter().map(|(key, value)| (&key[..], &value[..])).collect();
        let mut repaired_count = 0;
        self.write(self.applied, |table| {
            let view = table.view()?;
            let (plan, ()) = Edit::run(table, &view, |edit| {
                let mut done: Option<Bytes> = None;
                for key in copies.keys() {
                    if done.as_ref().is_none_or(|done| &done[..] < *key)
                        && let Some((row_key, block)) = view.blocks(key)?.next().transpose()?
                    {
                        done = Some(row_key.clone());
                        repaired_count += repair_block(edit, row_key, &block, &copies)?;
                    }
                }
                edit.list.head = edit.target;
                Ok(())
            })?;
            Ok(plan)
        })?;
        self.cleaning.damaged.clear();
        Ok(repaired_count)
    }
}

type Copies<'a> = BTreeMap<&'a [u8], &'a [u8]>;

/// Appends a new version of a block, if `copies` repair any of its damaged records. Records that
/// are still damaged keep their checksum, so they stay detectable.
fn repair_block(
    edit: &mut Edit<'_>,
    row_key: Bytes,
    block: &Block,
    copies: &Copies<'_>,
) -> Result<usize, Damage> {
    let data = unless_severed(edit.view.read_uncached(block.extent()))?;
    let bytes = data.as_deref().unwrap_or_default();
    let copy_of = |record: &Record<'_>| {
        copies.get(record.key).copied().filter(|copy| {
            copy.len() == record.value.len() && record_checksum(record.key, copy) == record.checksum
        })
    };
    let damaged = || block.records().filter(|record| record.value_in(bytes).is_none());
    let repaired_count = damaged().filter_map(|record| copy_of(&record)).count();
    // After a failed read, the old bytes may still be intact. Replace them only if every record has
    // a copy.
    if repaired_count == 0 || (data.is_err() && repaired_count < damaged().count()) {
        return Ok(0);
    }
    edit.remove_block(row_key, block);
    let mut padded = bytes.to_vec();
    padded.resize(block.size, 0);
    for record in block.records() {
        let value = copy_of(&record).unwrap_or_else(|| &padded[record.value.clone()]);
        edit.append(record.key, value, record.checksum)?;
    }
    edit.end_block();
    Ok(repaired_count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeroed_row_yields_no_intact_record() {
        let found = salvage_block(b"key", &[0; 12], &BTreeMap::new());
        assert_eq!(found, [(Bytes::new(), Bytes::new(), false)]);
    }
}
