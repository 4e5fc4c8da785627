//! A damaged table is never used to serve reads. It is moved aside, and the journal and hard state
//! are kept.

use kvraft_base::{Damage, Disk, Entry, Index, MemberId, Members, Position};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Identity, Note, OpenError, Options, format, open, rebuild};

use crate::{
    disk::{DiskExt, Loss, losses, new_disk},
    world::{
        Failed, OPTIONS, append_all, checkpoint, chunks, configuration, crash_at_each_step, entry,
        formatted, hard_state, identity, import, open_error, opened, release, rows,
    },
};

/// Builds a directory for `members` with a log of 30 entries and a table up to entry 20.
fn used(members: &[u64], released: u64) -> (SimDisk, Vec<Entry>) {
    used_by(members, None, released)
}

/// Like `used`, but entry 20 changes the members to `later`, if given.
fn used_by(members: &[u64], later: Option<&[u64]>, released: u64) -> (SimDisk, Vec<Entry>) {
    let disk = new_disk();
    let of = |ids: &[u64]| Members::new(ids.iter().copied().map(MemberId)).unwrap();
    format(&disk, &Identity { members: of(members), ..identity() }).unwrap();
    let mut at = opened(&disk);
    let mut log: Vec<Entry> = (1..=30).map(|index| entry(1, index, 300)).collect();
    if let Some(ids) = later {
        log[19] = configuration(1, 20, &of(ids));
    }
    append_all(&mut at, hard_state(4, 2, 20), log.chunks(3).map(<[Entry]>::to_vec));
    at.table.commit(&checkpoint(&log[..10])).unwrap();
    at.table.commit(&checkpoint(&log[10..20])).unwrap();
    release(&mut at.journal, Index(released)).unwrap();
    drop(at);
    (disk.after_crash(Loss::All), log)
}

/// Opens and reads everything, as a server does when it starts.
fn open_and_read(disk: &SimDisk) -> Result<kvraft_store::Opened, Damage> {
    let lost = |error: OpenError| error.table_damage().cloned().expect("only the table is damaged");
    let at = open(disk, &OPTIONS, None).map_err(lost)?;
    let visit = &mut |_: &[u8], _: &[u8]| std::ops::ControlFlow::Continue(());
    let table = kvraft_base::TableId::Records;
    kvraft_base::Records::scan(&at.table.reader(), table, &[], None, visit)?;
    Ok(at)
}

fn corrupt_and_rebuild(disk: &SimDisk) {
    disk.flip("table", 40, 1);
    rebuild(disk, &OPTIONS, &open_and_read(disk).unwrap_err()).unwrap();
}

/// After a flipped byte in the table, either reads are correct, or the table is discarded and the
/// journal has everything needed to rebuild it.
#[test]
fn a_damaged_table_is_set_aside() {
    let (whole, log) = used(&[1, 2, 3], 0);
    let expected = rows(&opened(&whole.copy()).table.reader());
    let size = whole.contents("table").len();
    let (mut same, mut rebuilt) = (0, 0);
    for offset in (0..512).step_by(3).chain((512..size).step_by(509)) {
        let disk = whole.copy();
        disk.flip("table", offset, 1 << (offset % 8));
        let damage = match open_and_read(&disk) {
            Ok(at) => {
                assert_eq!(rows(&at.table.reader()), expected, "offset {offset}");
                same += 1;
                continue;
            }
            Err(damage) => damage,
        };
        let notes = rebuild(&disk, &OPTIONS, &damage).unwrap();
        assert!(matches!(&notes[..], [Note::TableSetAside { .. }]), "offset {offset}: {notes:?}");
        let at = opened(&disk.after_crash(Loss::All));
        assert_eq!(at.recovered.hard_state, hard_state(4, 2, 20), "offset {offset}");
        assert_eq!(at.recovered.applied, Position::ZERO, "offset {offset}");
        assert_eq!(at.recovered.tail, log, "offset {offset}");
        assert!(at.recovered.attested <= Index(30), "offset {offset}: log incomplete");
        rebuilt += 1;
    }
    assert!(rebuilt > 50 && same > 0, "{rebuilt} rebuilt, {same} without effect");
}

