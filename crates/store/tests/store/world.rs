//! A workload over a whole data directory and a model of what must survive it.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvraft_base::{
    Checkpoint, ClusterId, Disk, DiskError, Entry, EntryKind, HardState, Index, META_APPLIED,
    MemberId, Members, Position, Prng, Records, TableId, TableOp, Term, Write, WriteId, Writer,
};
use kvraft_simdisk::SimDisk;
use kvraft_store::{
    Export, Identity, Import, Journal, OpenError, Opened, Options, RetentionBounds, Table,
    TableError, format, open,
};

use crate::disk::{DiskExt, Loss, new_disk};

pub(crate) const OPTIONS: Options = Options {
    segment_size_bytes: 4096,
    record_segment_size_bytes: 2048,
    record_buffer_size_bytes: 64 * 1024,
    retained_size_bytes: 0,
    reserve_size_bytes: 0,
    quota_size_bytes: 0,
    cache_size_bytes: 1024 * 1024,
    quick_repair_from_bytes: 0,
    accepts_lost_end: false,
    accepts_damaged_table: false,
    rewrite_from_bytes: u64::MAX,
};

pub(crate) fn identity() -> Identity {
    let members = Members::new([MemberId(1), MemberId(2), MemberId(3)]).unwrap();
    Identity { cluster: ClusterId(77), member: MemberId(1), members, directory: 5 }
}

pub(crate) fn formatted() -> SimDisk {
    let disk = new_disk();
    format(&disk, &identity()).unwrap();
    disk
}

pub(crate) fn opened(disk: &SimDisk) -> Opened {
    open(disk, &OPTIONS, None).unwrap()
}

pub(crate) type Failed = Box<dyn std::error::Error>;

pub(crate) fn open_error(disk: &SimDisk) -> OpenError {
    open(disk, &OPTIONS, None).unwrap_err()
}

pub(crate) fn position(term: u64, index: u64) -> Position {
    Position::new(Term(term), Index(index))
}

pub(crate) fn key(index: u64) -> Bytes {
    Bytes::copy_from_slice(&index.to_be_bytes())
}

pub(crate) fn entry(term: u64, index: u64, size: usize) -> Entry {
    let mut payload = format!("{index}@{term} ").into_bytes();
    payload.resize(size.max(payload.len()), b'.');
    Entry::new(Term(term), Index(index), EntryKind::Command, payload.into())
}

pub(crate) fn configuration(term: u64, index: u64, members: &Members) -> Entry {
    Entry::new(Term(term), Index(index), EntryKind::Config, members.encode())
}

pub(crate) fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    let vote = Some(MemberId(vote)).filter(|id| *id != MemberId::ZERO);
    HardState { term: Term(term), vote, commit: Index(commit) }
}

pub(crate) fn write(hard_state: HardState, truncate: Option<u64>, entries: Vec<Entry>) -> Write {
    Write { id: WriteId(1), hard_state, truncate_from: truncate.map(Index), entries }
}

pub(crate) fn append_synced(
    at: &mut Opened,
    state: HardState,
    truncate: Option<u64>,
    entries: Vec<Entry>,
) {
    at.journal.append(&write(state, truncate, entries)).unwrap();
    at.journal.sync().unwrap();
}

pub(crate) fn append_all(
    at: &mut Opened,
    state: HardState,
    batches: impl IntoIterator<Item = Vec<Entry>>,
) {
    for entries in batches {
        append_synced(at, state, None, entries);
    }
}

/// Runs `act` on copies of `disk`, cutting the power at each operation in turn. Yields the
/// operation number, the disk, and whether `act` completed.
pub(crate) fn crash_at_each_step(
    disk: &SimDisk,
    act: impl Fn(&SimDisk) -> bool,
) -> impl Iterator<Item = (u64, SimDisk, bool)> {
    let mut is_over = false;
    (0..).map_while(move |at| {
        if is_over {
            return None;
        }
        let disk = disk.copy();
        disk.lose_power_after(at);
        let done = act(&disk);
        is_over = done && !disk.has_lost_power();
        Some((at, disk, done))
    })
}

