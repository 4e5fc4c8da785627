//! Journal reads, truncation, rotation, release, reset, and behaviour after a failure.

use kvraft_base::{Entry, HardState, Index, MemberId, Position};
use kvraft_simdisk::SimDisk;
use kvraft_store::{DumpItem, Note, OpenError, Options, RetentionBounds, dump, open};

use crate::{
    disk::{DiskExt, Loss, losses},
    world::{
        OPTIONS, append_all, append_synced, checkpoint, entry, formatted, hard_state, open_error,
        opened, position, release, write,
    },
};

/// A journal with entries 1..=count of term 1, one batch and one sync each.
fn filled(disk: &SimDisk, count: u64) -> kvraft_store::Opened {
    let mut at = opened(disk);
    for index in 1..=count {
        append_synced(&mut at, hard_state(1, 1, index - 1), None, vec![entry(1, index, 300)]);
    }
    at
}

fn indexes(entries: Option<Vec<Entry>>) -> Option<Vec<u64>> {
    entries.map(|entries| entries.iter().map(|entry| entry.index.0).collect())
}

#[test]
fn reads_check_their_range_and_preceding_position() {
    let disk = formatted();
    let at = filled(&disk, 20);
    assert!(disk.segments().len() > 2, "the log spans segments");
    let read = |prev, first, last, size| {
        indexes(at.journal.read(prev, Index(first), Index(last), size).unwrap())
    };
    assert_eq!(read(position(1, 4), 5, 14, usize::MAX), Some((5..=14).collect()));
    assert_eq!(read(position(0, 0), 1, 2, usize::MAX), Some(vec![1, 2]));
    assert_eq!(read(position(1, 4), 5, 14, 700), Some(vec![5, 6]), "bounded by bytes");
    assert_eq!(read(position(1, 4), 5, 14, 1), Some(vec![5]), "at least one");
    assert_eq!(read(position(2, 4), 5, 14, 700), None, "another term");
    assert_eq!(read(position(1, 4), 5, 21, 700), None, "beyond the end");
    assert_eq!(read(position(1, 4), 6, 14, 700), None, "a gap");
}

#[test]
fn truncation_within_a_batch_survives_reopening() {
    let disk = formatted();
    let mut at = opened(&disk);
    let first: Vec<Entry> = (1..=6).map(|index| entry(1, index, 10)).collect();
    at.journal.append(&write(hard_state(1, 1, 0), None, first)).unwrap();
    let second = vec![entry(2, 4, 10), entry(2, 5, 10)];
    append_synced(&mut at, hard_state(2, 2, 0), Some(4), second.clone());
    drop(at);
    let at = opened(&disk.after_crash(Loss::All));
    assert_eq!(at.recovered.last, position(2, 5));
    assert_eq!(at.recovered.tail[3..], second);
    assert_eq!(at.recovered.hard_state.vote, Some(MemberId(2)));
    let read = at.journal.read(position(1, 3), Index(4), Index(5), usize::MAX).unwrap();
    assert_eq!(read, Some(second));
}

/// A power loss during an append that extends the file may leave any file size. The batch lies
/// within the old size, so it is still complete.
#[test]
fn a_growing_segment_may_end_anywhere() {
    let options = Options { segment_size_bytes: 8192, ..OPTIONS };
    let disk = formatted();
    let mut at = open(&disk, &options, None).unwrap();
    let path = "journal/0000000000000001.seg";
    let before = disk.contents(path).len();
    let first = vec![entry(1, 1, 2000)];
    at.journal.append(&write(hard_state(1, 1, 0), None, first)).unwrap();
    drop(at);
    let whole = disk.contents(path);
    assert!(before + 1000 < whole.len());
    for size in (before..before + 600).chain(whole.len() - 600..=whole.len()) {
        let disk = disk.copy();
        disk.set_contents(path, &whole[..size]);
        let mut at = open(&disk, &options, None).unwrap();
        assert_eq!(at.recovered.last, position(1, 1), "{size} bytes");
        at.journal.append(&write(hard_state(1, 1, 0), None, vec![entry(1, 2, 2000)])).unwrap();
    }
}

