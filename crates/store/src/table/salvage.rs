//! Reads what is intact of a damaged table, without redb and without changing any file.
//!
//! The children of a damaged branch page are still followed, because each has its own checksum.
//!
//! Invariant: a row is returned only if a checksum covers it. Unverified bytes are used only to
//! find other pages and records, and to name what is lost.

use std::{collections::BTreeMap, iter::Peekable, ops::ControlFlow};

use bytes::Bytes;
use kvraft_base::{
    Damage, Disk, DiskFile, META_APPLIED, Position, Reader, Records, RowVisitor, TableId,
};
use redb::TableHandle as _;

use super::{
    blocks::DamagedFile,
    changes::RowTable,
    pages::{self, DEPTH_MAX, PageNumber},
    records::salvage_block,
    set_aside::{Generation, SetAside},
};
use crate::{
    directory::binding::Binding,
    error::{TableError, found},
};

/// A part of a table that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// A damaged row. The corruption may be in `key` as well as in `remains`.
    Row {
        /// The row's table.
        table: TableId,
        /// The row's key.
        key: Bytes,
        /// The bytes found in place of the value.
        remains: Bytes,
    },
    /// A damaged page that is needed to find rows, such as a B-tree branch. The rows that it refers
    /// to may be missing without being reported as [`Loss::Row`].
    Page {
        /// The table, or `None` for the list of tables.
        table: Option<TableId>,
    },
}

/// A row's key and bytes, and whether they are intact.
pub(super) type FoundRow = (Bytes, Bytes, bool);

/// Returns whether a key and its value are valid in a table. A value in a segment is not passed.
type RowCheck = dyn Fn(TableId, &[u8], Option<&[u8]>) -> bool;

#[derive(Debug)]
struct Leaf {
    page: PageNumber,
    /// An upper bound on this leaf's keys: its last key or, if it is damaged, the last key of the
    /// next intact leaf. `None` if no intact leaf follows a damaged one.
    bound: Option<Bytes>,
}

/// The readable rows of a table. Derived rows, in [`TableId::Index`], are left out.
#[derive(Debug, Default)]
pub struct SalvagedTable {
    file: Option<DamagedFile>,
    segments: BTreeMap<u64, Box<dyn DiskFile>>,
    /// The leaves of each redb table in key order, by [`RowTable::number`].
    leaves: BTreeMap<usize, Vec<Leaf>>,
    damaged_pages: Vec<Loss>,
}

impl SalvagedTable {
    /// Opens whichever has the newest state: `table`, or one that a rebuild has set aside. With an
    /// `owner`, a table that is bound to another one counts as missing.
    pub(crate) fn open_newest(disk: &dyn Disk, owner: Option<Binding>) -> Result<Self, TableError> {
        let set_aside = SetAside::list(disk)?;
        let index = |table: &Self| table.applied().map(|applied| applied.index);
        let mut newest: Option<Self> = None;
        for generation in set_aside.generations().chain([Generation::CURRENT]) {
            let table = Self::open(disk, &set_aside, generation, owner)?;
            let is_worse = |earlier: &Self| match index(&table) {
                Some(own) => Some(own) < index(earlier),
                None => !table.has_records(),
            };
            if !newest.as_ref().is_some_and(is_worse) {
                newest = Some(table);
            }
        }
        Ok(newest.unwrap_or_default())
    }

    /// Opens `table`, if it is behind this one, as it is during a rebuild.
    pub(crate) fn open_rebuilt(
        &self,
        disk: &dyn Disk,
        owner: Option<Binding>,
    ) -> Result<Option<Self>, TableError> {
        let set_aside = SetAside::list(disk)?;
        if set_aside.is_empty() {
            return Ok(None);
        }
        let current = Self::open(disk, &set_aside, Generation::CURRENT, owner)?;
        let is_behind = current.applied().is_some() && current.applied() < self.applied();
        Ok(is_behind.then_some(current))
    }

    /// Whether every row and page is readable. Reads the whole table.
    pub(crate) fn is_intact(&self) -> bool {
        let mut is_intact = true;
        self.for_each_loss(&mut |_| is_intact = false);
        is_intact
    }

    fn has_records(&self) -> bool {
        let tables = [RowTable::State(TableId::Records), RowTable::Blocks];
        tables.iter().any(|table| self.leaves.get(&table.number()).is_some_and(|it| !it.is_empty()))
    }