/// A checkpoint that sets one row per given entry.
pub(crate) fn checkpoint(entries: &[Entry]) -> Checkpoint {
    let applied = entries.last().unwrap().position();
    let mut ops: Vec<TableOp> = entries.iter().map(row).collect();
    ops.push(applied_row(applied));
    Checkpoint { applied, ops }
}

fn row(entry: &Entry) -> TableOp {
    TableOp::Put { table: TableId::Records, key: key(entry.index.0), value: entry.payload.clone() }
}

pub(crate) fn applied_row(applied: Position) -> TableOp {
    let mut value = Writer::new();
    value.u64(applied.term.0).u64(applied.index.0);
    let key = Bytes::from_static(META_APPLIED);
    TableOp::Put { table: TableId::Meta, key, value: value.finish() }
}

pub(crate) type Rows = Vec<(Vec<u8>, Vec<u8>)>;

pub(crate) fn rows(records: &dyn Records) -> Rows {
    let mut rows = Vec::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    records.scan(TableId::Records, &[], None, visit).unwrap();
    rows
}

/// The log and the hard state at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogState {
    pub(crate) hard_state: HardState,
    /// The position before the first entry.
    pub(crate) start: Position,
    pub(crate) log: Vec<Entry>,
}

/// The states that the directory may be in after a crash.
#[derive(Clone, Debug)]
pub(crate) struct Model {
    /// The possible log states, from the last durable one to the result of the most recently
    /// started write.
    pub(crate) log_states: Vec<LogState>,
    /// The possible table states, from the last durable one on, each as an applied position and
    /// rows.
    pub(crate) tables: Vec<(Position, Rows)>,
    /// The position of the installed snapshot, if any. If the recovered table is at or after this
    /// position, the recovered log must have been reset by the install.
    pub(crate) snapshot: Option<Position>,
}

impl Model {
    pub(crate) fn new() -> Self {
        let start =
            LogState { hard_state: HardState::default(), start: Position::ZERO, log: Vec::new() };
        Self { log_states: vec![start], tables: vec![(Position::ZERO, Vec::new())], snapshot: None }
    }

    pub(crate) fn now(&self) -> &LogState {
        self.log_states.last().unwrap()
    }

    fn begin_write(&mut self, write: &Write) {
        let mut next = self.now().clone();
        next.hard_state = write.hard_state;
        if let Some(from) = write.truncate_from {
            next.log.retain(|entry| entry.index < from);
        }
        next.log.extend(write.entries.clone());
        self.log_states.push(next);
    }

    fn sync(&mut self, at: &mut Opened) -> Result<(), Failed> {
        at.journal.sync()?;
        self.mark_log_durable();
        Ok(())
    }

    fn mark_log_durable(&mut self) {
        self.log_states.drain(..self.log_states.len() - 1);
    }

    fn mark_table_durable(&mut self) {
        self.tables.drain(..self.tables.len() - 1);
    }

    /// Checks that an opened directory is in an allowed state, and narrows the model to that state.
    pub(crate) fn check(&mut self, opened: &Opened, context: &str) {
        let recovered = &opened.recovered;
        let read = rows(&opened.table.reader());
        let table =
            self.tables.iter().rposition(|table| *table == (recovered.applied, read.clone()));
        let table = table.unwrap_or_else(|| panic!("{context}: table at {}", recovered.applied));
        let by_snapshot = Some(recovered.applied) == self.snapshot;
        assert!(
            recovered.attested <= recovered.last.index,
            "{context}: log incomplete: {recovered:?}"
        );
        let log = self.log_of(opened);
        let fits = |log_state: &LogState| {
            let kept = log_state.log.iter().filter(|entry| recovered.released.index < entry.index);
            log_state.hard_state == recovered.hard_state
                && kept.eq(log.iter())
                && (!by_snapshot || log_state.start == recovered.applied)
                && log_state.start <= recovered.released
        };
        let found = self.log_states.iter().rposition(fits);
        let found = found.unwrap_or_else(|| {
            let brief = |log_state: &LogState| {
                let log: Vec<Position> = log_state.log.iter().map(Entry::position).collect();
                format!("{:?} {} {log:?}\n", log_state.hard_state, log_state.start)
            };
            let found: Vec<Position> = log.iter().map(Entry::position).collect();
            let allowed: String = self.log_states.iter().map(brief).collect();
            panic!(
                "{context}: {:?} {} {found:?} {:?} is not one of\n{allowed}",
                recovered.hard_state, recovered.released, recovered.notes
            )
        });
        self.log_states = vec![self.log_states[found].clone()];
        self.tables = vec![self.tables[table].clone()];
    }