/// Damage found at runtime is persisted, so the next start rejects the table even if it would not
/// detect the damage itself.
#[test]
fn damage_detected_at_runtime_is_persisted() {
    let (disk, _) = used(&[1, 2, 3], 0);
    let at = opened(&disk);
    let gone = Damage::Lost { what: "revision 7".into(), detail: "not in the table".into() };
    at.table.reader().mark_damaged(&gone);
    drop(at);
    let disk = disk.after_crash(Loss::All);
    let error = open_error(&disk);
    assert!(error.to_string().contains("revision 7"), "{error}");
    let accepting = Options { accepts_damaged_table: true, ..OPTIONS };
    let notes = open(&disk, &accepting, None).unwrap().recovered.notes;
    assert!(matches!(&notes[..], [Note::Damaged { .. }]), "{notes:?}");
    rebuild(&disk, &OPTIONS, error.table_damage().unwrap()).unwrap();
    let at = opened(&disk.after_crash(Loss::All));
    assert_eq!(at.recovered.applied, Position::ZERO);
    assert_eq!(at.recovered.notes, []);
}

#[test]
fn marker_without_text_refers_to_the_log() {
    let (disk, _) = used(&[1, 2, 3], 0);
    disk.create("table.rebuild").unwrap();
    let error = open_error(&disk);
    assert!(error.to_string().contains("the previous process logged the cause"), "{error}");
}

/// The new empty table may be damaged too, before its first checkpoint. A rebuild must recreate it,
/// instead of mistaking it for the valid result of an earlier attempt.
#[test]
fn damaged_empty_table_is_recreated() {
    let (disk, log) = used(&[1, 2, 3], 0);
    let gone = Damage::Lost { what: "revision 7".into(), detail: "not in the table".into() };
    rebuild(&disk, &OPTIONS, &gone).unwrap();
    for offset in (0..disk.contents("table").len()).step_by(1024) {
        let Ok(at) = open(&disk, &OPTIONS, None) else { continue };
        at.table.reader().mark_damaged(&gone);
        drop(at);
        disk.flip("table", offset, 1);
        rebuild(&disk, &OPTIONS, &gone).unwrap();
        let mut at = opened(&disk.copy());
        at.table.commit(&checkpoint(&log[..10])).unwrap();
    }
}

#[test]
fn write_failure_does_not_mark_the_table_as_damaged() {
    let (disk, _) = used(&[1, 2, 3], 0);
    let mut at = opened(&disk);
    disk.arm_write_failure(1);
    at.table.commit(&checkpoint(&[entry(1, 21, 5)])).unwrap_err();
    drop(at);
    assert!(!disk.paths().contains(&"table.rebuild".into()));
    assert_eq!(opened(&disk.after_crash(Loss::All)).recovered.applied.index, Index(20));
}

/// A missing table counts as damaged, so an operator can request a rebuild by removing it.
#[test]
fn a_missing_table_is_rebuilt() {
    let (disk, log) = used(&[1], 0);
    disk.remove("table").unwrap();
    let damage = open_and_read(&disk).map(drop).unwrap_err();
    rebuild(&disk, &OPTIONS, &damage).unwrap();
    assert_eq!(opened(&disk).recovered.tail, log);
}

#[test]
fn only_the_newest_damaged_table_is_kept() {
    let (disk, _) = used(&[1, 2, 3], 0);
    for mask in [1, 2] {
        disk.flip("table", 40, mask);
        let bytes = disk.contents("table");
        let damage = open_and_read(&disk).map(drop).unwrap_err();
        rebuild(&disk, &OPTIONS, &damage).unwrap();
        assert_eq!(disk.contents("table.damaged"), bytes);
    }
    let kept = disk.paths().into_iter().filter(|path| path.starts_with("table")).count();
    assert_eq!(kept, 2, "{:?}", disk.paths());
}

