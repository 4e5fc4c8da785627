//! Replaces a damaged table with an empty one, and keeps its files for salvage.
//!
//! The files get the extension `.damaged`, or `.damaged.2` and so on while earlier ones exist.
//!
//! Invariants:
//! - a rename never overwrites a file that may hold data, and a removal needs a [`Replacement`];
//! - the journal is not modified, so votes and acknowledgements remain valid;
//! - a replacement can be interrupted at any point and repeated.

use std::{cell::OnceCell, collections::BTreeMap};

use kvraft_base::{Damage, Disk, DiskError, DiskFile};

use super::{
    TABLE_PATH, TABLE_TEMP_PATH,
    records::files,
    resume::remove_partial,
    temp::{begin_temp, close_temp, publish_temp, remove_temp},
};
use crate::{
    directory::{replacement::Replacement, table_files::clear_damage_markers},
    error::{OpenError, TableError, found},
};

const EXTENSION: &str = "damaged";

/// Bounds the space used if a disk damages each new table before a peer has filled it.
const TABLE_COUNT_MAX: usize = 16;

/// The position of a table in the order of all tables that a directory has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Generation(u32);

impl Generation {
    const FIRST: Self = Self(1);
    /// The table in use.
    pub(super) const CURRENT: Self = Self(u32::MAX);

    fn parse(extension: &str) -> Option<Self> {
        let generation = match extension.strip_prefix(EXTENSION)? {
            "" => Self::FIRST,
            suffix => Self(suffix.strip_prefix('.')?.parse::<u16>().ok()?.into()),
        };
        (generation.extension() == extension).then_some(generation)
    }

    fn of_table(name: &str) -> Option<Self> {
        Self::parse(name.strip_prefix(TABLE_PATH)?.strip_prefix('.')?)
    }

    fn extension(self) -> String {
        match self {
            Self::FIRST => EXTENSION.to_owned(),
            Self(number) => format!("{EXTENSION}.{number}"),
        }
    }

    pub(super) fn table_path(self) -> String {
        match self {
            Self::CURRENT => TABLE_PATH.to_owned(),
            _ => format!("{TABLE_PATH}.{}", self.extension()),
        }
    }

    fn segment_path(self, number: u64) -> String {
        match self {
            Self::CURRENT => files::path(number),
            _ => files::path_with(number, &self.extension()),
        }
    }
}

/// Whether a rebuild gives a table this name.
pub(crate) fn is_table_name(name: &str) -> bool {
    Generation::of_table(name).is_some()
}

/// Whether a record segment has this name, before or after a rebuild.
pub(crate) fn is_segment_name(name: &str) -> bool {
    let Some((_, extension)) = files::parse_name(name) else { return false };
    extension == files::EXTENSION || Generation::parse(&extension).is_some()
}

/// The tables and record segments that rebuilds have set aside, each in ascending order.
#[derive(Debug, Default)]
pub struct SetAside {
    tables: Vec<Generation>,
    segments: Vec<(Generation, u64)>,
    /// The result of [`SetAside::size_bytes`], until a file is removed.
    size_bytes: OnceCell<u64>,
}