    fn open(
        disk: &dyn Disk,
        set_aside: &SetAside,
        generation: Generation,
        owner: Option<Binding>,
    ) -> Result<Self, TableError> {
        let path = &generation.table_path();
        let file = found(disk.open(path))?.map(|file| DamagedFile::open(file, path));
        let is_own = |file: &DamagedFile| match file.binding.zip(owner) {
            Some((binding, owner)) if generation == Generation::CURRENT => binding.matches(owner),
            Some((binding, owner)) => binding.shares_directory(owner),
            None => true,
        };
        let mut table = Self {
            file: file.transpose()?.flatten().filter(is_own),
            segments: set_aside.open_segments(disk, generation)?,
            ..Self::default()
        };
        let Some(root) = table.file.as_ref().and_then(|file| file.header.user_root) else {
            table.damaged_pages.push(Loss::Page { table: None });
            return Ok(table);
        };
        let catalog = table.find_leaves(root, None, true);
        let definitions: Vec<_> = table.rows_of(&catalog).collect();
        for (name, definition, _) in definitions {
            let is_named = |it: &RowTable| it.definition().name().as_bytes() == name;
            let kind = RowTable::all().find(is_named);
            let root = pages::table_root(&definition);
            let (kind, root, id) = match kind.zip(root) {
                Some((RowTable::State(TableId::Index) | RowTable::Segments, _)) | None => continue,
                Some((kind @ RowTable::State(id), root)) => (kind, root, id),
                Some((kind @ RowTable::Blocks, root)) => (kind, root, TableId::Records),
            };
            let leaves = table.find_leaves(root, Some(id), kind == RowTable::Blocks);
            table.leaves.insert(kind.number(), leaves);
        }
        Ok(table)
    }

    /// Lists the leaves of a tree, and records its damaged pages. A damaged leaf is recorded only
    /// if it has no recognizable rows, or if its rows are needed to find other rows
    /// (`locates_rows`).
    fn find_leaves(
        &mut self,
        root: PageNumber,
        table: Option<TableId>,
        locates_rows: bool,
    ) -> Vec<Leaf> {
        let mut leaves = Vec::<Leaf>::new();
        let mut stack = vec![(root, 0)];
        // The number of visits is bounded, because a damaged branch may point anywhere.
        let visit_count_max = self.file.as_ref().map_or(0, DamagedFile::block_count) + 1;
        for _ in 0..visit_count_max {
            let Some((page, depth)) = stack.pop() else { break };
            let (bytes, is_intact) = self.read_page(page);
            let children = if depth < DEPTH_MAX { pages::children(&bytes) } else { None };
            let last = pages::rows(&bytes).last().map(|(key, _)| Bytes::copy_from_slice(key));
            let loss = Loss::Page { table };
            if !is_intact && (last.is_none() || locates_rows) && !self.damaged_pages.contains(&loss)
            {
                self.damaged_pages.push(loss);
            }
            stack.extend(children.into_iter().flatten().rev().map(|child| (child, depth + 1)));
            leaves.extend(last.map(|last| Leaf { page, bound: is_intact.then_some(last) }));
        }
        fill_bounds(&mut leaves);
        leaves
    }

    /// Drops the leaves whose first row cannot belong to their table. A damaged page can point to
    /// an intact leaf of any other table, and only the caller knows the formats of the rows.
    pub fn drop_foreign_leaves(&mut self, belongs: &RowCheck) {
        if self.damaged_pages.is_empty() {
            return;
        }
        for kind in RowTable::all() {
            let Some(mut leaves) = self.leaves.remove(&kind.number()) else { continue };
            leaves.retain_mut(|leaf| {
                let (page, is_intact) = self.read_page(leaf.page);
                if !is_intact {
                    leaf.bound = None;
                    return true;
                }
                pages::rows(&page).next().is_none_or(|(key, row)| match kind {
                    RowTable::State(table) => belongs(table, key, Some(row)),
                    RowTable::Blocks | RowTable::Segments => belongs(TableId::Records, key, None),
                })
            });
            fill_bounds(&mut leaves);
            self.leaves.insert(kind.number(), leaves);
        }
    }

