//! Converting a directory to a new cluster is atomic under power loss.

use kvraft_base::{ClusterId, Disk as _, Entry, EntryKind, HardState, Index, MemberId, Members};
use kvraft_simdisk::SimDisk;
use kvraft_store::{
    Identity, Note, OpenError, Opened, Options, form_new_cluster, open, read_identity,
};

use crate::{
    disk::{DiskExt, Loss, losses, new_disk},
    world::{
        OPTIONS, append_all, append_synced, checkpoint, crash_at_each_step, entry, formatted,
        hard_state, identity, open_error, opened, position, release, rows, write,
    },
};

const OLD: ClusterId = ClusterId(77);
const NEW: ClusterId = ClusterId(78);

/// Builds a log of 40 entries in many small segments, and a table up to entry 20.
fn used() -> SimDisk {
    let disk = formatted();
    let mut at = opened(&disk);
    let log: Vec<Entry> = (1..=40).map(|index| entry(3, index, 300)).collect();
    append_all(&mut at, hard_state(5, 2, 20), log.chunks(3).map(<[Entry]>::to_vec));
    at.table.commit(&checkpoint(&log[..20])).unwrap();
    release(&mut at.journal, Index(5)).unwrap();
    drop(at);
    disk.after_crash(Loss::All)
}

fn new_identity() -> Identity {
    Identity { cluster: NEW, members: Members::new([MemberId(1)]).unwrap(), ..identity() }
}

/// The entries after the table's position, followed by a new configuration.
fn new_log(opened: &Opened) -> (HardState, Vec<Entry>) {
    let term = opened.recovered.hard_state.term.next();
    let mut entries = opened.recovered.tail.clone();
    let payload = new_identity().members.encode();
    let index = opened.recovered.last.index.next();
    entries.push(Entry::new(term, index, EntryKind::Config, payload));
    let commit = opened.recovered.hard_state.commit;
    (HardState { term, vote: Some(MemberId(1)), commit }, entries)
}

fn convert(disk: &SimDisk) -> Result<(), OpenError> {
    let at = open(disk, &OPTIONS, Some((OLD, MemberId(1))))?;
    let (hard_state, entries) = new_log(&at);
    form_new_cluster(disk, at, &new_identity(), hard_state, &entries)
}

/// Asserts that the directory is entirely old or entirely new. Returns whether it is new.
fn check(disk: &SimDisk, whole: &SimDisk, context: &str) -> bool {
    let expected = opened(&whole.copy());
    // `read_identity` must agree with the identity that `open` recovers.
    let owner = read_identity(disk).unwrap_or_else(|error| panic!("{context}: {error}"));
    let at = open(disk, &OPTIONS, Some((owner.cluster, owner.member)));
    let at = at.unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(at.identity, owner, "{context}");
    let is_new = at.identity == new_identity();
    let (hard_state, entries) = if is_new {
        new_log(&expected)
    } else {
        assert_eq!(at.identity, identity(), "{context}");
        (expected.recovered.hard_state, expected.recovered.tail.clone())
    };
    assert_eq!(at.recovered.hard_state, hard_state, "{context}");
    assert_eq!(at.recovered.tail, entries, "{context}");
    assert!(!is_new || at.recovered.attested == at.recovered.last.index, "{context}");
    assert_eq!(rows(&at.table.reader()), rows(&expected.table.reader()), "{context}");
    assert!(!disk.paths().iter().any(|path| path.contains("refound")), "{context}");
    is_new
}

/// The converted directory has the new identity, the old table, and the old log with a new tail.
/// This server and the old cluster's servers reject each other from the start.
#[test]
fn conversion_keeps_the_table_and_the_log() {
    let whole = used();
    let disk = whole.copy();
    convert(&disk).unwrap();
    let disk = disk.after_crash(Loss::All);
    let error = open(&disk, &OPTIONS, Some((OLD, MemberId(1)))).unwrap_err();
    assert!(matches!(error, OpenError::Foreign { cluster: NEW, .. }), "{error}");
    assert!(check(&disk, &whole, "a new cluster"));
    // The directory then works like any other.
    let mut at = opened(&disk);
    let next = entry(6, 42, 10);
    let state = at.recovered.hard_state;
    append_synced(&mut at, state, None, vec![next.clone()]);
    drop(at);
    let at = opened(&disk.after_crash(Loss::All));
    assert_eq!(at.recovered.tail.last(), Some(&next));
    assert_eq!(at.recovered.last, position(6, 42));
}

/// After a power loss at any point, with any data loss, the directory is either old or new, and a
/// retry completes the conversion.
#[test]
fn conversion_is_atomic_under_power_loss() {
    let whole = used();
    let mut old_count = 0;
    let mut new_count = 0;
    for (at, disk, done) in crash_at_each_step(&whole, |disk| convert(disk).is_ok()) {
        for loss in losses(at, 2) {
            let context = format!("operation {at}, {loss:?}");
            let crashed = disk.after_crash(loss);
            let is_new = check(&crashed, &whole, &context);
            assert!(is_new || !done, "{context}: a finished conversion was lost");
            *if is_new { &mut new_count } else { &mut old_count } += 1;
            if !is_new {
                convert(&crashed).unwrap();
                assert!(check(&crashed.after_crash(Loss::All), &whole, &context));
            }
        }
    }
    assert!(old_count > 40 && new_count > 20, "{old_count} stayed old, {new_count} became new");
}