    fn log_of(&self, opened: &Opened) -> Vec<Entry> {
        let released = opened.recovered.released;
        let last = opened.recovered.last;
        if released.index == last.index {
            return Vec::new();
        }
        let first = released.index.next();
        opened.journal.read(released, first, last.index, usize::MAX).unwrap().unwrap()
    }
}

/// Runs the deterministic workload. If the disk fails, stops and leaves the model at that point.
pub(crate) fn run(disk: &SimDisk, snapshot: &[Bytes], model: &mut Model) -> Result<(), Failed> {
    let mut at = open(disk, &OPTIONS, None)?;
    let mut prng = Prng::new(5);
    let mut checkpointed = Index::ZERO;
    for turn in 0..30_u64 {
        append(&mut at, model, &mut prng, turn)?;
        if turn % 3 != 1 {
            model.sync(&mut at)?;
        }
        if turn % 5 == 4 {
            model.sync(&mut at)?;
            let upto = checkpointed;
            checkpointed = checkpoint_log(&mut at, model)?;
            release(&mut at.journal, upto)?;
        }
    }
    model.sync(&mut at)?;
    install(disk, &mut at, snapshot, model)?;
    for turn in 30..35 {
        append(&mut at, model, &mut prng, turn)?;
        model.sync(&mut at)?;
    }
    checkpoint_log(&mut at, model)?;
    Ok(())
}

fn append(at: &mut Opened, model: &mut Model, prng: &mut Prng, turn: u64) -> Result<(), Failed> {
    let now = model.now();
    let last = now.log.last().map_or(now.start, Entry::position);
    let applied = model.tables.last().unwrap().0.index.0;
    let truncate = (turn % 4 == 3 && applied + 1 < last.index.0).then_some(last.index.0);
    let term = now.hard_state.term.0 + u64::from(truncate.is_some() || turn == 0);
    let first = truncate.unwrap_or(last.index.0 + 1);
    let count = prng.below(4);
    let sizes =
        (first..first + count).map(|index| (index, usize::try_from(prng.below(900)).unwrap()));
    let entries: Vec<Entry> = sizes.map(|(index, size)| entry(term, index, size)).collect();
    let commit = applied.max(now.hard_state.commit.0);
    let write = write(hard_state(term, 1 + term % 3, commit), truncate, entries);
    model.begin_write(&write);
    Ok(at.journal.append(&write)?)
}

/// Checkpoints all durable entries into the table.
fn checkpoint_log(at: &mut Opened, model: &mut Model) -> Result<Index, Failed> {
    let (applied, rows) = model.tables.last().unwrap().clone();
    let log: Vec<Entry> =
        model.now().log.iter().filter(|entry| applied.index < entry.index).cloned().collect();
    if log.is_empty() {
        return Ok(applied.index);
    }
    let checkpoint = checkpoint(&log);
    let mut next = rows;
    next.extend(rows_of(&log));
    model.tables.push((checkpoint.applied, next));
    at.table.commit(&checkpoint)?;
    model.mark_table_durable();
    Ok(checkpoint.applied.index)
}

pub(crate) const SNAPSHOT: Position = Position { term: Term(9), index: Index(1000) };

