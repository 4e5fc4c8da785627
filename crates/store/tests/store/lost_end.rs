//! A cut of the newest segment, or any loss after a clean stop, never passes for a torn write.

use kvraft_base::{Index, MemberId, Members, Prng, checksum_seeded};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Identity, OpenError, Opened, Options, format, open};

use crate::{
    disk::{DiskExt, Loss, losses, new_disk},
    world::{
        OPTIONS, append_synced, crash_at_each_step, entry, formatted, hard_state, identity, opened,
        write,
    },
};

const SECTOR: usize = 512;

/// Segments that grow beyond their first size.
const GROWING: Options = Options { segment_size_bytes: 40 << 10, ..OPTIONS };

fn sole_member() -> SimDisk {
    let disk = new_disk();
    let members = Members::new([MemberId(1)]).unwrap();
    format(&disk, &Identity { members, ..identity() }).unwrap();
    disk
}

/// Appends a few batches of drawn sizes, and syncs them together.
fn append_drawn(at: &mut Opened, prng: &mut Prng) {
    for _ in 0..prng.between(1, 3) {
        let size = prng.one_of(&[10, 10, 380, 900, 3000, 9000, 45_000]);
        let entries = vec![entry(1, at.journal.last().index.0 + 1, size)];
        at.journal.append(&write(hard_state(1, 1, 0), None, entries)).unwrap();
    }
    at.journal.sync().unwrap();
}

/// Opens a copy of a sole member's disk with other contents in its newest segment. Returns whether
/// the start is refused, and otherwise checks that the log reaches `last`.
fn is_refused(disk: &SimDisk, contents: &[u8], last: Index, context: &str) -> bool {
    let disk = disk.copy();
    disk.set_contents(disk.segments().last().unwrap(), contents);
    match open(&disk, &GROWING, None) {
        Ok(at) => {
            assert_eq!(at.recovered.last.index, last, "{context}: entries were lost silently");
            false
        }
        Err(OpenError::LogLost { .. }) => true,
        Err(error) => panic!("{context}: {error}"),
    }
}

fn newest_contents(disk: &SimDisk) -> Vec<u8> {
    disk.contents(disk.segments().last().unwrap())
}

/// The end of the last sector that holds data.
fn used_size(contents: &[u8]) -> usize {
    (contents.iter().rposition(|byte| *byte != 0).unwrap() + 1).next_multiple_of(SECTOR)
}

/// Cuts the newest segment at every sector, and within every batch header.
fn check_cuts(disk: &SimDisk, last: Index, context: &str) {
    let contents = newest_contents(disk);
    for sector in (0..used_size(&contents)).step_by(SECTOR) {
        for size in [sector, sector + 50] {
            let context = format!("{context}, cut at {size}");
            assert!(is_refused(disk, &contents[..size], last, &context), "{context}");
        }
    }
}

#[test]
fn cut_at_any_sector_is_detected() {
    for seed in 0..6 {
        let mut prng = Prng::new(seed);
        let mut disk = sole_member();
        for round in 0..4 {
            let mut at = open(&disk, &GROWING, None).unwrap();
            for _ in 0..prng.between(1, 4) {
                append_drawn(&mut at, &mut prng);
            }
            let last = at.journal.last().index;
            drop(at);
            disk = disk.after_crash(Loss::All);
            check_cuts(&disk, last, &format!("seed {seed}, round {round}"));
        }
    }
}

#[test]
fn cut_is_detected_after_appending_to_a_full_segment_of_an_older_build() {
    let disk = sole_member();
    append_synced(&mut opened(&disk), hard_state(1, 1, 0), None, vec![entry(1, 1, 10)]);
    // Older builds let a batch end where the recorded size does: here after two sectors.
    let path = disk.segments().pop().unwrap();
    let mut bytes = disk.contents(&path);
    bytes.truncate(2 * SECTOR);
    bytes[504..508].copy_from_slice(&2_u32.to_le_bytes());
    let sum = checksum_seeded(1, &bytes[..508]);
    bytes[508..512].copy_from_slice(&sum.to_le_bytes());
    let batch = &mut bytes[SECTOR..SECTOR + 96];
    batch[92..].copy_from_slice(&2_u32.to_le_bytes());
    let sum = checksum_seeded(1 << 40 | SECTOR as u64, &batch[8..]);
    batch[4..8].copy_from_slice(&sum.to_le_bytes());
    disk.set_contents(&path, &bytes);

    append_synced(&mut opened(&disk), hard_state(1, 1, 0), None, vec![entry(1, 2, 10)]);
    check_cuts(&disk, Index(2), "older build");
}

#[test]
fn crash_while_a_segment_grows_is_not_a_cut() {
    let append = |disk: &SimDisk| {
        let Ok(mut at) = open(disk, &GROWING, None) else { return false };
        [(1, 2000), (2, 9000), (3, 45_000)].into_iter().all(|(index, size)| {
            let write = write(hard_state(1, 1, 0), None, vec![entry(1, index, size)]);
            at.journal.append(&write).and_then(|()| at.journal.sync()).is_ok()
        })
    };
    for (step, disk, _) in crash_at_each_step(&sole_member(), append) {
        for loss in losses(step, 3) {
            let opened = open(&disk.after_crash(loss), &GROWING, None);
            assert!(opened.is_ok(), "step {step}: {:?}", opened.err());
        }
    }
}

