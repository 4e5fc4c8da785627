//! Corruption of data at rest. No acknowledged data is lost silently.

use kvraft_base::{Disk, Entry, HardState, Index, Prng};
use kvraft_fuzzing::{mutated, read_bounded};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Note, OpenError, Opened, Options, RetentionBounds, open};

use crate::{
    disk::{DiskExt, Loss},
    world::{
        OPTIONS, append_all, append_synced, checkpoint, entry, formatted, hard_state, identity,
        open_error, open_with_flipped_bytes, opened, release,
    },
};

/// Builds a journal of five segments. The second write truncates the log, and the last write has no
/// entries. Each write commits all earlier entries that it does not truncate.
fn small_journal() -> (SimDisk, Vec<Entry>, Vec<HardState>) {
    let disk = formatted();
    let mut at = opened(&disk);
    let mut log: Vec<Entry> = Vec::new();
    let mut states = Vec::new();
    for turn in 0..10_u64 {
        let truncate = (turn == 1).then_some(2);
        let term = 1 + turn / 3 + u64::from(turn >= 1);
        let first = truncate.unwrap_or(log.len() as u64 + 1);
        log.truncate(usize::try_from(first).unwrap() - 1);
        let count = if turn == 9 { 0 } else { 2 };
        let entries: Vec<Entry> =
            (first..first + count).map(|index| entry(term, index, 600)).collect();
        log.extend(entries.clone());
        let state = hard_state(term, 1 + term % 2, first - 1);
        append_synced(&mut at, state, truncate, entries);
        states.push(state);
    }
    drop(at);
    assert_eq!(disk.segments().len(), 5);
    (disk, log, states)
}

fn log_of(at: &Opened) -> Vec<Entry> {
    assert_eq!(at.recovered.released.index, Index::ZERO);
    at.recovered.tail.clone()
}

/// After a flipped byte in any segment, the log is either complete or reported as incomplete.
#[test]
fn every_flipped_journal_byte_is_detected() {
    let (disk, log, states) = small_journal();
    let mut whole = 0;
    let mut lost = 0;
    let mut incomplete = 0;
    let refused = open_with_flipped_bytes(&disk, 7, |_, at, context| {
        let found = log_of(&at);
        let last = at.recovered.last.index;
        if at.journal.lost_tail().is_some() {
            assert!(found == log && at.recovered.hard_state.term > states[9].term, "{context}");
            lost += 1;
        } else if at.recovered.attested <= last {
            assert_eq!(found, log, "{context}: entries were lost silently");
            assert_eq!(at.recovered.hard_state, states[9], "{context}");
            whole += 1;
        } else {
            // An entry that a lost batch replaced must not reappear. It was never committed, but it
            // would look committed, because the commit index is past it.
            assert!(log.starts_with(&found), "{context}: the log has unexpected entries");
            assert_eq!(at.recovered.hard_state, states[9], "{context}");
            assert_eq!(at.recovered.attested, Index(log.len() as u64), "{context}");
            incomplete += 1;
        }
    });
    assert!(
        whole > 0 && lost > 0 && incomplete > 0,
        "{whole} whole, {lost} without their tail, {incomplete} incomplete"
    );
    assert_eq!(refused, 0, "the newest segment has batches");
}

/// Journal damage that the table covers loses nothing, either at recovery or after later releases.
#[test]
fn damage_to_checkpointed_entries_loses_nothing() {
    let (disk, log, _) = small_journal();
    let applied = log[10].position();
    opened(&disk).table.commit(&checkpoint(&log[..11])).unwrap();
    // The fourth segment begins after the table's position.
    let covered = disk.segments()[..3].to_vec();
    let mut whole = 0;
    let mut incomplete = 0;
    open_with_flipped_bytes(&disk, 7, |disk, mut at, context| {
        let last = at.recovered.last;
        let attested = at.recovered.attested;
        let tail = at.recovered.tail.clone();
        assert_eq!(at.recovered.applied, applied, "{context}");
        assert!(log[11..].starts_with(&tail), "{context}: the log has unexpected entries");
        let is_whole = attested <= last.index;
        assert_eq!(tail.len() == log[11..].len(), is_whole, "{context}: {last}, {attested}");
        assert!(is_whole || !covered.iter().any(|path| context.starts_with(path)), "{context}");
        whole += u64::from(is_whole);
        incomplete += u64::from(!is_whole);
        if (whole + incomplete) % 8 != 0 {
            return;
        }
        for upto in [4, 8, 11] {
            release(&mut at.journal, Index(upto)).unwrap();
        }
        drop(at);
        let at = opened(&disk.after_crash(Loss::All));
        assert_eq!((at.recovered.last, at.recovered.attested), (last, attested), "{context}");
        assert_eq!(at.recovered.tail, tail, "{context}");
    });
    assert!(whole > 0 && incomplete > 0, "{whole} whole, {incomplete} incomplete");
}