fn install(
    disk: &SimDisk,
    at: &mut Opened,
    chunks: &[Bytes],
    model: &mut Model,
) -> Result<(), Failed> {
    let kept = HardState { term: Term(9), vote: None, commit: SNAPSHOT.index };
    let learned = write(HardState { commit: Index::ZERO, ..kept }, None, Vec::new());
    model.begin_write(&learned);
    at.journal.append(&learned)?;
    model.sync(at)?;
    let import = import(disk, SNAPSHOT, chunks)?;
    model.snapshot = Some(SNAPSHOT);
    model.tables.push((SNAPSHOT, rows_of(&snapshot_entries())));
    model.log_states.push(LogState { hard_state: kept, start: SNAPSHOT, log: Vec::new() });
    import.install()?;
    model.mark_table_durable();
    at.table = Table::open(disk, &OPTIONS)?;
    at.journal.reset(SNAPSHOT, kept, None)?;
    model.mark_log_durable();
    Ok(())
}

fn rows_of(entries: &[Entry]) -> Rows {
    entries.iter().map(|entry| (key(entry.index.0).to_vec(), entry.payload.to_vec())).collect()
}

fn snapshot_entries() -> Vec<Entry> {
    (991..=1000).map(|index| entry(9, index, 100)).collect()
}

/// The chunks of the snapshot that the workload installs.
pub(crate) fn snapshot() -> Vec<Bytes> {
    let disk = formatted();
    let mut at = opened(&disk);
    at.table.commit(&checkpoint(&snapshot_entries())).unwrap();
    chunks(&at.table, 300)
}

pub(crate) fn chunks(table: &Table, size: usize) -> Vec<Bytes> {
    let mut export = table.export().unwrap();
    std::iter::from_fn(|| next_chunk(&mut export, size).unwrap()).collect()
}

pub(crate) fn import(disk: &SimDisk, at: Position, chunks: &[Bytes]) -> Result<Import, Failed> {
    let mut import = Import::begin(disk, &OPTIONS, at)?;
    chunks.iter().try_for_each(|chunk| import.push(chunk.clone()))?;
    Ok(import)
}

/// Checks that a directory opens to a state that the model allows, and that a new entry persists.
pub(crate) fn check_and_use(disk: &SimDisk, model: &mut Model, context: &str) -> SimDisk {
    let mut at = open(disk as &dyn Disk, &OPTIONS, None)
        .unwrap_or_else(|error| panic!("{context}: cannot be opened: {error}"));
    model.check(&at, context);
    let now = model.now();
    let last = now.log.last().map_or(now.start, Entry::position);
    let last = last.max(at.recovered.released);
    let next = entry(now.hard_state.term.0.max(last.term.0), last.index.0 + 1, 10);
    let write = write(now.hard_state, None, vec![next]);
    model.begin_write(&write);
    at.journal.append(&write).unwrap();
    model.sync(&mut at).unwrap();
    disk.after_crash(Loss::All)
}

/// Opens copies of a disk, each with one flipped byte in the journal. Every header byte is tried.
/// The rest, which a single checksum covers, is sampled at `stride`. Returns the number of copies
/// rejected because the hard state is lost.
pub(crate) fn open_with_flipped_bytes(
    disk: &SimDisk,
    stride: usize,
    mut inspect: impl FnMut(&SimDisk, Opened, &str),
) -> u64 {
    let mut refused = 0;
    for path in disk.segments() {
        let size = disk.contents(&path).len();
        for offset in (0..size).filter(|offset| offset % 512 < 100 || offset % stride == 0) {
            let disk = disk.copy();
            disk.flip(&path, offset, 1 << (offset % 8));
            let context = format!("{path} at {offset}");
            match open(&disk, &OPTIONS, None) {
                Ok(at) => inspect(&disk, at, &context),
                Err(OpenError::HardStateLost { .. }) => refused += 1,
                Err(error) => panic!("{context}: {error}"),
            }
        }
    }
    refused
}

/// Releases the whole segments up to `upto`.
pub(crate) fn release(journal: &mut Journal, upto: Index) -> Result<Position, DiskError> {
    journal.trim(RetentionBounds { after: upto, useful_after: upto, is_scarce: false }, None)
}

/// Reads one chunk, or returns `None` after the last.
pub(crate) fn next_chunk(export: &mut Export, size: usize) -> Result<Option<Bytes>, TableError> {
    let mut next = None;
    export.read_chunks(size, &mut |chunk| {
        next = Some(chunk);
        ControlFlow::Break(())
    })?;
    Ok(next)
}
