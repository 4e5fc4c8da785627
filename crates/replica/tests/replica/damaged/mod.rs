//! Tests of journals and snapshots that are corrupt despite valid checksums.
//!
//! The fuzz targets `journals` and `snapshots` in `tests/fuzz/` use these modules, with these
//! samples as their seed corpus.

mod journals;
mod samples;
mod snapshots;

use std::cell::Cell;

use kvraft_fuzzing::read_mutated;

use self::journals::{APPEND, FLIP, FORGE, Outcome, SYNCS};

/// Returns how many of `count` mutated samples are accepted.
fn taken_count(samples: &[Vec<u8>], count: u64, read: fn(&[u8]) -> bool) -> u64 {
    assert!(samples.iter().all(|sample| read(sample)), "the samples are accepted");
    let taken = Cell::new(0);
    read_mutated(samples, count, |input| taken.set(taken.get() + u64::from(read(input))));
    taken.get()
}

#[test]
fn damaged_journals_are_refused_or_recovered() {
    let count = taken_count(&samples::journals(), 300, journals::read);
    assert!(100 < count && count < 300, "{count} were recovered");
}

#[test]
fn damaged_snapshots_are_refused_or_served() {
    let count = taken_count(&samples::snapshots(), 500, snapshots::read);
    assert!(10 < count && count < 490, "{count} were served");
}

/// A header whose sequence number or index would overflow counts as corrupt.
#[test]
fn numbers_of_a_journal_do_not_overflow() {
    let segment_index = 57;
    let segment_sequence = 65;
    let batch_sequence = 16;
    for place in [segment_index, segment_sequence] {
        let steps = [&[FORGE, 0, 0, place][..], &[0xff; 8]];
        assert_eq!(journals::run(&steps.concat()), Outcome::TailLost);
    }
    for sequence in [0, u64::MAX] {
        let written = [APPEND, 2, 9, SYNCS];
        let forged = [FORGE, 0, 1, batch_sequence];
        let steps = [&written[..], &forged, &sequence.to_le_bytes(), &[FLIP, 0, 0, 3]];
        assert_eq!(journals::run(&steps.concat()), Outcome::TailLost);
    }
}

/// A state whose revision would overflow is rejected. A state whose auth revision would overflow is
/// installed and served.
#[test]
fn revisions_of_a_snapshot_do_not_overflow() {
    let with = |before: &[u8], offset: usize, number: [u8; 8]| {
        let [mut input, _] = samples::snapshots();
        let at = input.windows(before.len()).rposition(|it| it == before).expect("it has the row");
        input[at + before.len() + offset..][..8].copy_from_slice(&number);
        snapshots::read(&input)
    };
    // A row's key is followed by its size and version. The auth row also has a flag.
    assert!(!with(b"\x02\x05state", 2, i64::MAX.to_le_bytes()));
    assert!(with(b"\x04\x01s", 3, u64::MAX.to_le_bytes()));
}