/// A segment that is shorter than at its last sync was truncated externally, so term and vote may
/// be lost. It is rejected unless the caller accepts the loss to continue without peers.
#[test]
fn truncated_segment_is_rejected() {
    let disk = formatted();
    append_all(
        &mut opened(&disk),
        hard_state(1, 1, 0),
        (1..=3).map(|index| vec![entry(1, index, 10)]),
    );
    let path = "journal/0000000000000001.seg";
    let whole = disk.contents(path);
    for size in (0..whole.len()).step_by(100) {
        let disk = disk.copy();
        disk.set_contents(path, &whole[..size]);
        let error = open_error(&disk);
        assert!(matches!(error, OpenError::HardStateLost { .. }), "{size}: {error}");
    }
    // Truncate in the middle of the second batch, and between two batches.
    for (size, last) in [(1500, 1), (1536, 2)] {
        disk.set_contents(path, &whole[..size]);
        let opened = open(&disk, &Options { accepts_lost_end: true, ..OPTIONS }, None).unwrap();
        assert_eq!(opened.recovered.last, position(1, last));
        assert!(matches!(opened.recovered.notes[0], Note::EndLost { .. }));
        drop(opened);
        let error = open_error(&disk);
        assert!(
            matches!(error, OpenError::HardStateLost { .. }),
            "after accepting the loss: {error}"
        );
    }
}

/// The loss of the newest segment is detected, although the earlier ones look complete.
#[test]
fn a_journal_without_its_newest_segment_is_refused() {
    let disk = formatted();
    drop(filled(&disk, 20));
    let newest = disk.segments().pop().unwrap();
    kvraft_base::Disk::remove(&disk, &newest).unwrap();
    let error = open_error(&disk);
    assert!(error.to_string().contains(&newest), "{error}");
}

/// The remaining segments stay readable.
#[test]
fn released_segment_files_are_removed() {
    let disk = formatted();
    let mut at = filled(&disk, 20);
    let before = disk.segments().len();
    let released = release(&mut at.journal, Index(12)).unwrap();
    assert!(position(1, 1) < released && released <= position(1, 12));
    assert!(disk.segments().len() < before);
    let first = released.index.next();
    let left = at.journal.read(released, first, Index(20), usize::MAX).unwrap().unwrap();
    assert_eq!(left.first().unwrap().index, first);
    assert_eq!(at.journal.read(position(1, 1), Index(2), Index(3), 9).unwrap(), None, "released");
    at.table.commit(&checkpoint(&[entry(1, 12, 5)])).unwrap();
    drop(at);
    let disk = disk.after_crash(Loss::All);
    let at = opened(&disk);
    assert_eq!(at.recovered.notes, []);
    assert_eq!(at.recovered.last, position(1, 20));
    assert_eq!(at.recovered.released, released);
    assert_eq!(at.recovered.tail.len() as u64, 20 - 12);
}

#[test]
fn reset_keeps_the_attested_index_unless_terms_conflict() {
    for (snapshot, attested) in
        [(position(2, 10), 10), (position(1, 10), 20), (position(3, 30), 30)]
    {
        let disk = formatted();
        let mut at = filled(&disk, 20);
        at.table.commit(&checkpoint(&[entry(snapshot.term.0, snapshot.index.0, 1)])).unwrap();
        at.journal.reset(snapshot, hard_state(3, 0, 0), None).unwrap();
        drop(at);
        let at = opened(&disk.after_crash(Loss::All));
        assert_eq!((at.recovered.released, at.recovered.last), (snapshot, snapshot));
        assert_eq!(at.recovered.attested, Index(attested), "{snapshot}");
        assert_eq!(at.recovered.hard_state, hard_state(3, 0, 0));
    }
}

/// After a failed write or sync, all operations except reads fail and report the first failure.
#[test]
fn failure_poisons_the_journal() {
    let disk = formatted();
    let mut at = filled(&disk, 3);
    at.journal.append(&write(hard_state(1, 1, 0), None, vec![entry(1, 4, 1)])).unwrap();
    disk.arm_sync_failure(1, false);
    let first = at.journal.sync().unwrap_err();
    assert!(first.path.ends_with(".seg"), "{first}");
    let later = at.journal.sync().unwrap_err();
    assert!(later.to_string().contains("refused after an earlier failure"), "{later}");
    assert!(at.journal.append(&write(hard_state(1, 1, 0), None, Vec::new())).is_err());
    assert!(release(&mut at.journal, Index(1)).is_err());
    assert!(at.journal.reset(position(1, 9), HardState::default(), None).is_err());
    let read = at.journal.read(position(1, 1), Index(2), Index(3), 9).unwrap();
    assert_eq!(indexes(read), Some(vec![2]));
}