/// Returns a copy of `whole` in which `lose` has destroyed part of the journal.
fn without(whole: &SimDisk, lose: impl Fn(&SimDisk, &[String])) -> SimDisk {
    let disk = whole.copy();
    lose(&disk, &disk.segments());
    disk
}

/// The table contains every entry, as on an idle server. After any loss in its journal, a normal
/// start fails, but a caller that accepts the loss can continue from the table.
#[test]
fn table_can_be_recovered_without_its_journal() {
    let whole = used();
    let mut at = opened(&whole);
    let rest: Vec<Entry> = (21..=40).map(|index| entry(3, index, 300)).collect();
    at.table.commit(&checkpoint(&rest)).unwrap();
    let expected = rows(&at.table.reader());
    drop(at);
    let remove = |disk: &SimDisk, paths: &[String]| {
        paths.iter().for_each(|path| disk.remove(path).unwrap());
    };
    let bare = new_disk();
    for path in whole.paths().iter().filter(|path| !path.starts_with("journal")) {
        bare.set_contents(path, &whole.contents(path));
    }
    let cases = [
        without(&whole, |disk, all| drop(disk.set_contents(all.last().unwrap(), &[0; 300]))),
        without(&whole, |disk, all| {
            let newest = all.last().unwrap();
            disk.set_contents(newest, &disk.contents(newest)[..600]);
        }),
        without(&whole, |disk, all| {
            let newest = all.last().unwrap();
            disk.set_contents(newest, &vec![0; disk.contents(newest).len()]);
        }),
        without(&whole, |disk, all| remove(disk, &all[all.len() - 1..])),
        without(&whole, |disk, all| remove(disk, &all[1..])),
        without(&whole, remove),
        without(&whole, |disk, all| remove(disk, &[all, &["journal/newest".into()]].concat())),
        bare,
    ];
    let accepting = Options { accepts_lost_end: true, ..OPTIONS };
    for (number, disk) in cases.iter().enumerate() {
        for _ in 0..2 {
            let error = open_error(disk);
            assert!(matches!(error, OpenError::HardStateLost { .. }), "case {number}: {error}");
            let at = open(disk, &accepting, None).unwrap();
            assert!(at.journal.has_lost_end(), "case {number}");
            assert_eq!(at.recovered.last.index, Index(40), "case {number}");
            assert_eq!(rows(&at.table.reader()), expected, "case {number}");
        }
        let at = open(disk, &accepting, None).unwrap();
        let (hard_state, entries) = new_log(&at);
        form_new_cluster(disk, at, &new_identity(), hard_state, &entries).unwrap();
        let disk = disk.after_crash(Loss::All);
        let mut at = opened(&disk);
        assert_eq!(
            (&at.identity, at.recovered.last.index),
            (&new_identity(), Index(41)),
            "case {number}"
        );
        assert_eq!(rows(&at.table.reader()), expected, "case {number}");
        let state = at.recovered.hard_state;
        at.journal.append(&write(state, None, vec![entry(state.term.0, 42, 10)])).unwrap();
    }
}

#[test]
fn completing_a_conversion_survives_power_loss() {
    let whole = used();
    let marked = crash_at_each_step(&whole, |disk| convert(disk).is_ok())
        .map(|(_, disk, _)| disk.after_crash(Loss::All))
        .find(|disk| disk.paths().contains(&"refound".into()))
        .unwrap();
    for (at, disk, _) in crash_at_each_step(&marked, |disk| open(disk, &OPTIONS, None).is_ok()) {
        for loss in losses(at, 1) {
            let context = format!("operation {at}, {loss:?}");
            assert!(check(&disk.after_crash(loss), &whole, &context), "{context}");
        }
    }
    let at = opened(&marked);
    let completed = Note::NewCluster { cluster: NEW };
    assert!(at.recovered.notes.contains(&completed), "{:?}", at.recovered.notes);
}

/// Corruption of any entry in the new log, including the last, is treated as damage and not as a
/// torn tail.
#[test]
fn the_new_log_attests_itself() {
    let whole = used();
    convert(&whole).unwrap();
    drop(opened(&whole));
    let segments = whole.segments();
    let [segment] = &segments[..] else { panic!("{segments:?}") };
    let size = whole.contents(segment).len();
    for offset in (512..size - 512).step_by(509) {
        let disk = whole.copy();
        disk.flip(segment, offset, 1);
        match open(&disk, &OPTIONS, None) {
            Ok(at) => assert_eq!(at.recovered.last.index, Index(41), "offset {offset}"),
            Err(error) => assert!(error.to_string().contains("durable up to 41"), "{error}"),
        }
    }
}

#[test]
fn conversion_rejects_a_gap_between_table_and_journal() {
    let disk = formatted();
    let mut at = opened(&disk);
    append_all(&mut at, hard_state(5, 2, 20), (1..=40).map(|index| vec![entry(3, index, 300)]));
    release(&mut at.journal, Index(20)).unwrap();
    drop(at);
    let error = convert(&disk).unwrap_err();
    assert!(matches!(error, OpenError::Gap { .. }), "{error}");
    assert_eq!(opened(&disk).identity, identity());
}
