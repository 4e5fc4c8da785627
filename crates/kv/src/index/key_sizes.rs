//! The total size of the live keys, which determines the disk space that deleting them takes.
//!
//! The runs do not store this total, and a start must not read them. So it is measured on request,
//! by one walk in slices, and kept up to date from then on.
//!
//! Invariant: `size_bytes` is the total size of the live keys before `next`.

use kvraft_base::{Damage, Records};

use super::Index;
use crate::types::{
    disk_cost,
    span::{Span, successor},
    work_budget::WorkBudget,
};

#[derive(Clone, Debug)]
pub(crate) struct KeySizes {
    /// The key at which measuring continues, or `None` once all keys are measured.
    next: Option<Vec<u8>>,
    pub(crate) size_bytes: u64,
}

impl Default for KeySizes {
    fn default() -> Self {
        Self { next: Some(Vec::new()), size_bytes: 0 }
    }
}

impl KeySizes {
    pub(crate) fn is_complete(&self) -> bool {
        self.next.is_none()
    }

    /// Records that a key was created (`delta` is 1) or deleted (-1).
    pub(super) fn on_change(&mut self, key: &[u8], delta: i8) {
        if self.next.as_deref().is_none_or(|next| key < next) {
            let change = i64::from(delta) * (key.len() as u64).cast_signed();
            self.size_bytes = self.size_bytes.saturating_add_signed(change);
        }
    }
}

impl Index {
    /// Continues measuring the live keys. Nothing changes on an error.
    pub(crate) fn measure_keys(
        &mut self,
        records: &dyn Records,
        budget: &mut WorkBudget,
    ) -> Result<(), Damage> {
        let Some(from) = &self.key_sizes.next else { return Ok(()) };
        let mut sizes = KeySizes { next: None, size_bytes: self.key_sizes.size_bytes };
        // Include the changes of a partially applied entry, as `on_change` does.
        let mut walk = self.walk(records, (Span::new(b"\0", b"\0"), from), i64::MAX, budget)?;
        while let Some((key, found)) = walk.next_key()? {
            budget.spend_entry(key.len());
            sizes.size_bytes += found.map_or(0, |_| key.len() as u64);
            if budget.is_spent() {
                sizes.next = Some(successor(key));
                break;
            }
        }
        self.key_sizes = sizes;
        Ok(())
    }

    /// The disk space that the memtables will take as runs. An index in memory takes none, because
    /// it moves to the disk only if there is space.
    pub(crate) fn unflushed_disk_bytes(&self) -> u64 {
        let sizes = self.memtables().map(|memtable| {
            disk_cost::index_entries(memtable.totals.change_count, memtable.keys_size_bytes as u64)
        });
        if self.disk.is_some() { sizes.sum() } else { 0 }
    }
}
