//! A start on files that do not match destroys nothing, so the right ones restore all data.

use kvraft_base::{Disk as _, Entry, Index, MemberId, Members, TableId};
use kvraft_simdisk::SimDisk;
use kvraft_store::{CleaningGoal, Identity, OpenError, Options, format, open, salvage};

use crate::{
    disk::{DiskExt, losses, new_disk},
    world::{
        OPTIONS, Rows, append_all, append_synced, checkpoint, crash_at_each_step, entry,
        hard_state, identity, key, open_error, opened, release, rows,
    },
};

const ALONE: &[u64] = &[1];
const CLUSTER: &[u64] = &[1, 2, 3];

/// A directory with 40 entries, whose values are in record segments.
struct Directory {
    disk: SimDisk,
    /// The file `table` after 20 entries.
    old_table: Vec<u8>,
    rows: Rows,
}

impl Directory {
    /// With `is_cleaned`, the values of the old table have moved to other segments since.
    fn new(ids: &[u64], released: u64, is_cleaned: bool) -> Self {
        let disk = new_disk();
        let members = Members::new(ids.iter().copied().map(MemberId)).unwrap();
        format(&disk, &Identity { members, ..identity() }).unwrap();
        let mut at = opened(&disk);
        let log: Vec<Entry> = (1..=40).map(|index| entry(1, index, 300)).collect();
        append_all(&mut at, hard_state(1, 1, 0), log.chunks(2).map(<[Entry]>::to_vec));
        append_synced(&mut at, hard_state(1, 1, 40), None, Vec::new());
        at.table.enable_segments().unwrap();
        at.table.commit(&checkpoint(&log[..20])).unwrap();
        let old_table = disk.contents("table");
        at.table.commit(&checkpoint(&log[20..])).unwrap();
        if is_cleaned {
            let mut keys = (1..=5).map(key);
            at.table.remove(TableId::Records, &mut || keys.next(), usize::MAX).unwrap();
            let goal = CleaningGoal::Sparse { dead_bytes_min: 0 };
            while at.table.cleaning_bytes(goal).is_some() {
                at.table.clean(goal, u64::MAX, 700).unwrap();
            }
        }
        release(&mut at.journal, Index(released)).unwrap();
        let rows = rows(&at.table.reader());
        Self { disk, old_table, rows }
    }

    fn assert_is_whole(&self, disk: &SimDisk) {
        let at = opened(disk);
        assert_eq!(rows(&at.table.reader()), self.rows);
        assert_eq!((at.recovered.last.index, at.recovered.attested), (Index(40), Index(40)));
    }
}

#[test]
fn old_table_costs_no_values() {
    for ids in [ALONE, CLUSTER] {
        for (released, is_cleaned) in [(35, false), (15, true)] {
            let directory = Directory::new(ids, released, is_cleaned);
            let disk = &directory.disk;
            let table = directory.disk.contents("table");
            disk.set_contents("table", &directory.old_table);
            for _ in 0..2 {
                assert_eq!(open(disk, &OPTIONS, None).is_err(), ids == ALONE, "{released}");
            }
            disk.set_contents("table", &table);
            directory.assert_is_whole(disk);
        }
    }
}

#[test]
fn offline_commands_change_no_file() {
    let Directory { disk, old_table, .. } = Directory::new(ALONE, 15, false);
    disk.set_contents("table", &old_table);
    disk.create("table.new").unwrap();
    let files = disk.files();
    drop(open(&disk, &Options { accepts_lost_end: true, ..OPTIONS }, None).unwrap());
    salvage(&disk).unwrap();
    assert_eq!(disk.files(), files);
}

#[test]
fn table_that_is_put_back_after_any_step_of_a_rebuild_has_its_values() {
    let directory = Directory::new(CLUSTER, 35, false);
    let table = directory.disk.contents("table");
    directory.disk.flip("table", 9, 4);
    let start = |disk: &SimDisk| open(disk, &OPTIONS, None).is_ok();
    for (step, disk, _) in crash_at_each_step(&directory.disk, start) {
        for loss in losses(step, 1) {
            let disk = disk.after_crash(loss);
            assert_eq!(rows(&salvage(&disk).unwrap().table), directory.rows, "step {step}");
            assert!(start(&disk));
            assert_eq!(rows(&salvage(&disk).unwrap().table), directory.rows, "step {step}");
            disk.set_contents("table", &table);
            directory.assert_is_whole(&disk);
        }
    }
}

