//! A damaged table is never used to serve reads. It is moved aside, and the journal and hard state
//! are kept.

use kvraft_base::{
    Damage, Disk, Entry, Index, META_APPLIED, MemberId, Members, Position, TableId, TableOp,
};
use kvraft_simdisk::SimDisk;
use kvraft_store::{
    Identity, Note, OpenError, Opened, Options, SetAside, Table, TableError, format, inspect,
    inspect_damaged, open,
};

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

/// Reads everything, as a server does when it starts, and starts without the table if that fails.
fn start(disk: &SimDisk) -> Result<Opened, OpenError> {
    let inspection = inspect(disk, &OPTIONS, None)?;
    let visit = &mut |_: &[u8], _: &[u8]| std::ops::ControlFlow::Continue(());
    let id = TableId::Records;
    let read =
        inspection.table().map(|it| kvraft_base::Records::scan(&it.reader(), id, &[], None, visit));
    match read {
        Some(Err(damage)) => inspect_damaged(disk, &OPTIONS, None, damage)?.start(),
        Some(Ok(())) | None => inspection.start(),
    }
}

fn lost_row() -> Damage {
    Damage::Lost { what: "revision 7".into(), detail: "not in the table".into() }
}

fn corrupt_and_rebuild(disk: &SimDisk) {
    disk.flip("table", 40, 1);
    assert!(is_set_aside(&opened(disk)));
}

fn is_set_aside(at: &Opened) -> bool {
    matches!(at.recovered.notes.first(), Some(Note::TableSetAside { .. }))
}

/// After a flipped byte in the table, either reads are correct, or the table is discarded and the
/// journal has everything needed to rebuild it.
#[test]
fn a_damaged_table_is_set_aside() {
    let (whole, log) = used(&[1, 2, 3], 0);
    let expected = rows(&opened(&whole.copy()).table.reader());
    let size = whole.contents("table").len();
    let mut same = 0;
    let mut rebuilt = 0;
    for offset in (0..512).chain((512..size).step_by(509)) {
        let disk = whole.copy();
        disk.flip("table", offset, 1 << (offset % 8));
        let at = start(&disk).unwrap();
        if !is_set_aside(&at) {
            assert_eq!(rows(&at.table.reader()), expected, "offset {offset}");
            same += 1;
            continue;
        }
        let at = opened(&disk.after_crash(Loss::All));
        assert_eq!(at.recovered.hard_state, hard_state(4, 2, 20), "offset {offset}");
        assert_eq!(at.recovered.applied, Position::ZERO, "offset {offset}");
        assert_eq!(at.recovered.tail, log, "offset {offset}");
        assert!(at.recovered.attested <= Index(30), "offset {offset}: log incomplete");
        rebuilt += 1;
    }
    assert!(rebuilt > 300 && same > 0, "{rebuilt} rebuilt, {same} without effect");
}

/// Damage found at runtime is persisted, so the next start rejects the table even if it would not
/// detect the damage itself.
#[test]
fn damage_detected_at_runtime_is_persisted() {
    let (disk, _) = used(&[1, 2, 3], 0);
    let at = opened(&disk);
    at.table.reader().mark_damaged(&lost_row());
    drop(at);
    let disk = disk.after_crash(Loss::All);
    let accepting = Options { accepts_damaged_table: true, ..OPTIONS };
    let notes = open(&disk, &accepting, None).unwrap().recovered.notes;
    assert!(matches!(&notes[..], [Note::Damaged { .. }]), "{notes:?}");
    let note = opened(&disk).recovered.notes[0].to_string();
    assert!(note.contains("revision 7"), "{note}");
    let at = opened(&disk.after_crash(Loss::All));
    assert_eq!(at.recovered.applied, Position::ZERO);
    assert_eq!(at.recovered.notes, []);
}

#[test]
fn marker_without_text_refers_to_the_log() {
    let (disk, _) = used(&[1], 15);
    disk.create("table.rebuild").unwrap();
    let error = open_error(&disk);
    assert!(error.to_string().contains("the previous process logged the cause"), "{error}");
}

