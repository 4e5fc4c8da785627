//! Sums sizes by folder and by key, in bounded memory.
//!
//! Each folder depth has its own table, so millions of small folders cannot displace their parents.
//! Sizes are exact until a table is full. After that, the table keeps its heaviest names, and each
//! row states how many bytes it may lack. The total is always exact.

use std::cmp::Reverse;

use super::{
    Options,
    table::{Entry, Table},
};

/// Deeper folders count only towards their ancestors.
const DEPTH_MAX: usize = 8;

/// Longer keys are truncated, and longer folders count only towards their ancestors.
pub const NAME_SIZE_BYTES_MAX: usize = 1024;

/// The space that a folder or a key uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Size {
    /// The number of live keys.
    pub key_count: u64,
    /// The size of the live keys and their values.
    pub live_bytes: u64,
    /// The size of the overwritten and deleted versions that no compaction has removed yet.
    pub history_bytes: u64,
    /// An upper bound on the bytes that this size lacks. 0 if it is exact.
    pub uncounted_bytes_max: u64,
}

impl Size {
    /// The sum of the live and history bytes.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.live_bytes + self.history_bytes
    }

    fn of(entry: &Entry) -> Self {
        let Entry { stored_bytes, uncounted_bytes, live_bytes, key_count } = *entry;
        let history_bytes = stored_bytes.saturating_sub(live_bytes);
        let uncounted_bytes_max =
            (stored_bytes + uncounted_bytes).saturating_sub(live_bytes + history_bytes);
        Self { key_count, live_bytes, history_bytes, uncounted_bytes_max }
    }
}

/// A folder or a key, and its size.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Row<'a> {
    /// The key, or the folder's whole prefix.
    pub name: &'a [u8],
    /// Whether `name` is only the beginning of a long key.
    pub is_truncated: bool,
    /// The space that it uses.
    pub size: Size,
}

/// The sizes of the folders and keys under one prefix.
#[derive(Debug)]
pub struct Tally {
    options: Options,
    total: Entry,
    /// The folders, by their depth below the prefix.
    folders: [Table; DEPTH_MAX],
    /// The keys, ranked by the size of all their versions.
    keys: Table,
    /// The keys, ranked by their live size. Unlike `keys`, this ranking is always exact.
    live_keys: Table,
}

impl Tally {
    /// Creates an empty tally.
    #[must_use]
    pub fn new(options: &Options) -> Self {
        Self {
            options: options.clone(),
            total: Entry::default(),
            folders: Default::default(),
            keys: Table::default(),
            live_keys: Table::default(),
        }
    }

    /// Counts a retained version of a key, whether it is live or not. Any order is allowed.
    pub fn add_version(&mut self, key: &[u8], value_size_bytes: usize) {
        let size_bytes = (key.len() + value_size_bytes) as u64;
        self.total.stored_bytes += size_bytes;
        for (table, folder) in self.folders.iter_mut().zip(folders_of(&self.options, key)) {
            table.add(folder, size_bytes);
        }
        self.keys.add(name_of(key), size_bytes);
    }

    /// Marks a version as live, after [`Self::add_version`] has counted it.
    pub fn add_live(&mut self, key: &[u8], value_size_bytes: usize) {
        let size_bytes = (key.len() + value_size_bytes) as u64;
        let folders = self.folders.iter_mut().zip(folders_of(&self.options, key));
        let tables = folders.chain([(&mut self.keys, name_of(key))]);
        let entries = tables.filter_map(|(table, name)| table.entries.get_mut(name));
        for entry in entries.chain([&mut self.total]) {
            entry.live_bytes += size_bytes;
            entry.key_count += 1;
        }
        self.live_keys.add_unique(name_of(key), size_bytes);
    }

    /// The common prefix of all keys.
    #[must_use]
    pub fn prefix(&self) -> &[u8] {
        &self.options.prefix
    }

    /// The size of all keys.
    #[must_use]
    pub fn total(&self) -> Size {
        Size::of(&self.total)
    }

    /// Returns the size of a folder, or `None` if it was not measured or was too small to keep.
    #[must_use]
    pub fn folder(&self, prefix: &[u8]) -> Option<Size> {
        if prefix == self.prefix() {
            return Some(self.total());
        }
        self.folders.iter().find_map(|table| table.entries.get(prefix)).map(Size::of)
    }

