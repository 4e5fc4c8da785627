//! Writes, corrupts and reopens a follower's journal as a fuzz input directs.
//!
//! The input is a list of four-byte steps: a kind and three numbers. [`FORGE`] has eight more
//! bytes. Corruption stops the follower, and the next step that writes restarts it.
//!
//! Invariants at every start:
//! - opening fails only after corruption;
//! - all recovered entries can be read;
//! - unless checksums were forged, the entries that count as committed match the leader's, and a
//!   second start recovers the same state.

use bytes::Bytes;
use kvraft_base::{
    Checkpoint, ClusterId, Disk, Entry, EntryKind, HardState, Index, META_APPLIED, MemberId,
    Members, Position, Prng, TableId, TableOp, Term, Write, WriteId, Writer, checksum_seeded,
};
use kvraft_simdisk::{CrashPolicy, DiskCosts, SimDisk};
use kvraft_store::{Identity, Opened, Options, Recovered, RetentionBounds, dump, format, open};

/// The leader appends, and the follower writes the missing entries. Arguments: count, size, flags.
pub(crate) const APPEND: u8 = 0;
/// A new leader drops the given number of uncommitted entries.
pub(crate) const ELECT: u8 = 1;
/// Checkpoints the committed entries, and releases the journal up to the previous checkpoint.
pub(crate) const CHECKPOINT: u8 = 2;
/// The leader commits the given number of entries without the follower, which gets a snapshot.
pub(crate) const SNAPSHOT: u8 = 3;
/// A power loss. Argument: the seed that selects the lost data.
pub(crate) const CRASH: u8 = 4;
/// Flips a bit. Arguments: file, sector, offset.
pub(crate) const FLIP: u8 = 5;
/// Truncates a file. Arguments: file, sector, offset.
pub(crate) const CUT: u8 = 6;
/// Removes a file.
pub(crate) const REMOVE: u8 = 7;
/// Overwrites a sector with another one, or with zeroes. Arguments: file, target sector, source
/// sector.
pub(crate) const COPY: u8 = 8;
/// Overwrites eight bytes and recomputes the checksums. Arguments: file, sector, offset.
pub(crate) const FORGE: u8 = 9;

/// Flags of [`APPEND`].
pub(crate) const SYNCS: u8 = 1;
pub(crate) const COMMITS: u8 = 2;
pub(crate) const CONFIGURES: u8 = 4;

const STEP_COUNT_MAX: usize = 48;
const SECTOR_BYTES: usize = 512;
const BATCH_HEADER_BYTES: usize = 96;
const WORKS: &str = "the disk works";

struct World {
    disk: SimDisk,
    follower: Option<Opened>,
    /// The leader's log, from index 1.
    log: Vec<Entry>,
    term: Term,
    commit: usize,
    is_damaged: bool,
    is_forged: bool,
}

/// The result of the last start.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Refused,
    /// The journal is open, and peers must repair its damaged end.
    TailLost,
    Opened,
}

/// Runs the input and returns whether the journal could finally be opened.
pub(crate) fn read(input: &[u8]) -> bool {
    run(input) != Outcome::Refused
}

pub(crate) fn run(mut input: &[u8]) -> Outcome {
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let cluster = ClusterId(1);
    let member = MemberId(1);
    format(&disk, &Identity { cluster, member, members: members(3), directory: 1 }).expect(WORKS);
    let log = Vec::new();
    let term = Term(1);
    let is_damaged = false;
    let is_forged = false;
    let mut world = World { disk, follower: None, log, term, commit: 0, is_damaged, is_forged };
    for _ in 0..STEP_COUNT_MAX {
        let Some(([kind, numbers @ ..], rest)) = input.split_first_chunk::<4>() else { break };
        input = rest;
        match kind % (FORGE + 1) {
            ELECT => world.elect(numbers[0]),
            CRASH => world.crash(numbers[0]),
            // A forged journal matches no leader's log, so replication cannot continue.
            APPEND | CHECKPOINT | SNAPSHOT if world.is_forged => break,
            kind @ (APPEND | CHECKPOINT | SNAPSHOT) => {
                let Some(mut follower) = world.follower.take().or_else(|| world.start()) else {
                    return Outcome::Refused;
                };
                // After damage to its last batches, the follower forces a later term.
                world.term = world.term.max(follower.journal.hard_state().term);
                match kind {
                    APPEND => world.append(&mut follower, *numbers),
                    CHECKPOINT => world.checkpoint(&mut follower, numbers[0] % 2 == 1),
                    _ => world.snapshot(&mut follower, numbers[0]),
                }
                world.follower = Some(follower);
            }
            FORGE => {
                let Some((bytes, rest)) = input.split_at_checked(8) else { break };
                input = rest;
                world.damage(FORGE, *numbers, bytes);
            }
            kind => world.damage(kind, *numbers, &[]),
        }
    }
    world.finish()
}

impl World {
    fn elect(&mut self, dropped_count: u8) {
        self.term = self.term.next();
        let kept = self.log.len().saturating_sub(usize::from(dropped_count % 8));
        self.log.truncate(kept.max(self.commit));
    }

