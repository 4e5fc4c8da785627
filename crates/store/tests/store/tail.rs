//! The end of the journal: a torn write is discarded, and damage is reported until its repair.

use kvraft_base::{
    Disk, Entry, EntryKind, Index, MemberId, Members, MembersDraft, Term, checksum_seeded,
};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Identity, Note, OpenError, Options, format, open};

use crate::{
    disk::{DiskExt, Loss, losses, new_disk},
    world::{
        OPTIONS, append_synced, checkpoint, entry, formatted, hard_state, identity,
        open_with_flipped_bytes, opened,
    },
};

const PATH: &str = "journal/0000000000000001.seg";

/// Writes a batch to sector 1, and one with a vote in `term` to sectors 2 to 5, of which 3 and 5
/// are blank.
fn fill(disk: SimDisk, term: u64) -> SimDisk {
    let mut at = opened(&disk);
    append_synced(&mut at, hard_state(1, 1, 0), None, vec![entry(1, 1, 10)]);
    let mut payload = vec![0; 1600];
    payload[1100..1110].fill(7);
    let last = Entry::new(Term(term), Index(2), EntryKind::Command, payload.into());
    append_synced(&mut at, hard_state(term, 2, 1), None, vec![last]);
    disk
}

#[test]
fn flipped_bit_in_the_last_batch_is_not_a_torn_write() {
    let mut lost_count = 0;
    let refused = open_with_flipped_bytes(&fill(formatted(), 5000), 31, |_, at, context| {
        let found = &at.recovered;
        if let Some(lost) = at.journal.lost_tail() {
            assert!(lost.term_max.0 >= 5000 && found.hard_state.term > lost.term_max, "{context}");
            lost_count += 1;
        } else {
            assert_eq!(found.hard_state, hard_state(5000, 2, 1), "{context}");
            assert_eq!(found.last.index.max(found.attested), Index(2), "{context}");
        }
    });
    assert!(refused == 0 && lost_count > 400, "{refused} refused, {lost_count} lost");
}

#[test]
fn foreign_sector_that_begins_with_zeroes_is_not_blank() {
    let disk = formatted();
    append_synced(&mut opened(&disk), hard_state(1, 1, 0), None, vec![entry(1, 1, 500)]);
    let mut bytes = disk.contents(PATH);
    bytes[1024..1536].fill(0);
    bytes[1535] = 1;
    disk.set_contents(PATH, &bytes);
    assert!(opened(&disk).journal.lost_tail().is_some());
}

#[test]
fn unreadable_sector_in_a_torn_batch_is_damage() {
    let disk = fill(formatted(), 2);
    let mut bytes = disk.contents(PATH);
    bytes[1024..1536].fill(0);
    disk.set_contents(PATH, &bytes);
    assert!(disk.break_sector(PATH, 2048));
    assert!(opened(&disk).journal.lost_tail().is_some());
}

#[test]
fn torn_write_is_not_damage() {
    let disk = fill(formatted(), 2);
    for unwritten in 1..16 {
        let mut bytes = disk.contents(PATH);
        let disk = disk.copy();
        let sectors = bytes.chunks_mut(512).skip(2).take(4).enumerate();
        sectors.filter(|(at, _)| unwritten >> at & 1 == 1).for_each(|(_, it)| it.fill(0));
        disk.set_contents(PATH, &bytes);
        let at = opened(&disk);
        assert!(at.journal.lost_tail().is_none() && at.recovered.hard_state.term <= Term(2));
    }
}

#[test]
fn loss_is_remembered_until_an_entry_of_a_later_term_is_durable() {
    let damaged = fill(formatted(), 2);
    opened(&damaged).table.commit(&checkpoint(&[entry(2, 2, 1)])).unwrap();
    damaged.flip(PATH, 1200, 1);
    for step in 1.. {
        let disk = damaged.after_restart();
        disk.set_crash_point(step);
        if open(&disk, &OPTIONS, None).is_ok() {
            return assert!(step > 5);
        }
        for loss in losses(step, 2) {
            let disk = disk.after_crash(loss);
            let term = opened(&disk).recovered.hard_state.term.0;
            for next in [entry(2, 3, 1), entry(term, 4, 1)] {
                let mut at = opened(&disk);
                assert!(matches!(at.recovered.notes.last(), Some(Note::TailLost { .. })));
                append_synced(&mut at, hard_state(term, 3, 2), None, vec![next]);
            }
            assert_eq!(opened(&disk.after_crash(Loss::All)).journal.lost_tail(), None);
        }
    }
}

#[test]
fn bounds_survive_an_unreadable_segment_and_their_own_deletion() {
    let disk = formatted();
    let mut at = opened(&disk);
    let members = Members::new([1, 2, 3, 9].map(MemberId)).unwrap().encode();
    let added = Entry::new(Term(7000), Index(1), EntryKind::Config, members);
    append_synced(&mut at, hard_state(7000, 1, 0), None, vec![added]);
    disk.remove("journal/0000000000000009.member").unwrap();
    assert_eq!(at.journal.detached_files(&at.recovered.peers).len(), 1);
    at.journal.restore_files(&at.identity, &at.recovered.peers).unwrap();
    drop(at);
    assert!((0..8).all(|sector| disk.break_sector(PATH, sector * 512)));
    let lost = opened(&disk).journal.lost_tail().unwrap();
    assert!(lost.term_max >= Term(7000) && lost.id_max == MemberId(9), "{lost:?}");
}