    /// Returns the size of a key, or `None` if it was not measured or was too small to keep.
    #[must_use]
    pub fn key(&self, key: &[u8]) -> Option<Size> {
        let name = name_of(key);
        let size = self.keys.entries.get(name).map(Size::of).or_else(|| {
            let live_bytes = self.live_keys.entries.get(name)?.stored_bytes;
            let uncounted_bytes_max = self.keys.floor.saturating_sub(live_bytes);
            Some(Size { key_count: 1, live_bytes, history_bytes: 0, uncounted_bytes_max })
        })?;
        // A key's live size is exact, so it can lack only history.
        let other_history_bytes = self.total().history_bytes.saturating_sub(size.history_bytes);
        Some(Size {
            uncounted_bytes_max: size.uncounted_bytes_max.min(other_history_bytes),
            ..size
        })
    }

    /// The largest folders of any depth, largest first. Omits a folder whose whole content is in
    /// one subfolder.
    #[must_use]
    pub fn largest_folders(&self, count: usize) -> Vec<Row<'_>> {
        let entries = self.folders.iter().flat_map(|table| &table.entries);
        let mut rows: Vec<_> = entries.map(|(name, entry)| row(name, Size::of(entry))).collect();
        sort(&mut rows);
        // A folder with the same size as its parent follows it directly in this order.
        rows.dedup_by(|child, parent| {
            let is_whole = child.size == parent.size && child.name.starts_with(parent.name);
            if is_whole {
                *parent = *child;
            }
            is_whole
        });
        rows.truncate(count);
        rows
    }

    /// The largest keys including their history, largest first. They may have been deleted.
    #[must_use]
    pub fn largest_keys(&self, count: usize) -> Vec<Row<'_>> {
        let names = self.keys.entries.keys().chain(self.live_keys.entries.keys());
        let mut rows: Vec<_> = names.filter_map(|name| Some(row(name, self.key(name)?))).collect();
        sort(&mut rows);
        rows.dedup_by_key(|row| row.name);
        rows.truncate(count);
        rows
    }

    /// The largest folders and keys directly below `prefix`, largest first. They may have been
    /// deleted.
    #[must_use]
    pub fn largest_children(&self, prefix: &[u8], count: usize) -> Vec<Row<'_>> {
        let is_child = |name: &[u8]| {
            let is_separator = |byte: &u8| self.options.separators.contains(byte);
            name.strip_prefix(prefix).is_some_and(|rest| !rest.iter().any(is_separator))
        };
        let folders = self.folders.iter().flat_map(|table| &table.entries);
        // A folder's name ends with a separator.
        let folders = folders.filter(|(name, _)| is_child(&name[..name.len() - 1]));
        let mut rows: Vec<_> = folders.map(|(name, entry)| row(name, Size::of(entry))).collect();
        let keys = self.keys.entries.keys().chain(self.live_keys.entries.keys());
        let keys = keys.filter(|name| is_child(name));
        rows.extend(keys.filter_map(|name| Some(row(name, self.key(name)?))));
        sort(&mut rows);
        rows.dedup_by_key(|row| row.name);
        rows.truncate(count);
        rows
    }
}

/// The folders that contain `key` and lie below the prefix, outermost first.
fn folders_of<'a>(options: &'a Options, key: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let places = options.prefix.len()..key.len().min(NAME_SIZE_BYTES_MAX);
    places.filter(|at| options.separators.contains(&key[*at])).map(|at| &key[..=at])
}

/// A key's name in a table. One excess byte marks a truncated key.
fn name_of(key: &[u8]) -> &[u8] {
    &key[..key.len().min(NAME_SIZE_BYTES_MAX + 1)]
}

fn row(name: &[u8], size: Size) -> Row<'_> {
    Row { name, is_truncated: name.len() > NAME_SIZE_BYTES_MAX, size }
}

fn sort(rows: &mut [Row<'_>]) {
    rows.sort_unstable_by_key(|row| (Reverse(row.size.total_bytes()), row.name));
}