    fn extend_log(&mut self, count: u8, kind: EntryKind, payload: &Bytes) {
        for _ in 0..count {
            let index = Index(self.log.len() as u64 + 1);
            self.log.push(Entry::new(self.term, index, kind, payload.clone()));
        }
    }

    fn hard_state(&self, commit: Index) -> HardState {
        HardState { term: self.term, vote: Some(MemberId(1 + self.term.0 % 3)), commit }
    }

    fn append(&mut self, follower: &mut Opened, [count, size, flags]: [u8; 3]) {
        if flags & COMMITS != 0 {
            self.commit = self.log.len();
        }
        let (kind, payload) = match flags & CONFIGURES {
            0 => (EntryKind::Command, vec![size; 4 * usize::from(size)].into()),
            _ => (EntryKind::Config, members(1 + size % 3).encode()),
        };
        self.extend_log(count % 4, kind, &payload);
        let held = entries(follower);
        let journal = &mut follower.journal;
        let sent = self.log.iter().skip(place(journal.released().index));
        let same = sent.clone().zip(&held).take_while(|(sent, held)| sent == held).count();
        let entries: Vec<Entry> = sent.skip(same).take(4).cloned().collect();
        let matched = place(journal.released().index) + same + entries.len();
        let commit = journal.hard_state().commit.max(Index(matched.min(self.commit) as u64));
        let truncate_from = held.get(same).map(|entry| entry.index);
        let hard_state = self.hard_state(commit);
        journal.append(&Write { id: WriteId(1), hard_state, truncate_from, entries }).expect(WORKS);
        if flags & SYNCS != 0 {
            journal.sync().expect(WORKS);
        }
    }

    fn checkpoint(&self, follower: &mut Opened, is_scarce: bool) {
        follower.journal.sync().expect(WORKS);
        let after = follower.table.applied().index;
        let upto = follower.journal.hard_state().commit.min(follower.journal.last().index);
        if after < upto {
            commit(follower, self.log[place(upto) - 1].position());
        }
        follower
            .journal
            .trim(RetentionBounds { after, useful_after: after, is_scarce }, None)
            .expect(WORKS);
    }

    fn snapshot(&mut self, follower: &mut Opened, count: u8) {
        self.extend_log(1 + count % 4, EntryKind::Noop, &Bytes::new());
        self.commit = self.log.len();
        let position = self.log[self.commit - 1].position();
        follower.journal.sync().expect(WORKS);
        commit(follower, position);
        let hard_state = self.hard_state(position.index);
        follower.journal.reset(position, hard_state, Some(members(3))).expect(WORKS);
    }

    fn crash(&mut self, seed: u8) {
        let mut prng = Prng::new(seed.into());
        let policy = CrashPolicy::draw(&mut prng);
        self.disk.crash(&mut prng, policy);
        self.follower = None;
        self.disk = self.disk.reboot();
    }

    fn damage(&mut self, kind: u8, [file, sector, number]: [u8; 3], forged: &[u8]) {
        self.follower = None;
        self.is_damaged = true;
        let mut names = self.disk.list("journal").expect(WORKS);
        names.retain(|name| name.ends_with(".seg") || name == "newest");
        names.sort();
        let Some(name) = names.get(usize::from(file) % names.len().max(1)) else { return };
        let path = format!("journal/{name}");
        if kind == REMOVE {
            return self.disk.remove(&path).expect(WORKS);
        }
        let file = self.disk.open(&path).expect(WORKS);
        let size = usize::try_from(file.size().expect(WORKS)).expect("the file is in memory");
        let mut bytes = file.read_vec(0, size).expect(WORKS);
        let begin_of = |sector| usize::from(sector) % size.div_ceil(SECTOR_BYTES).max(1);
        let begin = begin_of(sector) * SECTOR_BYTES;
        let number_at = usize::from(number);
        match kind {
            FLIP => {
                let at = begin + 2 * number_at;
                bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << (number % 8));
            }
            CUT => bytes.truncate(begin + 2 * number_at),
            COPY => {
                let source = bytes.chunks(SECTOR_BYTES).nth(number_at);
                let source = source.map_or_else(|| vec![0; SECTOR_BYTES], <[u8]>::to_vec);
                overwrite(&mut bytes, begin, &source);
            }
            _ => {
                self.is_forged = true;
                overwrite(&mut bytes, begin + number_at, forged);
                let segment = name.get(..16).and_then(|it| u64::from_str_radix(it, 16).ok());
                seal(&mut bytes, segment.unwrap_or(0), begin);
            }
        }
        file.set_len(bytes.len() as u64).expect(WORKS);
        file.write_at(0, &bytes).expect(WORKS);
        file.sync().expect(WORKS);
    }

    fn open(&self, accepts_lost_end: bool) -> Option<Opened> {
        let options = Options {
            segment_size_bytes: 4096,
            retained_size_bytes: 0,
            cache_size_bytes: 1 << 20,
            quick_repair_from_bytes: 0,
            accepts_lost_end,
            ..Options::default()
        };
        let opened = open(&self.disk, &options, None);
        let opened = opened.inspect_err(|error| assert!(self.is_damaged, "{error}")).ok()?;
        let recovered = &opened.recovered;
        let held = entries(&opened);
        assert!(held.ends_with(&recovered.tail));
        assert_eq!(held.last().map_or(recovered.released, Entry::position), recovered.last);
        assert!(self.is_damaged || recovered.attested <= recovered.last.index);
        if !self.is_forged {
            for entry in held.iter().filter(|entry| entry.index <= recovered.hard_state.commit) {
                assert_eq!(self.log.get(place(entry.index) - 1), Some(entry), "it is committed");
            }
        }
        Some(opened)
    }

    /// Opens the journal. If that fails, also tries the salvage mode, which tolerates losing the
    /// last entries.
    fn start(&self) -> Option<Opened> {
        let opened = self.open(false);
        if opened.is_none() {
            drop(self.open(true));
        }
        opened
    }

    fn finish(mut self) -> Outcome {
        self.follower = None;
        drop(dump(&self.disk, &mut |_| ()));
        let started = self.start().map(|opened| (opened.journal.lost_tail(), opened.recovered));
        let Some((lost_tail, first)) = started else { return Outcome::Refused };
        let second = self.open(false);
        if !self.is_forged {
            let second = second.as_ref().expect("the journal is open").recovered.clone();
            let without_notes = |found| Recovered { notes: Vec::new(), ..found };
            assert_eq!(without_notes(first), without_notes(second));
        }
        if let Some(Opened { mut journal, recovered, .. }) = second {
            let hard_state = recovered.hard_state;
            let after = recovered.applied.index;
            let write = Write { id: WriteId(1), hard_state, truncate_from: None, entries: vec![] };
            journal.append(&write).expect(WORKS);
            journal
                .trim(RetentionBounds { after, useful_after: after, is_scarce: false }, None)
                .expect(WORKS);
        }
        if lost_tail.is_some() { Outcome::TailLost } else { Outcome::Opened }
    }
}