#[test]
fn offline_tools_report_the_loss_before_and_after_a_start() {
    let disk = fill(formatted(), 2);
    disk.flip(PATH, 1200, 1);
    for _ in 0..2 {
        let offline = Options { accepts_lost_end: true, ..OPTIONS };
        assert!(open(&disk, &offline, None).unwrap().journal.has_lost_end());
        assert!(opened(&disk).journal.lost_tail().is_some());
    }
}

#[test]
fn sole_member_keeps_a_damaged_last_batch_and_refuses() {
    let disk = new_disk();
    let members = Members::new([MemberId(1)]).unwrap();
    format(&disk, &Identity { members, ..identity() }).unwrap();
    let disk = fill(disk, 2);
    disk.flip(PATH, 1200, 1);
    let files = disk.files();
    assert!(matches!(open(&disk, &OPTIONS, None), Err(OpenError::LogLost { .. })));
    assert_eq!(disk.files(), files);
    disk.flip(PATH, 1200, 1);
    assert_eq!(opened(&disk).recovered.last.index, Index(2));
}

#[test]
fn loss_survives_a_copy_that_omits_empty_files() {
    let disk = fill(formatted(), 2);
    disk.flip(PATH, 1200, 1);
    let mut at = opened(&disk);
    let term = at.recovered.hard_state.term.0;
    append_synced(&mut at, hard_state(term, 0, 1), None, Vec::new());
    drop(at);
    let marker = disk.paths().into_iter().find(|path| path.ends_with(".lost")).unwrap();
    assert!(disk.files().iter().all(|(_, bytes)| !bytes.is_empty()));
    // Older builds left the marker empty.
    disk.set_contents(&marker, &[]);
    assert!(opened(&disk).journal.lost_tail().is_some());
    assert!(!disk.contents(&marker).is_empty());
}

#[test]
fn stale_data_in_a_segment_of_an_older_build_is_not_damage() {
    for stale in [0, 0xab] {
        let disk = fill(formatted(), 2);
        let mut bytes = disk.contents(PATH);
        bytes[8] = 1;
        let sum = checksum_seeded(1, &bytes[..508]);
        bytes[508..512].copy_from_slice(&sum.to_le_bytes());
        bytes[6 * 512..].fill(stale);
        disk.set_contents(PATH, &bytes);
        let mut at = opened(&disk);
        assert_eq!(at.recovered.notes, []);
        append_synced(&mut at, hard_state(2, 2, 1), None, Vec::new());
        assert_eq!(disk.contents(PATH), bytes, "new batches go to a blank segment");
    }
}

fn members(ids: &[u64], id_max: u64) -> Members {
    let voters = ids.iter().copied().map(MemberId).collect();
    MembersDraft { voters, id_max: MemberId(id_max), ..MembersDraft::default() }.finish().unwrap()
}

fn config(term: u64, index: u64, members: &Members) -> Entry {
    Entry::new(Term(term), Index(index), EntryKind::Config, members.encode())
}

#[test]
fn last_member_of_a_cluster_keeps_an_unreadable_batch() {
    for has_added_member in [false, true] {
        let disk = formatted();
        let mut at = opened(&disk);
        append_synced(&mut at, hard_state(1, 1, 0), None, vec![config(1, 1, &members(&[1], 3))]);
        let last =
            if has_added_member { config(1, 2, &members(&[1, 4], 4)) } else { entry(1, 2, 10) };
        append_synced(&mut at, hard_state(1, 1, 1), None, vec![last]);
        drop(at);
        assert!(disk.break_sector(PATH, 1024));
        if has_added_member {
            assert_eq!(opened(&disk).journal.lost_tail().unwrap().id_max, MemberId(4));
        } else {
            assert!(matches!(open(&disk, &OPTIONS, None), Err(OpenError::LogLost { .. })));
            disk.mend_sectors();
            assert_eq!(opened(&disk).recovered.last.index, Index(2));
        }
    }
}

#[test]
fn sole_voter_does_not_wait_for_a_learner() {
    let disk = formatted();
    let mut draft = members(&[1], 4).draft();
    draft.learners.insert(MemberId(4), false);
    let mut at = opened(&disk);
    append_synced(&mut at, hard_state(1, 1, 0), None, vec![config(1, 1, &draft.finish().unwrap())]);
    append_synced(&mut at, hard_state(1, 1, 1), None, vec![entry(1, 2, 10)]);
    drop(at);
    disk.flip(PATH, 1024 + 100, 1);
    assert!(matches!(open(&disk, &OPTIONS, None), Err(OpenError::LogLost { .. })));
}

#[test]
fn member_bound_covers_the_members_of_a_snapshot() {
    let disk = formatted();
    let position = entry(1, 9, 0).position();
    let grown = members(&[1, 4, 5], 5);
    opened(&disk).journal.reset(position, hard_state(1, 1, 9), Some(grown)).unwrap();
    disk.flip("journal/0000000000000002.seg", 100, 1);
    let at = opened(&disk);
    assert_eq!(at.recovered.members, identity().members);
    assert_eq!(at.journal.lost_tail().unwrap().id_max, MemberId(5));
}

#[test]
fn member_bound_forgets_a_truncated_addition() {
    let disk = formatted();
    let mut at = opened(&disk);
    let added = config(1, 1, &members(&[1, 2, 3, 4], 4));
    append_synced(&mut at, hard_state(1, 1, 0), None, vec![added]);
    append_synced(&mut at, hard_state(2, 2, 0), Some(1), vec![entry(2, 1, 10)]);
    append_synced(&mut at, hard_state(2, 2, 1), None, vec![entry(2, 2, 10)]);
    drop(at);
    disk.flip(PATH, 1536 + 100, 1);
    assert!(opened(&disk).journal.lost_tail().unwrap().id_max <= MemberId(3));
}
