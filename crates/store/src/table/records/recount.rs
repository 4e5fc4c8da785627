//! Recounts the space that a table tracks incrementally, for the simulator.

use std::{collections::BTreeMap, ops::ControlFlow};

use kvraft_base::Damage;

use crate::table::{Table, changes::RowTable, space::row_space};

impl Table {
    /// Each counter's name, its value, and a recount that reads all rows.
    ///
    /// # Errors
    /// [`Damage`].
    pub fn recount(&self) -> Result<Vec<(&'static str, u64, u64)>, Damage> {
        let view = self.view()?;
        let mut rows_bytes = 0;
        for table in RowTable::all() {
            view.scan_rows(table, &[], None, &mut |key, value| {
                rows_bytes += row_space(key.len() + value.len());
                ControlFlow::Continue(())
            })?;
        }
        let mut counters = vec![("the space of the rows", self.space.0, rows_bytes)];
        let Some(list) = self.segments.as_ref().filter(|list| list.is_used()) else {
            return Ok(counters);
        };
        let mut live = BTreeMap::<u64, (u64, u64)>::new();
        for row in view.blocks(&[])? {
            let (_, block) = row?;
            let (count, bytes) = live.entry(block.segment).or_default();
            *count += block.record_count() as u64;
            *bytes += block.records().map(|record| record.value.len() as u64).sum::<u64>();
        }
        let mut total = self.file_space();
        total.in_use_bytes += live.values().map(|(_, bytes)| bytes).sum::<u64>();
        for (number, segment) in &list.segments {
            let (count, bytes) = live.remove(number).unwrap_or_default();
            counters.push(("a segment's number of records", segment.live_count, count));
            counters.push(("a segment's live size", segment.live_bytes, bytes));
            total.size_bytes += segment.length;
        }
        counters.push(("the table's size", self.space().size_bytes, total.size_bytes));
        counters.push(("the space in use", self.space().in_use_bytes, total.in_use_bytes));
        Ok(counters)
    }
}