#[test]
fn steady_writes_need_no_sync_for_growth() {
    let options = Options { segment_size_bytes: 64 << 20, ..OPTIONS };
    for size in [10_000, 1_500_000] {
        let disk = sole_member();
        let mut at = open(&disk, &options, None).unwrap();
        let mut append = |index| {
            append_synced(&mut at, hard_state(1, 1, 0), None, vec![entry(1, index, size)]);
        };
        append(1);
        let before = disk.stats().sync_count;
        let count = (6 << 20) / size as u64;
        (2..2 + count).for_each(append);
        assert_eq!(disk.stats().sync_count - before, count, "{size} bytes");
    }
}

#[test]
fn zeroes_anywhere_are_detected_after_a_clean_stop() {
    for seed in 0..6 {
        let mut prng = Prng::new(seed);
        let mut disk = sole_member();
        for round in 0..2 {
            let mut at = open(&disk, &GROWING, None).unwrap();
            append_drawn(&mut at, &mut prng);
            at.journal.record_clean_stop().unwrap();
            let last = at.journal.last().index;
            drop(at);
            disk = disk.after_crash(Loss::All);
            let contents = newest_contents(&disk);
            assert!(!is_refused(&disk, &contents, last, "intact"));
            for start in (SECTOR..used_size(&contents)).step_by(SECTOR) {
                for end in [start + SECTOR, contents.len()] {
                    let mut zeroed = contents.clone();
                    zeroed[start..end].fill(0);
                    let context = format!("seed {seed}, round {round}, zeroes at {start}..{end}");
                    assert!(is_refused(&disk, &zeroed, last, &context), "{context}");
                }
            }
        }
    }
}

#[test]
fn vote_that_is_lost_after_a_clean_stop_is_not_given_again() {
    let disk = formatted();
    let mut at = opened(&disk);
    append_synced(&mut at, hard_state(1, 1, 0), None, vec![entry(1, 1, 10)]);
    append_synced(&mut at, hard_state(2, 3, 0), None, Vec::new());
    at.journal.record_clean_stop().unwrap();
    drop(at);
    let path = disk.segments().pop().unwrap();
    let mut bytes = disk.contents(&path);
    bytes[2 * SECTOR..].fill(0);
    disk.set_contents(&path, &bytes);
    // The second clean stop must not accept the shorter log as the true one.
    for _ in 0..2 {
        let mut at = opened(&disk);
        assert!(at.journal.lost_tail().is_some() && at.recovered.hard_state.term.0 > 2);
        at.journal.record_clean_stop().unwrap();
    }
    let mut at = opened(&disk);
    let term = at.recovered.hard_state.term.0;
    append_synced(&mut at, hard_state(term, 2, 1), None, vec![entry(term, 2, 10)]);
    drop(at);
    assert_eq!(opened(&disk).journal.lost_tail(), None);
}

#[test]
fn entries_that_are_lost_after_a_clean_stop_must_be_restored() {
    let disk = formatted();
    let mut at = opened(&disk);
    append_synced(&mut at, hard_state(1, 1, 0), None, vec![entry(1, 1, 10), entry(1, 2, 10)]);
    at.journal.record_clean_stop().unwrap();
    drop(at);
    let path = disk.segments().pop().unwrap();
    let mut bytes = disk.contents(&path);
    bytes[SECTOR..].fill(0);
    disk.set_contents(&path, &bytes);
    let found = opened(&disk).recovered;
    assert_eq!((found.last.index, found.attested), (Index(0), Index(2)));
}

#[test]
fn crash_during_or_after_a_clean_stop_is_not_a_loss() {
    let run = |disk: &SimDisk| {
        (1..=2).all(|index| {
            let Ok(mut at) = open(disk, &OPTIONS, None) else { return false };
            let write = write(hard_state(1, 1, 0), None, vec![entry(1, index, 900)]);
            at.journal.append(&write).and_then(|()| at.journal.record_clean_stop()).is_ok()
        })
    };
    for (step, disk, _) in crash_at_each_step(&sole_member(), run) {
        for loss in losses(step, 3) {
            let opened = open(&disk.after_crash(loss), &OPTIONS, None);
            assert!(opened.is_ok(), "step {step}: {:?}", opened.err());
        }
    }
}

#[test]
fn clean_stop_of_another_directory_is_ignored() {
    let other = new_disk();
    format(&other, &Identity { directory: 7, ..identity() }).unwrap();
    let mut at = opened(&other);
    append_synced(&mut at, hard_state(1, 1, 0), None, vec![entry(1, 1, 10)]);
    at.journal.record_clean_stop().unwrap();
    let disk = sole_member();
    disk.set_contents("journal/stopped", &other.contents("journal/stopped"));
    assert_eq!(opened(&disk).recovered.notes, []);
}