#[test]
fn dump_reports_damage() {
    let disk = formatted();
    drop(filled(&disk, 3));
    disk.flip("journal/0000000000000001.seg", 512 + 1024 + 200, 1);
    let before = disk.contents("journal/0000000000000001.seg");
    let mut found = Vec::new();
    dump(&disk, &mut |item| found.push(item)).unwrap();
    let kinds: Vec<String> = found
        .iter()
        .map(|item| match item {
            DumpItem::Segment { path, .. } => format!("segment {path}"),
            DumpItem::Batch { offset, sequence, .. } => format!("batch {sequence} at {offset}"),
            DumpItem::Entry { entry, .. } => format!("entry {}", entry.position()),
            DumpItem::Unreadable { offset, detail, .. } => format!("bad at {offset}: {detail}"),
            DumpItem::Released { path } => format!("released {path}"),
        })
        .collect();
    let expected = [
        "segment journal/0000000000000001.seg",
        "batch 1 at 512",
        "entry 1@1",
        "batch 2 at 1024",
        "entry 2@1",
        "bad at 1536: batch 3: batch checksum mismatch",
    ];
    assert_eq!(kinds, expected);
    assert_eq!(disk.contents("journal/0000000000000001.seg"), before);
}

#[test]
fn dump_skips_segments_released_concurrently() {
    let disk = formatted();
    let mut at = filled(&disk, 40);
    let listed = disk.segments().len();
    assert!(listed > 3);
    let mut released = 0;
    let mut last = Position::ZERO;
    dump(&disk, &mut |item| match item {
        DumpItem::Entry { entry, .. } => {
            if last == Position::ZERO {
                release(&mut at.journal, Index(30)).unwrap();
            }
            last = entry.position();
        }
        DumpItem::Released { .. } => released += 1,
        _ => {}
    })
    .unwrap();
    assert_eq!(last, position(1, 40));
    // Subtract 1 because the dump read the first segment before it was released.
    assert_eq!(released, listed - disk.segments().len() - 1);
    assert!(released > 0);
}

/// Batches discarded as torn never reappear, even if new batches end just before them.
#[test]
fn discarded_batches_never_reappear() {
    let disk = formatted();
    let mut at = filled(&disk, 1);
    let batch = |index| write(hard_state(1, 1, 0), None, vec![entry(1, index, 300)]);
    at.journal.append(&batch(2)).unwrap();
    at.journal.append(&batch(3)).unwrap();
    // Of two batches that were not synced, only the second reached the disk.
    let path = "journal/0000000000000001.seg";
    let mut bytes = disk.contents(path);
    bytes[1024..1536].fill(0);
    disk.set_contents(path, &bytes);
    let mut again = opened(&disk);
    assert_eq!(again.recovered.last, position(1, 1));
    assert!(matches!(again.recovered.notes[..], [Note::TornTail { offset: 1536, .. }]));
    append_synced(&mut again, hard_state(2, 2, 0), None, vec![entry(2, 2, 300)]);
    let third = open(&disk.after_crash(Loss::All), &OPTIONS, None).unwrap();
    assert_eq!(third.recovered.last, position(2, 2));
    assert_eq!(third.recovered.notes, []);
}

/// Entries kept only for lagging followers (optional entries) are limited by size, not by count.
/// Required entries are always kept. A nearly full disk keeps no optional entries.
#[test]
fn optional_entries_are_limited_in_bytes() {
    let disk = formatted();
    let options = Options { retained_size_bytes: 3 * 4096, ..OPTIONS };
    let mut at = open(&disk, &options, None).unwrap();
    for index in 1..=100 {
        let entries = vec![entry(1, index, 900)];
        append_synced(&mut at, hard_state(1, 1, 0), None, entries);
        let after = Index(index.saturating_sub(4));
        let needs = RetentionBounds { after, useful_after: Index::ZERO, is_scarce: false };
        let released = at.journal.trim(needs, None).unwrap();
        assert!(released.index <= needs.after, "{released} is needed after {index}");
        let size: usize = disk.segments().iter().map(|path| disk.contents(path).len()).sum();
        // The bound allows for the entries kept for lagging followers, four required entries, and
        // the segment in which the required ones begin.
        assert!(size <= (3 + 2 + 1) * 4096, "{size} bytes after {index}");
    }
    assert!(at.journal.released().index < Index(92), "some optional entries are retained");
    let needs = RetentionBounds { after: Index(96), useful_after: Index(96), is_scarce: true };
    let released = at.journal.trim(needs, None).unwrap();
    assert!(Index(92) < released.index && released.index <= Index(96), "{released}");
    drop(at);
    let at = opened(&disk.after_crash(Loss::All));
    assert_eq!((at.recovered.released, at.recovered.last), (released, position(1, 100)));
}