    fn read_page(&self, page: PageNumber) -> (Bytes, bool) {
        self.file.as_ref().map(|file| file.read_page(page)).unwrap_or_default()
    }

    fn rows_of<'a>(&'a self, leaves: &'a [Leaf]) -> impl Iterator<Item = FoundRow> + 'a {
        leaves.iter().flat_map(|leaf| {
            let (page, is_intact) = self.read_page(leaf.page);
            let row = |(key, value)| (page.slice_ref(key), page.slice_ref(value), is_intact);
            pages::rows(&page).map(row).collect::<Vec<_>>()
        })
    }

    /// The rows of a redb table, starting with the leaf that may hold `first`.
    fn rows_near(&self, table: RowTable, first: &[u8]) -> impl Iterator<Item = FoundRow> + use<'_> {
        let leaves = self.leaves.get(&table.number()).map_or(&[][..], Vec::as_slice);
        let is_before = |leaf: &Leaf| leaf.bound.as_ref().is_some_and(|bound| &bound[..] < first);
        self.rows_of(&leaves[leaves.partition_point(is_before)..])
    }

    /// The records in segments, starting with the block that may hold `first`.
    fn segment_records<'a>(&'a self, first: &'a [u8]) -> impl Iterator<Item = FoundRow> + 'a {
        let blocks = self.rows_near(RowTable::Blocks, first);
        let blocks = blocks.filter(move |(key, _, is_intact)| !is_intact || &key[..] >= first);
        blocks.flat_map(|(key, row, _)| salvage_block(&key, &row, &self.segments))
    }

    /// The applied position, if its row is intact.
    #[must_use]
    pub fn applied(&self) -> Option<Position> {
        let row = self.read(TableId::Meta, META_APPLIED).ok()??;
        Position::decode(&mut Reader::new(row)).ok()
    }

    /// Reads the whole table, and reports everything that is lost.
    pub fn for_each_loss(&self, report: &mut dyn FnMut(Loss)) {
        self.damaged_pages.iter().cloned().for_each(&mut *report);
        let plain = TableId::ALL.into_iter().flat_map(|table| {
            self.rows_near(RowTable::State(table), &[]).map(move |row| (table, row))
        });
        let rows = plain.chain(self.segment_records(&[]).map(|row| (TableId::Records, row)));
        for (table, (key, remains, _)) in rows.filter(|(_, (_, _, is_intact))| !is_intact) {
            report(Loss::Row { table, key, remains });
        }
    }
}

/// Gives each leaf without a bound that of the next one.
fn fill_bounds(leaves: &mut [Leaf]) {
    let mut next = None;
    for leaf in leaves.iter_mut().rev() {
        next = leaf.bound.take().or(next);
        leaf.bound.clone_from(&next);
    }
}

/// Takes the row with the smaller key from two sorted sequences.
fn next_of<A, B>(left: &mut Peekable<A>, right: &mut Peekable<B>) -> Option<FoundRow>
where
    A: Iterator<Item = FoundRow>,
    B: Iterator<Item = FoundRow>,
{
    let other = right.peek();
    left.next_if(|row| other.is_none_or(|other| row.0 < other.0)).or_else(|| right.next())
}

impl Records for SalvagedTable {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        let mut value = None;
        self.scan(table, key, None, &mut |found, row| {
            value = (found == key).then(|| Bytes::copy_from_slice(row));
            ControlFlow::Break(())
        })?;
        Ok(value)
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        let is_wanted = |(key, _, is_intact): &FoundRow| *is_intact && &key[..] >= first;
        let mut plain = self.rows_near(RowTable::State(table), first).filter(is_wanted).peekable();
        let in_segments = (table == TableId::Records).then(|| self.segment_records(first));
        let mut in_segments = in_segments.into_iter().flatten().filter(is_wanted).peekable();
        let mut last: Option<Bytes> = None;
        while let Some((key, value, _)) = next_of(&mut plain, &mut in_segments) {
            // Skip keys that are out of order. They come from a stale leaf that a damaged branch
            // page points to.
            if last.as_ref().is_some_and(|last| key <= *last) {
                continue;
            }
            if end.is_some_and(|end| end <= &key[..]) || visit(&key, &value).is_break() {
                break;
            }
            last = Some(key);
        }
        Ok(())
    }
}