#[test]
fn salvage_prefers_a_partly_rebuilt_table_that_the_log_continues() {
    let directory = Directory::new(ALONE, 0, false);
    let disk = &directory.disk;
    disk.flip("table", 9, 4);
    for path in disk.paths().into_iter().filter(|path| path.ends_with(".rec")) {
        disk.flip(&path, 100, 1);
    }
    let mut at = opened(disk);
    let log = at.recovered.tail.clone();
    at.table.commit(&checkpoint(&log[..30])).unwrap();
    assert!(release(&mut at.journal, Index(30)).unwrap().index > Index::ZERO);
    let salvaged = salvage(disk).unwrap();
    salvaged.table.for_each_loss(&mut |loss| panic!("{loss:?}"));
    assert_eq!(salvaged.entries, log[30..]);
}

#[test]
fn renaming_the_damaged_table_back_costs_no_values() {
    let directory = Directory::new(CLUSTER, 35, false);
    let disk = &directory.disk;
    disk.flip("table", 9, 4);
    for _ in 0..3 {
        drop(opened(disk));
        disk.rename("table.damaged", "table").unwrap();
        assert_eq!(rows(&salvage(disk).unwrap().table), directory.rows);
    }
    disk.flip("table", 9, 4);
    directory.assert_is_whole(disk);
}

/// Release 0.2.0 set a sole member's files aside, too.
#[test]
fn sole_member_serves_once_its_renamed_table_is_back() {
    let directory = Directory::new(ALONE, 35, false);
    let disk = &directory.disk;
    disk.rename("table", "table.damaged").unwrap();
    for path in disk.paths().into_iter().filter(|path| path.ends_with(".rec")) {
        disk.rename(&path, &path.replace(".rec", ".damaged")).unwrap();
    }
    assert!(matches!(open_error(disk), OpenError::TableLost { .. }));
    disk.rename("table.damaged", "table").unwrap();
    directory.assert_is_whole(disk);
}

#[test]
fn damaged_log_is_cut_only_by_the_first_write() {
    for ids in [ALONE, CLUSTER] {
        let Directory { disk, old_table, .. } = Directory::new(ids, 0, false);
        disk.set_contents("table", &old_table);
        let holds_entry = |path: &String| disk.contents(path).windows(5).any(|it| it == b"29@1 ");
        let path = disk.segments().into_iter().find(holds_entry).unwrap();
        let intact = disk.contents(&path);
        disk.flip(&path, intact.windows(5).position(|it| it == b"29@1 ").unwrap(), 1);
        let written = disk.copy();
        for _ in 0..2 {
            match open(&disk, &OPTIONS, None) {
                Ok(mut at) => _ = release(&mut at.journal, Index(20)).unwrap(),
                Err(error) => assert!(ids == ALONE && matches!(error, OpenError::LogLost { .. })),
            }
        }
        disk.set_contents(&path, &intact);
        assert_eq!(opened(&disk).recovered.last.index, Index(40));

        if ids == CLUSTER {
            let mut at = opened(&written);
            let last = at.recovered.last;
            append_synced(&mut at, hard_state(2, 2, 40), None, Vec::new());
            written.set_contents(&path, &intact);
            assert_eq!(opened(&written).recovered.last, last, "cut entries never return");
        }
    }
}

#[test]
fn file_that_is_put_back_under_a_running_server_is_kept() {
    let disk = Directory::new(CLUSTER, 35, false).disk;
    let mut at = opened(&disk);
    let record = disk.paths().into_iter().find(|path| path.ends_with(".rec")).unwrap();
    let paths = [disk.segments().remove(0), record, "table".to_owned()];
    for (extension, contents) in [("foreign", b"one"), ("foreign.2", b"two")] {
        for path in &paths {
            disk.set_contents("copy", contents);
            disk.rename("copy", path).unwrap();
        }
        at.journal.restore_files(&at.identity, &at.recovered.peers).unwrap();
        assert!(at.table.restore_segment().unwrap());
        at.table.keep_foreign_file().unwrap();
        for path in &paths {
            assert_eq!(disk.contents(&format!("{path}.{extension}")), contents);
        }
    }
}