fn members(count: u8) -> Members {
    Members::new((1..=count).map(|id| MemberId(id.into()))).expect("there are one to three")
}

/// The number of entries in the leader's log up to and including `index`.
fn place(index: Index) -> usize {
    usize::try_from(index.0).expect("the log is in memory")
}

fn entries(follower: &Opened) -> Vec<Entry> {
    let released = follower.journal.released();
    let last = follower.journal.last();
    if released.index == last.index {
        return Vec::new();
    }
    let found = follower.journal.read(released, released.index.next(), last.index, usize::MAX);
    found.expect("recovered entries are readable").expect("recovered entries exist")
}

fn commit(follower: &mut Opened, applied: Position) {
    let mut value = Writer::new();
    applied.encode(&mut value);
    let key = Bytes::from_static(META_APPLIED);
    let value = value.finish();
    let ops = vec![TableOp::Put { table: TableId::Meta, key, value }];
    follower.table.commit(&Checkpoint { applied, ops }).expect(WORKS);
}

/// Overwrites bytes, stopping at the end of the slice.
fn overwrite(bytes: &mut [u8], at: usize, with: &[u8]) {
    bytes.iter_mut().skip(at).zip(with).for_each(|(byte, new)| *byte = *new);
}

/// Recomputes the checksums of the segment header or batch at `begin`.
fn seal(bytes: &mut [u8], segment: u64, begin: usize) -> Option<()> {
    let bytes = bytes.get_mut(begin..).filter(|bytes| bytes.len() >= SECTOR_BYTES)?;
    if begin == 0 {
        let sum = checksum_seeded(segment, &bytes[..SECTOR_BYTES - 4]);
        overwrite(bytes, SECTOR_BYTES - 4, &sum.to_le_bytes());
        return Some(());
    }
    let place = segment.rotate_left(40) ^ begin as u64;
    let (header, rest) = bytes.split_at_mut(BATCH_HEADER_BYTES);
    if let Some(body) = rest.get_mut(..size_at(header, 8)?) {
        seal_entries(body);
        overwrite(header, 12, &checksum_seeded(place, body).to_le_bytes());
    }
    let sum = checksum_seeded(place, &header[8..]);
    overwrite(header, 4, &sum.to_le_bytes());
    Some(())
}

/// Recomputes entry checksums. The layout is term, index, kind, checksum, size and payload.
fn seal_entries(mut body: &mut [u8]) -> Option<()> {
    loop {
        let size = Entry::OVERHEAD_BYTES + size_at(body, 21)?;
        let (entry, rest) = body.split_at_mut_checked(size)?;
        let term = Term(u64::from_le_bytes(*entry.first_chunk()?));
        let index = Index(u64::from_le_bytes(*entry[8..].first_chunk()?));
        let payload = Bytes::copy_from_slice(&entry[Entry::OVERHEAD_BYTES..]);
        let sum = Entry::new(term, index, EntryKind::from_u8(entry[16]).ok()?, payload).checksum;
        overwrite(entry, 17, &sum.to_le_bytes());
        body = rest;
    }
}

fn size_at(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?)).ok()
}
