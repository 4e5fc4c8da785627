//! Prepares one commit: appends values to segments, and collects the row changes that publish them.
//!
//! Invariant: an edit changes nothing that the last commit refers to, so it can be dropped.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;
use kvraft_base::{Damage, DiskError};

use super::{
    Segment, SegmentList, Sizes,
    appender::{Appender, Caching},
    block::Block,
    files::{self, Files},
};
use crate::table::{
    Table, TableView,
    changes::{RowChange, RowTable},
};

/// The content of one commit.
#[derive(Debug, Default)]
pub(in crate::table) struct Plan {
    pub(in crate::table) changes: Vec<RowChange>,
    /// The segment list after the commit, and the open files of both that list and the previous
    /// one.
    pub(in crate::table) segments: Option<(SegmentList, Arc<Files>)>,
    /// The segments that the commit drops.
    pub(in crate::table) dropped: Vec<u64>,
}

impl From<Vec<RowChange>> for Plan {
    fn from(changes: Vec<RowChange>) -> Self {
        Self { changes, ..Self::default() }
    }
}

pub(super) struct Edit<'a> {
    /// The table as committed before this edit.
    pub(super) view: &'a TableView,
    pub(super) list: SegmentList,
    pub(super) changes: Vec<RowChange>,
    /// The segment to append to. The caller stores it, so that the next edit continues there.
    pub(super) target: Option<u64>,
    table: &'a Table,
    sizes: Sizes,
    files: Arc<Files>,
    created: Vec<u64>,
    /// The segments whose rows have changed.
    touched: BTreeSet<u64>,
    /// The blocks from which this edit has removed records, by row key.
    thinned: BTreeMap<Bytes, Block>,
    /// Whether an existing block's index row has changed, so that the commit must increase the
    /// epoch.
    is_new_epoch: bool,
    output: Option<Appender>,
}

impl<'a> Edit<'a> {
    /// Runs `fill` and makes its appends durable. If the disk is full, new files are removed.
    pub(super) fn run<T>(
        table: &'a Table,
        view: &'a TableView,
        fill: impl FnOnce(&mut Self) -> Result<T, Damage>,
    ) -> Result<(Plan, T), Damage> {
        let list = table.segments.clone().unwrap_or_default();
        let mut edit = Self {
            view,
            target: list.head,
            list,
            changes: Vec::new(),
            table,
            sizes: table.sizes,
            files: table.store.segments.files().clone().unwrap_or_default(),
            created: Vec::new(),
            touched: BTreeSet::new(),
            thinned: BTreeMap::new(),
            is_new_epoch: false,
            output: None,
        };
        match fill(&mut edit).and_then(|result| Ok((result, edit.sync()?))) {
            Ok((result, ())) => Ok((edit.into_plan(), result)),
            Err(Damage::Disk(error)) if error.is_out_of_space() => {
                files::remove(&*table.store.disk, &edit.created)?;
                Err(error.into())
            }
            Err(damage) => Err(damage),
        }
    }

    /// Appends a record. Within a block, keys must ascend and no other block may lie between them.
    pub(super) fn append(&mut self, key: &[u8], value: &[u8], checksum: u32) -> Result<(), Damage> {
        if self.output.as_ref().is_some_and(|output| output.is_block_full(value.len())) {
            self.end_block();
        }
        self.prepare_output()?;
        let output = self.output.as_mut().expect("`prepare_output` opens a segment");
        Ok(output.append(key, value, checksum)?)
    }

    /// Completes the current block, if there is one.
    pub(super) fn end_block(&mut self) {
        let Some((row_key, block)) = self.output.as_mut().and_then(Appender::end_block) else {
            return;
        };
        if self.list.state.boundary < row_key {
            self.list.state.boundary = row_key.clone();
        }
        let change = self.segment(block.segment).add_block(&block, row_key);
        self.changes.push(change);
    }