impl SetAside {
    /// Lists the files of a data directory that were set aside.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn list(disk: &dyn Disk) -> Result<Self, DiskError> {
        let of_table = |name: &String| Generation::of_table(name);
        let mut tables: Vec<_> = disk.list("")?.iter().filter_map(of_table).collect();
        tables.sort_unstable();
        let of_segment =
            |(number, extension): (u64, String)| Some((Generation::parse(&extension)?, number));
        let mut segments: Vec<_> =
            files::list_all(disk)?.into_iter().filter_map(of_segment).collect();
        segments.sort_unstable();
        Ok(Self { tables, segments, size_bytes: OnceCell::new() })
    }

    /// Whether there is no such file.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty() && self.segments.is_empty()
    }

    /// A lower bound on the space that [`SetAside::remove_all`] would free. The first call reads
    /// the tables.
    #[must_use]
    pub fn size_bytes(&self, disk: &dyn Disk) -> u64 {
        *self.size_bytes.get_or_init(|| {
            let tables = self.tables.iter().flat_map(|it| disk.open(&it.table_path()));
            let table_sizes = tables.map(|file| written_bytes(&*file));
            let paths = self.segments.iter().map(|(it, number)| it.segment_path(*number));
            let segment_sizes = paths.flat_map(|path| disk.open(&path)?.size());
            table_sizes.chain(segment_sizes).sum()
        })
    }

    /// Whether [`SetAside::remove_older`] would remove a table.
    #[must_use]
    pub fn has_older(&self) -> bool {
        self.tables.len() > 1
    }

    /// Removes all but the last table, which an operator may want to inspect.
    ///
    /// # Errors
    /// When a sync fails.
    pub fn remove_older(&mut self, disk: &dyn Disk, proof: Replacement) -> Result<(), DiskError> {
        let last = self.tables.last().copied().unwrap_or(Generation::FIRST);
        self.remove_before(disk, last, proof)
    }

    /// Removes all files, to free space.
    ///
    /// # Errors
    /// When a sync fails.
    pub fn remove_all(&mut self, disk: &dyn Disk, proof: Replacement) -> Result<(), DiskError> {
        self.remove_before(disk, Generation::CURRENT, proof)
    }

    fn remove_before(
        &mut self,
        disk: &dyn Disk,
        end: Generation,
        _: Replacement,
    ) -> Result<(), DiskError> {
        self.size_bytes.take();
        let tables = self.tables.extract_if(.., |generation| *generation < end);
        remove_files(disk, "", tables.map(Generation::table_path))?;
        let segments = self.segments.extract_if(.., |(generation, _)| *generation < end);
        let paths = segments.map(|(generation, number)| generation.segment_path(number));
        remove_files(disk, files::DIR, paths)
    }

    pub(super) fn generations(&self) -> impl Iterator<Item = Generation> {
        self.tables.iter().copied()
    }

    /// The path of the last segment with each number.
    pub(super) fn newest_segments(&self) -> BTreeMap<u64, String> {
        let paths = self.segments.iter();
        paths.map(|(generation, number)| (*number, generation.segment_path(*number))).collect()
    }

    /// Opens every segment that the table of this generation may list.
    ///
    /// An interrupted rebuild leaves a table's segments in a later generation, and an operator who
    /// renames a table back leaves them in an earlier one. So the nearest later one is preferred.
    pub(super) fn open_segments(
        &self,
        disk: &dyn Disk,
        own: Generation,
    ) -> Result<BTreeMap<u64, Box<dyn DiskFile>>, DiskError> {
        let current = files::list(disk)?.into_iter().map(|number| (Generation::CURRENT, number));
        let mut chosen = BTreeMap::new();
        for (generation, number) in self.segments.iter().copied().chain(current) {
            if chosen.get(&number).is_none_or(|earlier| *earlier < own) {
                chosen.insert(number, generation);
            }
        }
        let open = |(number, generation): (u64, Generation)| {
            Ok((number, disk.open(&generation.segment_path(number))?))
        };
        chosen.into_iter().map(open).collect()
    }

    /// A generation after that of every table, in which none of these segment numbers is taken.
    fn next_generation(&self, numbers: &[u64]) -> Generation {
        let taken = self.segments.iter().filter(|(_, number)| numbers.contains(number));
        let last = taken.map(|(generation, _)| generation).chain(&self.tables).max();
        last.map_or(Generation::FIRST, |last| Generation(last.0 + 1))
    }
}