#[test]
fn rebuild_with_released_entries_waits_for_a_snapshot() {
    let (disk, log) = used(&[1, 2, 3], 15);
    corrupt_and_rebuild(&disk);
    for _ in 0..2 {
        let at = opened(&disk);
        let released = at.recovered.released;
        assert!(released.index > Index::ZERO);
        assert_eq!(at.recovered.applied, Position::ZERO);
        assert!(at.recovered.attested <= Index(30), "log incomplete");
        assert_eq!(at.recovered.tail, log[usize::try_from(released.index.0).unwrap()..]);
        assert_eq!(at.recovered.hard_state, hard_state(4, 2, 20));
        let state_missing = Note::StateMissing { applied: Position::ZERO, released };
        assert!(at.recovered.notes.contains(&state_missing), "{:?}", at.recovered.notes);
    }

    // A server that started alone may have peers by now. If it has peers, or cannot rule them out,
    // it opens without its state and waits for a snapshot.
    for later in [Some(&[1, 2, 3][..]), None] {
        let (disk, _) = used_by(&[1], later, 15);
        corrupt_and_rebuild(&disk);
        assert_eq!(opened(&disk).recovered.applied, Position::ZERO, "{later:?}");
    }
}

/// If there is certainly no other voter, no peer can help, so the rebuild fails and modifies
/// nothing. Only the current voters matter, not the initial members.
#[test]
fn sole_voter_cannot_rebuild_without_the_full_log() {
    // The table can be opened, but neither it nor the journal contains a configuration.
    let (disk, log) = used(&[1], 15);
    let found = Damage::Lost { what: "revision 7".into(), detail: "not in the table".into() };
    for _ in 0..2 {
        let error = rebuild(&disk, &OPTIONS, &found).unwrap_err();
        assert!(matches!(error, OpenError::TableLost { .. }), "{error}");
        assert_eq!(opened(&disk).recovered.tail, log[20..]);
        // Damage to journal entries that are already applied to the table does not change the
        // result.
        disk.flip(&disk.segments()[0], 512 + 100, 1);
    }

    let (disk, _) = used_by(&[1, 2, 3], Some(&[1]), 15);
    disk.flip("table", 40, 1);
    let before = disk.contents("table");
    let damage = open_and_read(&disk).map(drop).unwrap_err();
    let error = rebuild(&disk, &OPTIONS, &damage).unwrap_err();
    assert!(matches!(error, OpenError::TableLost { .. }), "{error}");
    assert!(error.to_string().contains("table at offset 0"), "{error}");
    assert_eq!(disk.contents("table"), before);
    let again = open_and_read(&disk).map(drop).unwrap_err();
    assert_eq!(again, damage);
}

/// Cuts the power at every operation of a rebuild. The rebuild is repeated, and the damaged file is
/// kept.
#[test]
fn rebuild_survives_power_loss() {
    let (whole, log) = used(&[1, 2, 3], 0);
    whole.flip("table", 40, 1);
    let damaged = whole.contents("table");
    let damage = open_and_read(&whole.copy()).map(drop).unwrap_err();
    for (at, disk, done) in
        crash_at_each_step(&whole, |disk| rebuild(disk, &OPTIONS, &damage).is_ok())
    {
        for loss in losses(at, 2) {
            let context = format!("operation {at}, {loss:?}");
            let disk = disk.after_crash(loss);
            let mut rebuilds = 0;
            let opened = loop {
                match open_and_read(&disk) {
                    Ok(opened) => break opened,
                    Err(damage) => {
                        rebuilds += 1;
                        assert!(rebuilds <= 2, "{context}: {damage}");
                        rebuild(&disk, &OPTIONS, &damage).unwrap();
                    }
                }
            };
            assert!(!done || rebuilds == 0, "{context}: a finished rebuild was repeated");
            assert_eq!(opened.recovered.tail, log, "{context}");
            assert_eq!(opened.recovered.hard_state, hard_state(4, 2, 20), "{context}");
            assert_eq!(disk.contents("table.damaged"), damaged, "{context}");
            assert!(!disk.paths().contains(&"table.rebuild".into()), "{context}");
        }
    }
}

/// Damages the table, and returns a rebuild with a given reserve, on a disk that has room for an
/// empty table only in place of the damaged one.
fn damage_and_fill(disk: &SimDisk) -> impl Fn(&SimDisk, u64) -> Result<Vec<Note>, OpenError> {
    disk.flip("table", 40, 1);
    disk.open("table").unwrap().set_len(4 << 20).unwrap();
    let damage = open_and_read(&disk.copy()).map(drop).unwrap_err();
    let used_bytes: usize = disk.paths().iter().map(|path| disk.contents(path).len()).sum();
    move |disk, reserve_size_bytes| {
        disk.set_capacity(Some(used_bytes as u64 + (64 << 10)));
        rebuild(disk, &Options { reserve_size_bytes, ..OPTIONS }, &damage)
    }
}