/// Raft treats released entries as committed, so the log may start only at a committed entry.
#[test]
fn damaged_start_counts_as_released_only_if_committed() {
    // The first segment holds its header, entries 1 and 2, and entries 3 and 4.
    for (offsets, lost) in [(&[100, 700][..], 2), (&[100, 700, 2200], 4)] {
        for (commit, released, last) in [(lost - 1, 0, 0), (lost, lost, 6)] {
            let disk = formatted();
            let batches = [1, 3, 5].map(|at| vec![entry(1, at, 600), entry(1, at + 1, 600)]);
            append_all(&mut opened(&disk), hard_state(1, 1, commit), batches);
            for offset in offsets {
                disk.flip(&disk.segments()[0], *offset, 1);
            }
            let found = opened(&disk).recovered;
            let context = format!("{lost} lost, {commit} committed");
            assert_eq!((found.released.index.0, found.last.index.0), (released, last), "{context}");
            assert_eq!(found.attested.max(found.last.index), Index(6), "{context}");
            assert_eq!(found.members_at_base, Some(identity().members), "{context}");
        }
    }
}

/// The second segment follows entry 4 of term 1, which its first batch replaces.
#[test]
fn damaged_truncation_does_not_release_up_to_a_replaced_entry() {
    let disk = formatted();
    let mut at = opened(&disk);
    for (term, first, truncate) in [(1, 1, None), (1, 3, None), (2, 3, Some(3)), (2, 5, None)] {
        let entries = vec![entry(term, first, 600), entry(term, first + 1, 600)];
        append_synced(&mut at, hard_state(term, 1, first - 1), truncate, entries);
    }
    let log = [(1, 1), (1, 2), (2, 3), (2, 4)].map(|(term, index)| entry(term, index, 600));
    at.table.commit(&checkpoint(&log)).unwrap();
    drop(at);
    assert_eq!(disk.segments().len(), 2);
    disk.flip(&disk.segments()[1], 700, 1);
    assert_eq!(release(&mut opened(&disk).journal, Index(4)).unwrap(), log[3].position());
}

/// An incomplete log accepts appends and stays incomplete across restarts until it regains its
/// former length. The damaged data is never used again.
#[test]
fn a_damaged_log_is_repaired_by_appending() {
    let (mut disk, log, states) = small_journal();
    disk.flip(&disk.segments()[1], 700, 1);
    let first = opened(&disk);
    let kept = log_of(&first).len();
    assert!(0 < kept && kept < log.len());
    assert!(first.recovered.notes.iter().any(|note| matches!(note, Note::Damaged { .. })));
    drop(first);
    for entry in &log[kept..] {
        let mut at = opened(&disk);
        assert_eq!(
            at.recovered.attested,
            Index(log.len() as u64),
            "the attested index must be kept"
        );
        assert_eq!(at.recovered.last.index, entry.index.prev());
        append_synced(&mut at, states[9], None, vec![entry.clone()]);
        drop(at);
        disk = disk.after_crash(Loss::All);
    }
    let at = opened(&disk);
    assert_eq!(log_of(&at), log);
    assert_eq!(at.recovered.attested, at.recovered.last.index);
    assert_eq!(at.recovered.notes, []);
}

/// If the term has not changed, no entry can have been replaced, so everything before the missing
/// batch is kept.
#[test]
fn same_term_entries_before_a_missing_batch_are_kept() {
    let disk = formatted();
    let mut at = opened(&disk);
    let log: Vec<Entry> = (1..=6).map(|index| entry(1, index, 600)).collect();
    append_all(&mut at, hard_state(1, 1, 0), log.chunks(2).map(<[Entry]>::to_vec));
    drop(at);
    disk.flip(&disk.segments()[0], 512 + 1536 + 100, 1);
    let at = opened(&disk);
    assert_eq!(log_of(&at), log[..2]);
    assert_eq!(at.recovered.attested, Index(6));
}