    /// Continues the target segment on a fresh sector, or starts a new one.
    fn prepare_output(&mut self) -> Result<(), DiskError> {
        let limit = self.sizes.segment_bytes;
        // A block never spans two segments.
        let continues =
            |output: &Appender| !output.is_segment_full() || output.last_key().is_some();
        if self.output.as_ref().is_some_and(continues) {
            return Ok(());
        }
        self.close_output()?;
        let continued = self.target.and_then(|number| {
            let length = self.list.segments.get(&number)?.length;
            // A torn write must not damage a sector that holds committed records.
            let end = length.next_multiple_of(self.sizes.sector_bytes());
            if end >= limit {
                return None;
            }
            Some((number, Arc::clone(self.files.get(&number)?), end))
        });
        let (number, file, end) = match continued {
            Some(continued) => continued,
            None => {
                let disk = &*self.table.store.disk;
                let number_min = self.list.state.next_number;
                let (number, file) = files::create(disk, number_min, self.files.is_empty())?;
                self.list.state.next_number = number + 1;
                self.created.push(number);
                Arc::make_mut(&mut self.files).insert(number, Arc::clone(&file));
                (number, file, 0)
            }
        };
        self.target = Some(number);
        self.output = Some(Appender::new(self.sizes, Caching::Keep, number, file, end));
        Ok(())
    }

    fn close_output(&mut self) -> Result<(), DiskError> {
        self.output.take().map_or(Ok(()), Appender::sync)
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        self.end_block();
        self.close_output()?;
        if !self.created.is_empty() {
            self.table.store.disk.sync_dir(files::DIR)?;
        }
        Ok(())
    }

    /// Removes a record from its block, without reading its value. Returns whether it was in one.
    pub(super) fn remove(&mut self, key: &[u8]) -> Result<bool, Damage> {
        if &self.list.state.boundary[..] < key {
            return Ok(false);
        }
        let remove_from = |block: &mut Block| Some((block.segment, block.remove(key)?));
        let bounds = (Bound::Included(key), Bound::Unbounded);
        // The view does not show this edit's removals, so a block in `thinned` takes precedence.
        let nearest = self.thinned.range_mut::<[u8], _>(bounds).next();
        let mut removed = nearest.and_then(|(_, block)| remove_from(block));
        if removed.is_none()
            && let Some((row_key, mut block)) = self.view.blocks(key)?.next().transpose()?
            && !self.thinned.contains_key(&row_key)
        {
            removed = remove_from(&mut block);
            if removed.is_some() {
                self.thinned.insert(row_key, block);
            }
        }
        if let Some((number, size)) = removed {
            self.release(number, size);
        }
        Ok(removed.is_some())
    }

    /// Removes a whole block, before its records are appended elsewhere.
    pub(super) fn remove_block(&mut self, row_key: Bytes, block: &Block) {
        for record in block.records() {
            self.release(block.segment, record.value.len());
        }
        self.changes.push(RowChange::delete(RowTable::Blocks, row_key));
    }

    fn release(&mut self, number: u64, size: usize) {
        let segment = self.segment(number);
        segment.live_bytes = segment.live_bytes.saturating_sub(size as u64);
        segment.live_count = segment.live_count.saturating_sub(1);
        self.is_new_epoch = true;
    }

    fn segment(&mut self, number: u64) -> &mut Segment {
        self.touched.insert(number);
        self.list.segments.entry(number).or_default()
    }

    fn into_plan(self) -> Plan {
        let Self { mut list, mut changes, files, .. } = self;
        for (key, block) in self.thinned {
            let value = (block.record_count() > 0).then(|| block.encode(&key));
            changes.push(RowChange { table: RowTable::Blocks, key, value });
        }
        let mut dropped = Vec::new();
        for number in &self.touched {
            let segment = &list.segments[number];
            let value = (segment.live_count > 0).then(|| segment.encode());
            if value.is_none() {
                list.segments.remove(number);
                dropped.push(*number);
            }
            let key = Bytes::copy_from_slice(&number.to_be_bytes());
            changes.push(RowChange { table: RowTable::Segments, key, value });
        }
        if !self.touched.is_empty() {
            list.state.epoch += u64::from(self.is_new_epoch);
            changes.push(list.state.to_change());
        }
        Plan { changes, segments: self.table.segments.as_ref().map(|_| (list, files)), dropped }
    }
}