#[test]
fn full_disk_keeps_a_damaged_table_without_a_reserve_or_another_copy() {
    for (members, released, reserve_bytes, is_kept) in [
        (&[1, 2, 3][..], 20, 1 << 20, false),
        (&[1, 2, 3], 20, 0, true),
        (&[1], 20, 1 << 20, true),
        (&[1], 0, 1 << 20, false),
    ] {
        let (disk, _) = used(members, released);
        let rebuild_when_full = damage_and_fill(&disk);
        let damaged = disk.contents("table");
        let result = rebuild_when_full(&disk, reserve_bytes);
        let exists = disk.paths().iter().any(|path| disk.contents(path) == damaged);
        assert_eq!((result.is_err(), exists), (is_kept, is_kept), "{members:?}, {released}");
    }
}

#[test]
fn damaged_table_is_needed_if_any_configuration_has_a_sole_voter() {
    for (first, later, is_needed) in
        [(&[1, 2][..], &[1][..], true), (&[1], &[1, 2], true), (&[1, 2], &[1, 3], false)]
    {
        let mut at = opened(&used_by(first, Some(later), 19).0);
        assert_eq!(at.journal.needs_damaged_table(Index::ZERO), is_needed, "{first:?}, {later:?}");
        let grown = configuration(1, 31, &Members::new([1, 4].map(MemberId)).unwrap());
        append_all(&mut at, hard_state(4, 2, 20), [vec![grown]]);
        let journal = at.journal;
        assert_eq!(journal.needs_damaged_table(Index::ZERO), is_needed, "{first:?}, {later:?}");
        assert!(!journal.needs_damaged_table(Index(20)), "the new table has caught up");
    }
}

#[test]
fn rebuild_on_a_full_disk_survives_power_loss() {
    let (whole, log) = used(&[1, 2, 3], 0);
    let rebuild_when_full = damage_and_fill(&whole);
    for (at, disk, _) in crash_at_each_step(&whole, |it| rebuild_when_full(it, 1 << 20).is_ok()) {
        for loss in losses(at, 2) {
            let disk = disk.after_crash(loss);
            if open_and_read(&disk).is_err() {
                rebuild_when_full(&disk, 1 << 20).unwrap();
            }
            let recovered = opened(&disk).recovered;
            assert_eq!(recovered.tail, log, "operation {at}, {loss:?}");
            assert_eq!(recovered.hard_state, hard_state(4, 2, 20), "operation {at}, {loss:?}");
        }
    }
}

/// A server that lost its table can atomically install a snapshot whose position is within its log,
/// and keep that log.
#[test]
fn a_snapshot_below_the_log_needs_no_reset() {
    let (source, log) = used(&[1, 2, 3], 0);
    let table = opened(&source).table;
    let (at, chunks) = (table.applied(), chunks(&table, 2000));
    let (disk, _) = used(&[1, 2, 3], 15);
    corrupt_and_rebuild(&disk);
    let state_missing = disk.after_crash(Loss::All);
    let install = |disk: &SimDisk| -> Result<(), Failed> {
        let opened = open(disk, &OPTIONS, None)?;
        let import = import(disk, at, &chunks)?;
        drop(opened);
        Ok(import.install_keeping_log()?)
    };
    for (cut, disk, done) in crash_at_each_step(&state_missing, |disk| install(disk).is_ok()) {
        for loss in losses(cut, 1) {
            let opened = opened(&disk.after_crash(loss));
            let applied = opened.recovered.applied;
            assert!(applied == at || (applied == Position::ZERO && !done), "cut at {cut}");
            assert_eq!(opened.recovered.last, log[29].position(), "cut at {cut}");
        }
    }
}

#[test]
fn table_of_an_unused_directory_is_rebuilt_empty() {
    let disk = formatted();
    corrupt_and_rebuild(&disk);
    assert_eq!(opened(&disk).recovered.applied, Position::ZERO);
}