#[test]
fn large_batches_are_not_preceded_by_zeroes() {
    let disk = formatted();
    let mut at = open(&disk, &Options::default(), None).unwrap();
    let before = disk.stats().written_bytes;
    for index in 1..=40 {
        append_synced(&mut at, hard_state(1, 1, 0), None, vec![entry(1, index, 100_000)]);
    }
    assert!(disk.stats().written_bytes - before < 5_500_000, "{:?}", disk.stats());
    assert_eq!(opened(&disk.after_crash(Loss::All)).recovered.last, position(1, 40));
}

/// Appends a batch of `count` entries of 360 bytes, and returns the bytes written to the disk.
fn append_puts(disk: &SimDisk, at: &mut kvraft_store::Opened, count: u64) -> u64 {
    let before = disk.stats().written_bytes;
    let first = at.journal.last().index.0 + 1;
    let entries = (first..first + count).map(|index| entry(1, index, 335)).collect();
    append_synced(at, hard_state(1, 1, 0), None, entries);
    disk.stats().written_bytes - before
}

#[test]
fn zeroes_stop_under_concurrent_writers_and_resume_for_a_single_one() {
    let disk = formatted();
    let mut at = open(&disk, &Options::default(), None).unwrap();
    let counts = [40, 1, 2, 30, 7].repeat(50);
    let written: u64 = counts.iter().map(|count| append_puts(&disk, &mut at, *count)).sum();
    assert!(written < at.journal.size_after(Index(0)) + (64 << 10), "{written}");
    let single: Vec<_> = (0..200).map(|_| append_puts(&disk, &mut at, 1)).collect();
    let fill_count = single.iter().filter(|size| **size > 512).count();
    assert!((1..=3).contains(&fill_count), "{single:?}");
}

#[test]
fn truncation_of_a_segment_without_zeroes_is_detected() {
    const PATH: &str = "journal/0000000000000001.seg";
    let disk = formatted();
    let mut at = open(&disk, &Options::default(), None).unwrap();
    for _ in 0..5 {
        append_puts(&disk, &mut at, 400);
    }
    drop(at);
    disk.set_contents(PATH, &disk.contents(PATH)[..500_000]);
    let reopened = open(&disk, &Options::default(), None);
    assert!(!reopened.is_ok_and(|at| at.journal.lost_tail().is_none()));
}

#[test]
fn power_loss_during_a_write_into_a_hole_keeps_all_synced_entries() {
    let disk = formatted();
    disk.allow_sparse_files();
    let mut at = open(&disk, &Options::default(), None).unwrap();
    for index in 1..=8 {
        let entries = vec![entry(1, index, 200_000)];
        at.journal.append(&write(hard_state(1, 1, 0), None, entries)).unwrap();
        for loss in losses(index, 2) {
            let crashed = opened(&disk.after_crash(loss));
            assert!(crashed.recovered.last.index >= Index(index - 1));
            assert_eq!(crashed.journal.lost_tail(), None);
        }
        at.journal.sync().unwrap();
    }
}

#[test]
fn whole_log_is_released_on_a_nearly_full_disk() {
    let disk = formatted();
    let mut at = open(&disk, &Options::default(), None).unwrap();
    append_synced(&mut at, hard_state(1, 1, 0), None, vec![entry(1, 1, 300)]);
    disk.set_capacity(Some(disk.size_bytes() + (16 << 10)));
    assert_eq!(at.journal.release_all(Index(1)), Ok(position(1, 1)));
    disk.set_capacity(Some(disk.size_bytes() + (16 << 10)));
    append_synced(&mut at, hard_state(1, 1, 1), None, vec![entry(1, 2, 5000)]);
}