/// The size of a file without its blank blocks, which may be holes that take no space.
fn written_bytes(file: &dyn DiskFile) -> u64 {
    let mut block = [0; 4096];
    let block_bytes = block.len() as u64;
    let mut size_bytes = 0;
    for number in 0..file.size().unwrap_or(0) / block_bytes {
        let is_read = file.read_at(number * block_bytes, &mut block).is_ok();
        if is_read && block.iter().any(|byte| *byte != 0) {
            size_bytes += block_bytes;
        }
    }
    size_bytes
}

/// A file that cannot be removed stays, which is harmless. Only a failed sync is an error.
fn remove_files(
    disk: &dyn Disk,
    dir: &str,
    paths: impl Iterator<Item = String>,
) -> Result<(), DiskError> {
    let mut has_removed = false;
    for path in paths {
        has_removed |= disk.remove(&path).is_ok();
    }
    // Some file systems free the space only after this sync.
    if has_removed { disk.sync_dir(dir) } else { Ok(()) }
}

/// Sets the table and its segments aside, and creates an empty table. Returns the table's new path,
/// or `None` if neither existed. With a proof, they are deleted if the empty table does not fit.
pub(crate) fn replace_table(
    disk: &dyn Disk,
    damage: &Damage,
    replacement: Option<Replacement>,
) -> Result<Option<String>, OpenError> {
    let mut earlier = SetAside::list(disk)?;
    if let Some(proof) = replacement {
        // Without a table, the earlier files may be those of an interrupted attempt.
        if found(disk.open(TABLE_PATH))?.is_some() {
            earlier.remove_all(disk, proof)?;
        }
    } else if earlier.tables.len() >= TABLE_COUNT_MAX {
        let detail = format!(
            "{damage}; {TABLE_COUNT_MAX} tables in a row were damaged: replace this disk, and add \
             the server again as a new member"
        );
        return Err(OpenError::Damaged { path: TABLE_PATH.into(), detail });
    }
    // The empty table comes first, so that a full disk leaves every file as it is.
    let path = match (prepare_empty_table(disk), replacement) {
        (Ok(()), _) => rename_files(disk)?,
        (Err(TableError::Damage(Damage::Disk(error))), None) if error.is_out_of_space() => {
            return Err(OpenError::NoSpaceToRebuild {
                detail: damage.to_string(),
                error: error.into(),
            });
        }
        (Err(TableError::Damage(Damage::Disk(error))), Some(proof)) if error.is_out_of_space() => {
            let path = rename_files(disk)?;
            SetAside::list(disk)?.remove_all(disk, proof)?;
            prepare_empty_table(disk)?;
            path
        }
        (Err(error), _) => return Err(error.into()),
    };
    // A missing table also causes a rebuild, so the markers can be removed now.
    clear_damage_markers(disk)?;
    publish_temp(disk)?;
    Ok(path)
}

fn prepare_empty_table(disk: &dyn Disk) -> Result<(), TableError> {
    let closed = close_temp(disk, begin_temp(disk, TABLE_TEMP_PATH)?);
    if let Err(TableError::Damage(Damage::Disk(error))) = &closed
        && error.is_out_of_space()
    {
        remove_temp(disk, TABLE_TEMP_PATH)?;
    }
    closed
}

fn rename_files(disk: &dyn Disk) -> Result<Option<String>, DiskError> {
    // A partly received snapshot cannot resume once its segments are renamed. Its sender has it.
    remove_partial(disk)?;
    let numbers = files::list(disk)?;
    let generation = SetAside::list(disk)?.next_generation(&numbers);
    let has_table = found(disk.rename(TABLE_PATH, &generation.table_path()))?.is_some();
    // Otherwise a crash could persist only the later rename of the empty table, over this one.
    disk.sync_dir("")?;
    for number in &numbers {
        disk.rename(&files::path(*number), &generation.segment_path(*number))?;
    }
    if !numbers.is_empty() {
        disk.sync_dir(files::DIR)?;
    }
    Ok((has_table || !numbers.is_empty()).then(|| generation.table_path()))
}