/// While part of the log is missing, a truncation does not lower `attested` (how far the log was
/// once durable). The missing part may have held committed entries at the truncated indexes.
#[test]
fn truncating_an_incomplete_log_keeps_the_attested_index() {
    let disk = formatted();
    append_all(
        &mut opened(&disk),
        hard_state(1, 1, 0),
        (1..=4).map(|index| vec![entry(1, index, 600)]),
    );
    disk.flip(&disk.segments()[0], 512 + 2048 + 100, 1);
    let mut at = opened(&disk);
    assert_eq!((at.recovered.last.index, at.recovered.attested), (Index(2), Index(4)));
    let entries = vec![entry(2, 2, 600)];
    append_synced(&mut at, hard_state(2, 1, 0), Some(2), entries);
    assert_eq!(at.journal.attested(), Index(4));
    drop(at);
    let at = opened(&disk.after_crash(Loss::All));
    assert_eq!((at.recovered.last.index, at.recovered.attested), (Index(2), Index(4)));
}

/// If the last batch of a segment holds a vote and is damaged, the vote is recovered from the next
/// segment's header.
#[test]
fn damaged_vote_between_segments_is_reported() {
    let disk = formatted();
    let mut at = opened(&disk);
    let mut path = None;
    // Each term has one entry; the vote for the next term is written by itself.
    for term in 1..=20 {
        let before = disk.segments();
        let state = hard_state(term, 2, term - 1);
        append_synced(&mut at, state, None, vec![entry(term, term, 600)]);
        if disk.segments() != before {
            path = before.last().cloned();
            break;
        }
        append_synced(&mut at, hard_state(term + 1, 2, term), None, Vec::new());
    }
    let last = at.journal.last();
    let voted = at.journal.hard_state();
    let path = path.expect("a segment ends with a vote");
    drop(at);
    let contents = disk.contents(&path);
    let end = contents.iter().rposition(|byte| *byte != 0).expect("the segment has a batch");
    disk.flip(&path, end, 1);
    let at = opened(&disk);
    assert_eq!((at.recovered.last, at.recovered.hard_state), (last, voted));
    assert!(matches!(&at.recovered.notes[..], [Note::Damaged { .. }]), "{:?}", at.recovered.notes);
}

/// The log and hard state that a server has written.
#[derive(Default)]
struct Written {
    log: Vec<Entry>,
    committed: Vec<Entry>,
    term: u64,
}

impl Written {
    fn state(&self) -> HardState {
        hard_state(self.term, 1, self.committed.len() as u64)
    }

    /// Writes a few batches, as leaders of later terms would.
    fn write_some(&mut self, at: &mut Opened, prng: &mut Prng) {
        self.term += 1;
        if let Some(missing) = self.committed.get(self.log.len()..) {
            append_synced(at, self.state(), None, missing.to_vec());
            self.log.clone_from(&self.committed);
        }
        for turn in 0..prng.between(1, 5) {
            let last = self.log.len() as u64;
            let is_new_term = turn == 0 || prng.chance(1, 4);
            self.term += u64::from(is_new_term);
            let kept = if is_new_term { prng.between(self.state().commit.0, last) } else { last };
            self.log.retain(|entry| entry.index.0 <= kept);
            if prng.chance(1, 3) {
                self.committed.clone_from(&self.log);
            }
            let added = (1..=prng.below(3)).map(|count| entry(self.term, kept + count, 100));
            let added: Vec<Entry> = added.collect();
            self.log.extend(added.clone());
            append_synced(at, self.state(), (kept < last).then_some(kept + 1), added);
        }
    }
}

/// Damages one sector or the first sectors of a recent segment, or deletes one that is not the
/// newest.
fn damage_a_segment(disk: &SimDisk, prng: &mut Prng, byte: usize) {
    let segments = disk.segments();
    let path = prng.pick(&segments[segments.len().saturating_sub(3)..]).unwrap();
    let count = *prng.pick(&[0, 1, 2, 3, 4]).unwrap();
    let sectors = match prng.below(8) {
        0 if Some(path) != segments.last() => return disk.remove(path).unwrap(),
        0..4 => count..=count,
        _ => 0..=count,
    };
    for sector in sectors.filter(|sector| sector * 512 < disk.contents(path).len()) {
        disk.flip(path, sector * 512 + byte, 1);
    }
}