#[test]
fn marker_of_a_damaged_block_ends_when_the_file_is_put_back() {
    for members in [&[1][..], &[1, 2, 3]] {
        let (disk, _) = used(members, 15);
        drop(opened(&disk));
        let intact = disk.contents("table");
        let offset = intact.windows(5).position(|bytes| bytes == b"17@1 ").unwrap();
        disk.flip("table", offset, 1);
        let at = opened(&disk);
        let id = TableId::Records;
        kvraft_base::Records::read(&at.table.reader(), id, &crate::world::key(17)).unwrap_err();
        drop(at);
        assert!(disk.paths().contains(&"table.rebuild".into()));
        let inspected = inspect(&disk, &OPTIONS, None);
        assert!(!inspected.is_ok_and(|it| it.table().is_some()), "the damage is still there");
        disk.set_contents("table", &intact);
        assert_eq!(opened(&disk).recovered.applied.index, Index(20));
        assert!(!disk.paths().contains(&"table.rebuild".into()));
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
    let recovered = opened(&disk).recovered;
    assert_eq!((recovered.tail, recovered.notes), (log, vec![Note::TableMissing]));
}

#[test]
fn second_rebuild_keeps_the_first_damaged_table_until_it_is_replaced() {
    let (disk, _) = used(&[1, 2, 3], 15);
    let mut damaged = Vec::new();
    for _ in 0..2 {
        disk.flip("table", 40, 1);
        damaged.push(disk.contents("table"));
        assert_eq!(opened(&disk).journal.replacement(Index::ZERO), None);
    }
    assert_eq!(["table.damaged", "table.damaged.2"].map(|it| disk.contents(it)), damaged[..]);
    let salvaged = kvraft_store::salvage(&disk).unwrap().table;
    assert_eq!(salvaged.applied().map(|it| it.index), Some(Index(20)));

    let proof = opened(&disk).journal.replacement(Index(20)).unwrap();
    SetAside::list(&disk).unwrap().remove_older(&disk, proof).unwrap();
    let tables: Vec<_> = disk.paths().into_iter().filter(|it| it.starts_with("table")).collect();
    assert_eq!(tables, ["table", "table.damaged.2"]);
}

#[test]
fn disk_that_damages_every_new_table_is_given_up() {
    let (disk, _) = used(&[1, 2, 3], 15);
    (0..16).for_each(|_| corrupt_and_rebuild(&disk));
    disk.flip("table", 40, 1);
    assert!(open_error(&disk).to_string().contains("replace this disk"));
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

    // A server that started alone may have peers by now.
    let (disk, _) = used_by(&[1], Some(&[1, 2, 3]), 15);
    corrupt_and_rebuild(&disk);
}

/// No peer can help a sole voter. Only the current voters matter, not the initial members.
#[test]
fn sole_voter_without_the_whole_log_refuses_and_changes_nothing() {
    for (founders, later) in [(&[1][..], None), (&[1, 2, 3], Some(&[1][..]))] {
        let (disk, log) = used_by(founders, later, 15);
        let files = disk.files();
        let error = inspect_damaged(&disk, &OPTIONS, None, lost_row()).unwrap_err();
        assert!(matches!(error, OpenError::TableLost { .. }), "{error}");
        assert_eq!(disk.files(), files);

        disk.flip("table", 40, 1);
        let files = disk.files();
        for _ in 0..2 {
            let error = open_error(&disk).to_string();
            assert!(error.contains("table at offset 0") && error.contains("--salvage"), "{error}");
            assert_eq!(disk.files(), files);
        }
        disk.flip("table", 40, 1);
        assert_eq!(opened(&disk).recovered.tail, log[20..]);
    }
}

/// Cuts the power at every operation of a rebuild. The rebuild is repeated, and the damaged file is
/// kept.
#[test]
fn rebuild_survives_power_loss() {
    let (whole, log) = used(&[1, 2, 3], 0);
    whole.flip("table", 40, 1);
    let damaged = whole.contents("table");
    for (at, disk, done) in crash_at_each_step(&whole, |disk| start(disk).is_ok()) {
        for loss in losses(at, 2) {
            let context = format!("operation {at}, {loss:?}");
            let disk = disk.after_crash(loss);
            let opened = start(&disk).unwrap();
            assert!(!done || !is_set_aside(&opened), "{context}: a finished rebuild was repeated");
            assert_eq!(opened.recovered.tail, log, "{context}");
            assert_eq!(opened.recovered.hard_state, hard_state(4, 2, 20), "{context}");
            assert_eq!(disk.contents("table.damaged"), damaged, "{context}");
        }
    }
}

/// Damages the table, and returns a start on a disk that has room for an empty table only in place
/// of the damaged one.
fn damage_and_fill(disk: &SimDisk) -> impl Fn(&SimDisk) -> Result<Opened, OpenError> {
    disk.flip("table", 40, 1);
    disk.open("table").unwrap().set_len(4 << 20).unwrap();
    let used_bytes: usize = disk.paths().iter().map(|path| disk.contents(path).len()).sum();
    move |disk| {
        disk.set_capacity(Some(used_bytes as u64 + (64 << 10)));
        start(disk)
    }
}

#[test]
fn full_disk_keeps_a_damaged_table_unless_the_log_replaces_it() {
    for members in [&[1][..], &[1, 2, 3]] {
        for (released, is_kept) in [(20, true), (0, false)] {
            let (disk, _) = used(members, released);
            let start_when_full = damage_and_fill(&disk);
            let files = disk.files();
            let is_refused = start_when_full(&disk).is_err();
            assert_eq!((is_refused, disk.files() == files), (is_kept, is_kept), "{members:?}");
        }
    }
}

#[test]
fn rebuild_on_a_full_disk_survives_power_loss() {
    let (whole, log) = used(&[1, 2, 3], 0);
    let start_when_full = damage_and_fill(&whole);
    for (at, disk, _) in crash_at_each_step(&whole, |disk| start_when_full(disk).is_ok()) {
        for loss in losses(at, 2) {
            let recovered = start_when_full(&disk.after_crash(loss)).unwrap().recovered;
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
    let at = table.applied();
    let chunks = chunks(&table, 2000);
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

/// Runs `reports_failure` on copies of `disk`, with a failure of each of its syncs in turn.
fn fail_each_sync(disk: &SimDisk, reports_failure: impl Fn(&SimDisk) -> bool) {
    for sync_count in 1.. {
        let disk = disk.copy();
        disk.arm_sync_failure(sync_count, true);
        assert_eq!(reports_failure(&disk), disk.has_failed(), "sync {sync_count}");
        if !disk.has_failed() {
            assert!(sync_count > 1, "nothing was synced");
            break;
        }
    }
}

#[test]
fn any_failed_sync_ends_a_rebuild() {
    let (disk, _) = used(&[1, 2, 3], 10);
    opened(&disk).table.reader().mark_damaged(&lost_row());
    fail_each_sync(&disk, |disk| {
        let Ok(started) = start(disk) else { return true };
        assert!(!disk.has_failed(), "the start ignored a failed sync");
        started.table.close().is_err()
    });
}

/// A caller may continue after damage, but not after a failed sync.
#[test]
fn failed_sync_of_a_damaged_table_is_reported_as_a_disk_failure() {
    let (disk, _) = used(&[1, 2, 3], 10);
    let row = TableOp::Put { table: TableId::Meta, key: META_APPLIED.into(), value: "?".into() };
    opened(&disk).table.write_rows(&[row]).unwrap();
    fail_each_sync(&disk, |disk| {
        matches!(Table::open(disk, &OPTIONS).unwrap_err(), TableError::Damage(Damage::Disk(_)))
    });
}