/// Damage accumulates over several starts, in old and new segments and in their headers.
#[test]
fn repeated_damage_loses_no_vote_and_no_entry_silently() {
    let mut reopened = 0;
    let mut incomplete = 0;
    for seed in 0..400 {
        let disk = formatted();
        let mut prng = Prng::new(seed);
        let mut written = Written::default();
        let mut at = opened(&disk);
        for round in 0..6 {
            written.write_some(&mut at, &mut prng);
            drop(at);
            damage_a_segment(&disk, &mut prng, 10 + round);
            let context = format!("seed {seed}, round {round}");
            at = open(&disk, &OPTIONS, None).expect(&context);
            if let Some(lost) = at.journal.lost_tail()
                && at.recovered.hard_state != written.state()
            {
                // The log may be an earlier one, whose committed entries are still right.
                let found = &at.recovered;
                let commit = at.recovered.hard_state.commit;
                let mut committed = found.tail.iter().filter(|entry| entry.index <= commit);
                assert!(committed.all(|entry| written.committed.contains(entry)), "{context}");
                assert!(lost.term_max.0 >= written.term, "{context}");
                if found.released.index != Index::ZERO || !written.log.starts_with(&found.tail) {
                    break;
                }
                written.term = found.hard_state.term.0;
                written.log = found.tail.clone();
                reopened += 1;
                continue;
            }
            assert_eq!(at.recovered.hard_state, written.state(), "{context}");
            let found = &at.recovered;
            let log = &mut written.log;
            if found.released.index != Index::ZERO {
                break;
            }
            assert!(log.starts_with(&found.tail), "{context}: the log has unexpected entries");
            let is_short = found.tail.len() < log.len();
            assert!(!is_short || log.len() as u64 <= found.attested.0, "{context}: silent loss");
            log.clone_from(&found.tail);
            reopened += 1;
            incomplete += u64::from(is_short);
        }
    }
    assert!(reopened > 1000 && incomplete > 100, "{reopened} starts, {incomplete} incomplete");
}

#[test]
fn damaged_segment_is_not_retained_for_a_lagging_follower() {
    let (disk, log, _) = small_journal();
    let mut at = open(&disk, &Options { retained_size_bytes: 1 << 20, ..OPTIONS }, None).unwrap();
    at.table.commit(&checkpoint(&log[..11])).unwrap();
    let needs = RetentionBounds { after: Index(11), useful_after: Index(11), is_scarce: false };
    assert_eq!(at.journal.trim(needs, Some(Index::ZERO)).unwrap().index, Index::ZERO);
    disk.break_sector(&disk.segments()[0], 512);
    assert!(at.journal.verify(Index::ZERO, 1 << 20).unwrap().damage.is_some());
    at.journal.trim(needs, Some(Index::ZERO)).unwrap();
    assert!(!disk.paths().iter().any(|path| disk.has_broken_sectors(path)));
}

#[test]
fn lost_hard_state_requires_rejoining_as_a_new_member() {
    let disk = formatted();
    let path = "journal/0000000000000001.seg";
    disk.set_contents(path, &[]);
    let error = open_error(&disk);
    assert!(matches!(error, OpenError::HardStateLost { .. }));
    assert!(error.to_string().contains("as a new member"), "{error}");
}

#[test]
fn recorded_commit_index_raises_the_attested_index() {
    let disk = formatted();
    let mut at = opened(&disk);
    append_synced(&mut at, hard_state(1, 1, 2), None, vec![entry(1, 1, 5)]);
    drop(at);
    let at = opened(&disk);
    assert_eq!(at.recovered.last.index, Index(1));
    assert_eq!(at.recovered.attested, Index(2));
}

#[test]
fn error_for_a_truncated_or_missing_table_names_the_file() {
    let disk = formatted();
    let whole = disk.contents("table");
    let offline = Options { accepts_lost_end: true, ..OPTIONS };
    let open_error = |disk: &SimDisk| open(disk, &offline, None).unwrap_err();
    for size in [0, 100, 4096, whole.len() - 1, whole.len() - 4096] {
        let disk = disk.copy();
        disk.set_contents("table", &whole[..size]);
        let error = open_error(&disk);
        assert!(error.to_string().contains("table"), "{size}: {error}");
    }
    disk.remove("table").unwrap();
    let error = open_error(&disk);
    assert!(error.to_string().contains("table: the file is missing"), "{error}");
}

/// For any file contents, opening terminates and uses memory bounded by the file's size.
#[test]
fn damaged_files_are_refused_or_read() {
    let (disk, log, _) = small_journal();
    opened(&disk).table.commit(&checkpoint(&log[..4])).unwrap();
    let paths = disk.paths();
    let mut opened_count = 0;
    for seed in 0..1000 {
        let mut prng = Prng::new(seed);
        let path = prng.pick(&paths).unwrap();
        let contents = mutated(&disk.contents(path), &mut prng);
        let disk = disk.copy();
        disk.set_contents(path, &contents);
        let read = |_: &[u8]| opened_count += u64::from(open(&disk, &OPTIONS, None).is_ok());
        read_bounded(&contents, read);
    }
    assert!(100 < opened_count && opened_count < 1000, "{opened_count} were opened");
}
