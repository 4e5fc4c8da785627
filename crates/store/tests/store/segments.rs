//! Record segments: a model test, crashes, full disks, damage and repair.

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;
use kvraft_base::{Checkpoint, Disk, Index, Prng, Records, TableId, TableOp};
use kvraft_simdisk::SimDisk;
use kvraft_store::{
    CleaningGoal, Import, Options, Replacement, Rewrite, Table, TableError, is_record_damage, open,
};

use crate::{
    disk::{DiskExt, Loss, losses},
    world::{
        Failed, OPTIONS, append_synced, applied_row, chunks, crash_at_each_step, entry, formatted,
        hard_state, key, next_chunk, opened, position, rows,
    },
};

type Model = BTreeMap<u64, Bytes>;

const SPARSE: CleaningGoal = CleaningGoal::Sparse { dead_bytes_min: 0 };

fn value(number: u64, size: usize) -> Bytes {
    format!("<{number}>").bytes().cycle().take(size).collect()
}

fn put(number: u64, value: &Bytes) -> TableOp {
    TableOp::Put { table: TableId::Records, key: key(number), value: value.clone() }
}

fn commit(table: &mut Table, mut ops: Vec<TableOp>) -> Result<(), TableError> {
    let applied = position(1, table.applied().index.0 + 1);
    ops.push(applied_row(applied));
    table.commit(&Checkpoint { applied, ops })
}

fn append(table: &mut Table, numbers: impl Iterator<Item = u64>) -> Result<(), TableError> {
    commit(table, numbers.map(|number| put(number, &value(number, 100))).collect())
}

fn remove(table: &mut Table, numbers: impl Iterator<Item = u64>) -> Result<(), TableError> {
    let mut keys = numbers.map(key);
    table.remove(TableId::Records, &mut || keys.next(), usize::MAX)
}

fn clean(table: &mut Table, goal: CleaningGoal) -> Result<(), TableError> {
    while table.cleaning_bytes(goal).is_some() {
        table.clean(goal, u64::MAX, 700)?;
    }
    Ok(())
}

/// The numbers of the records, whose values must be those of [`append`].
fn numbers(records: &dyn Records) -> Vec<u64> {
    let check = |(key, found): (Vec<u8>, Vec<u8>)| {
        let number = u64::from_be_bytes(key.try_into().unwrap());
        assert_eq!(found, value(number, 100));
        number
    };
    rows(records).into_iter().map(check).collect()
}

fn files(disk: &SimDisk) -> Vec<String> {
    disk.paths().into_iter().filter(|path| path.ends_with(".rec")).collect()
}

/// A directory whose log covers ten checkpoints.
fn with_log() -> SimDisk {
    let disk = formatted();
    let entries = (1..=10).map(|index| entry(1, index, 0)).collect();
    append_synced(&mut opened(&disk), hard_state(1, 1, 10), None, entries);
    disk
}

/// A directory with the records 1 to 100 in four segments.
fn filled() -> (SimDisk, Table) {
    let disk = with_log();
    let mut table = opened(&disk).table;
    table.enable_segments().unwrap();
    append(&mut table, 1..=100).unwrap();
    assert_eq!(files(&disk).len(), 4);
    (disk, table)
}

fn assert_matches(records: &dyn Records, model: &Model, prng: &mut Prng) {
    let end = model.keys().last().map_or(1, |last| last + 2);
    for _ in 0..20 {
        let number = prng.below(end);
        let found = records.read(TableId::Records, &key(number)).unwrap();
        assert_eq!(found.as_ref(), model.get(&number), "record {number}");
    }
    let first = prng.below(end);
    for (first, end) in [(0, u64::MAX), (first, first + prng.below(30))] {
        let mut expected = model.range(first..end);
        let visit = &mut |found: &[u8], value: &[u8]| {
            let (number, expected) = expected.next().unwrap();
            assert_eq!((found, value), (&key(*number)[..], &expected[..]));
            ControlFlow::Continue(())
        };
        records.scan(TableId::Records, &key(first), Some(&key(end)), visit).unwrap();
        assert_eq!(expected.next(), None);
    }
}

/// Applies one random write to the table and the model. `next` is the next unused number.
fn write_randomly(table: &mut Table, model: &mut Model, next: &mut u64, prng: &mut Prng) {
    match prng.below(10) {
        0..=3 => {
            let mut ops = Vec::new();
            for _ in 0..prng.between(1, 12) {
                *next += prng.between(1, 2);
                model.insert(*next, value(*next, prng.one_of(&[0, 1, 30, 30, 30, 200, 900])));
                ops.push(put(*next, &model[next]));
            }
            commit(table, ops).unwrap();
        }
        4 | 5 => {
            let first = prng.below(*next + 1);
            let mut doomed = Vec::new();
            for number in first..first + 40 {
                if prng.chance(3, 4) {
                    doomed.push(number);
                }
            }
            model.retain(|number, _| !doomed.contains(number));
            remove(table, doomed.into_iter()).unwrap();
        }
        6 => {
            let replaced = prng.below(*next + 1);
            let deleted = prng.below(*next + 1);
            model.insert(replaced, value(*next, 50));
            let delete = TableOp::Delete { table: TableId::Records, key: key(deleted) };
            commit(table, vec![put(replaced, &model[&replaced]), delete]).unwrap();
            model.remove(&deleted);
        }
        7 if table.is_migrating() => table.migrate(1000).unwrap(),
        7 => table.enable_segments().unwrap(),
        _ => table.clean(prng.one_of(&[SPARSE, CleaningGoal::Scarce]), u64::MAX, 600).unwrap(),
    }
}

#[test]
fn random_operations_match_a_model_in_current_and_old_views() {
    for seed in 0..8 {
        let mut prng = Prng::new(seed);
        let record_segment_size_bytes =
            [600, 4096, 4096, 200_000][usize::try_from(seed % 4).unwrap()];
        let options = Options { record_segment_size_bytes, cache_size_bytes: 40_000, ..OPTIONS };
        let disk = formatted();
        let mut table = Table::open(&disk, &options).unwrap();
        let mut model = Model::new();
        let mut next = 0;
        let mut rewrite = None::<Rewrite>;
        let mut old = (table.reader().view().unwrap(), model.clone());
        for step in 0..150 {
            write_randomly(&mut table, &mut model, &mut next, &mut prng);
            if let Some(copy) = &mut rewrite {
                copy.follow(table.take_changes()).unwrap();
                if copy.copy_slice(&table, 300).unwrap() {
                    table = rewrite.take().unwrap().install(&disk, &options).unwrap();
                }
            } else if step % 50 == 20 {
                rewrite = Some(Rewrite::begin(&disk).unwrap());
            }
            assert_matches(&table.reader(), &model, &mut prng);
            assert_matches(&old.0, &old.1, &mut prng);
            if prng.chance(1, 10) {
                old = (table.reader().view().unwrap(), model.clone());
            }
            assert_eq!(table.segment_count(), files(&disk).len());
        }
        assert!(table.segment_count() > 0, "seed {seed} did not use segments");
        let again = Table::open(&disk.after_crash(Loss::All), &options).unwrap();
        assert_matches(&again.reader(), &model, &mut prng);
    }
}

#[test]
fn migration_appends_removals_and_cleaning_survive_power_loss_at_any_operation() {
    let disk = with_log();
    append(&mut opened(&disk).table, 1..=30).unwrap();
    let is_kept = |number: &u64| *number > 25 && number.is_multiple_of(3);
    let states: [Vec<u64>; 4] = [
        (1..=30).collect(),
        (1..=35).collect(),
        (1..=60).collect(),
        (1..=60).filter(is_kept).collect(),
    ];
    let acknowledged = std::cell::Cell::new(0);
    let run = |disk: &SimDisk| -> Result<(), Failed> {
        acknowledged.set(0);
        let mut table = open(disk, &OPTIONS, None)?.table;
        table.enable_segments()?;
        table.migrate(2000)?;
        append(&mut table, 31..=35)?;
        acknowledged.set(1);
        while table.is_migrating() {
            table.migrate(3000)?;
        }
        append(&mut table, 36..=60)?;
        acknowledged.set(2);
        remove(&mut table, (1..=60).filter(|number| !is_kept(number)))?;
        acknowledged.set(3);
        Ok(clean(&mut table, SPARSE)?)
    };
    for (at, disk, _) in crash_at_each_step(&disk, |disk| run(disk).is_ok()) {
        for loss in losses(at, 1) {
            let disk = disk.after_crash(loss);
            let table = opened(&disk).table;
            let found = numbers(&table.reader());
            let mut allowed = states.iter().skip(acknowledged.get()).take(2);
            assert!(allowed.any(|state| *state == found), "operation {at}, {loss:?}: {found:?}");
            let size: usize = files(&disk).iter().map(|path| disk.contents(path).len()).sum();
            let listed = table.space().size_bytes - table.file_space().size_bytes;
            assert_eq!(size as u64, listed, "operation {at}, {loss:?}");
            assert_eq!(files(&disk).len(), table.segment_count(), "operation {at}, {loss:?}");
        }
    }
}

#[test]
fn full_disk_postpones_migration_and_loses_nothing() {
    let disk = with_log();
    append(&mut opened(&disk).table, 1..=60).unwrap();
    for room in [0, 1000, 3000, 5500] {
        let disk = disk.copy();
        let mut table = opened(&disk).table;
        table.enable_segments().unwrap();
        disk.set_capacity(Some(disk.size_bytes() + room));
        assert!(table.migrate(usize::MAX).is_err() && !table.has_failed());
        assert_eq!(files(&disk), [""; 0]);
        assert_eq!(numbers(&table.reader()).len(), 60);
        disk.set_capacity(None);
        table.migrate(usize::MAX).unwrap();
        assert_eq!((table.is_migrating(), table.unmigrated_count()), (false, Ok(0)));
        assert_eq!(numbers(&table.reader()).len(), 60);
    }
}

#[test]
fn space_returns_one_segment_at_a_time() {
    let (disk, mut table) = filled();
    let before = files(&disk);
    let view = table.reader().view().unwrap();
    remove(&mut table, 1..=25).unwrap();
    assert_eq!(files(&disk), before[1..], "a dead segment needs no cleaning");
    remove(&mut table, (26..=45).chain([60])).unwrap();
    clean(&mut table, SPARSE).unwrap();
    assert_eq!(files(&disk)[..2], before[2..], "only the sparse segment is rewritten");
    let goal = CleaningGoal::AllBelow(table.next_segment_number());
    clean(&mut table, goal).unwrap();
    assert!(!files(&disk).contains(&before[2]));
    assert_eq!(table.space().in_use_bytes - table.file_space().in_use_bytes, 54 * 100);
    assert_eq!(numbers(&view).len(), 100, "a view keeps its files");
}

#[test]
fn values_just_over_a_page_take_little_extra_space_and_are_written_once() {
    let disk = formatted();
    let options = Options { quick_repair_from_bytes: u64::MAX, ..Options::default() };
    let mut table = Table::open(&disk, &options).unwrap();
    table.enable_segments().unwrap();
    let before = disk.stats().written_bytes;
    let value = value(0, 4200);
    for first in [1, 1001, 2001] {
        commit(&mut table, (first..first + 1000).map(|it| put(it, &value)).collect()).unwrap();
    }
    let limit = 3000 * 4200 * 105 / 100;
    assert!(table.space().size_bytes < limit, "{:?}", table.space());
    assert!(disk.stats().written_bytes - before < limit, "{:?}", disk.stats());
    drop(table);
    let before = disk.stats().read_bytes;
    drop(Table::open(&disk, &options).unwrap());
    assert!(disk.stats().read_bytes - before < 200_000, "opening reads no values");
}

#[test]
fn large_checkpoint_is_synced_once_per_mebibyte() {
    let sync_count = |record_count: u64| {
        let disk = formatted();
        let mut table = Table::open(&disk, &Options::default()).unwrap();
        table.enable_segments().unwrap();
        let value = value(0, 4096);
        // Growing the table's file syncs too, so let a first checkpoint do that.
        commit(&mut table, (1..=2048).map(|it| put(it, &value)).collect()).unwrap();
        let before = disk.stats().sync_count;
        commit(&mut table, (1..=record_count).map(|it| put(2048 + it, &value)).collect()).unwrap();
        disk.stats().sync_count - before
    };
    assert_eq!(sync_count(4 * 256), sync_count(256) + 3);
}

#[test]
fn damage_affects_single_records_and_is_repaired_from_copies() {
    let (disk, table) = filled();
    drop(table);
    let paths = files(&disk);
    disk.flip(&paths[0], 150, 1);
    disk.flip(&paths[0], 350, 1);
    disk.set_contents(&paths[1], &disk.contents(&paths[1])[..2350]);
    disk.remove(&paths[3]).unwrap();
    let mut table = opened(&disk).table;
    let damaged = |table: &Table| {
        let mut next = Some(Bytes::new());
        let mut found = Vec::new();
        while let Some(first) = next {
            let verified = table.reader().view().unwrap().verify_records(&first, 1200).unwrap();
            found.extend(verified.damaged.into_iter().map(|record| record.key));
            next = verified.next;
        }
        found
    };
    let lost: Vec<u64> = [2, 4, 49, 50].into_iter().chain(76..=100).collect();
    assert_eq!(damaged(&table), lost.iter().copied().map(key).collect::<Vec<_>>());
    for number in 1..=100 {
        match table.reader().read(TableId::Records, &key(number)) {
            Ok(found) => assert_eq!(found, Some(value(number, 100))),
            Err(error) => assert!(lost.contains(&number) && is_record_damage(&error), "{error}"),
        }
    }
    assert_eq!(table.reader().take_damaged_records().len(), lost.len());
    let without_log = disk.copy();
    without_log.segments().iter().for_each(|path| without_log.remove(path).unwrap());
    let salvaged = kvraft_store::salvage(&without_log).unwrap().table;
    let mut lost_count = 0;
    salvaged.for_each_loss(&mut |_| lost_count += 1);
    assert_eq!((rows(&salvaged).len(), lost_count), (71, 29));

    remove(&mut table, 6..=25).unwrap();
    clean(&mut table, SPARSE).unwrap();
    assert!(files(&disk).contains(&paths[0]), "cleaning skips a damaged segment");
    let copies = [(key(2), value(2, 100)), (key(3), value(3, 100)), (key(4), value(5, 100))];
    assert_eq!(table.repair_records(&copies), Ok(1), "intact and wrong copies are ignored");
    assert_eq!(damaged(&table)[0], key(4));
    let copies: Vec<_> = lost.iter().map(|number| (key(*number), value(*number, 100))).collect();
    assert_eq!(table.repair_records(&copies), Ok(28));
    remove(&mut table, 80..=100).unwrap();
    clean(&mut table, CleaningGoal::Scarce).unwrap();
    let expected: Vec<u64> = (1..=5).chain(26..80).collect();
    assert_eq!(numbers(&opened(&disk.after_crash(Loss::All)).table.reader()), expected);
}

#[test]
fn snapshot_replaces_the_segments_atomically() {
    let (_, mut source) = filled();
    append(&mut source, 101..=110).unwrap();
    remove(&mut source, 1..=70).unwrap();
    let chunks = chunks(&source, 1500);
    let at = source.applied();
    let disk = filled().0;
    let install = |disk: &SimDisk| -> Result<(), Failed> {
        let mut import = Import::begin(disk, &OPTIONS, at)?;
        chunks.iter().try_for_each(|chunk| import.push(chunk.clone()))?;
        import.install_keeping_log()?;
        let proof = Replacement::by_snapshot(at, Index::ZERO).unwrap();
        Table::open(disk, &OPTIONS)?.remove_unlisted_segments(proof)?;
        Ok(())
    };
    for (step, disk, is_done) in crash_at_each_step(&disk, |disk| install(disk).is_ok()) {
        let disk = disk.after_crash(Loss::Torn(step));
        let table = opened(&disk).table;
        let is_new = table.applied() == at;
        let expected: Vec<u64> = if is_new { 71..=110 } else { 1..=100 }.collect();
        assert_eq!(numbers(&table.reader()), expected, "operation {step}");
        assert_eq!(table.unmigrated_count(), Ok(0));
        assert!(is_new || !is_done);
    }
}

/// Sends up to `count_max` chunks of a snapshot of `source`, and returns their total size.
fn transfer(source: &Table, import: &mut Import, count_max: usize) -> Result<usize, Failed> {
    let mut export = source.export()?;
    let mut size_bytes = 0;
    for _ in 0..count_max {
        let Some(chunk) = next_chunk(&mut export, 600)? else { break };
        size_bytes += chunk.len();
        import.push(chunk)?;
        if let Some(end) = import.held_end() {
            export.omit_held(end);
        }
    }
    Ok(size_bytes)
}

fn begin_import(disk: &SimDisk, current: &Table, source: &Table) -> Result<Import, TableError> {
    let first = next_chunk(&mut source.export()?, 600)?.unwrap();
    Import::begin_or_resume(disk, &OPTIONS, current, (source.applied(), &first))
}

#[test]
fn interrupted_transfer_resumes_with_a_newer_compacted_snapshot() {
    let old = filled().1;
    let mut new = filled().1;
    append(&mut new, 101..=105).unwrap();
    let is_kept = |number: &u64| !(3..=20).contains(number) && !number.is_multiple_of(7);
    remove(&mut new, (1..=105).filter(|number| !is_kept(number))).unwrap();
    let expected: Vec<u64> = (1..=105).filter(is_kept).collect();
    let interrupt = |disk: &SimDisk| -> Result<(), Failed> {
        let mut import = begin_import(disk, &open(disk, &OPTIONS, None)?.table, &old)?;
        transfer(&old, &mut import, usize::MAX)?;
        assert!(import.suspend()? || disk.has_lost_power());
        Ok(())
    };
    let steps = crash_at_each_step(&with_log(), |disk| interrupt(disk).is_ok()).collect::<Vec<_>>();
    let mut sizes = Vec::new();
    for (step, disk, _) in steps.into_iter().rev().step_by(3) {
        let disk = disk.after_crash(Loss::Torn(step));
        let mut import = begin_import(&disk, &opened(&disk).table, &new).unwrap();
        sizes.push(transfer(&new, &mut import, usize::MAX).unwrap());
        import.install_keeping_log().unwrap();
        let table = opened(&disk.after_crash(Loss::All)).table;
        assert_eq!(numbers(&table.reader()), expected, "operation {step}");
        assert_eq!(table.applied(), new.applied());
    }
    assert!(3 * sizes[0] < sizes[sizes.len() - 1], "held values are not sent again: {sizes:?}");
}

#[test]
fn start_removes_a_leftover_segment_beside_an_interrupted_transfer() {
    let source = filled().1;
    let disk = with_log();
    let mut import = begin_import(&disk, &opened(&disk).table, &source).unwrap();
    transfer(&source, &mut import, usize::MAX).unwrap();
    assert!(import.suspend().unwrap());
    let kept = disk.paths();
    // A checkpoint that a crash interrupts leaves such a file.
    disk.set_contents("records/00000000000000ff.rec", b"uncommitted");
    assert!(opened(&disk).table.has_leftovers());
    assert_eq!(disk.paths(), kept);
}

/// A table with more than three segments of records of random sizes, and its model.
fn random_source(options: &Options, prng: &mut Prng) -> (Table, Model) {
    let mut table = open(&with_log(), options, None).unwrap().table;
    table.enable_segments().unwrap();
    let segment_bytes = options.record_segment_size_bytes;
    let mut model = Model::new();
    let mut total_bytes = 0;
    while total_bytes < 4 * segment_bytes {
        let any_size = prng.below(segment_bytes / 5);
        let size = prng.one_of(&[0, 1, 100, segment_bytes / 16, any_size]);
        let number = model.len() as u64 + 1;
        model.insert(number, value(number, usize::try_from(size).unwrap()));
        total_bytes += size;
    }
    commit(&mut table, model.iter().map(|(number, value)| put(*number, value)).collect()).unwrap();
    (table, model)
}

#[test]
fn chunks_do_not_depend_on_the_size_of_bursts() {
    for seed in 0..20 {
        let prng = &mut Prng::new(seed);
        let source = random_source(&OPTIONS, prng).0;
        let size = prng.one_of(&[1, 300, 2000]);
        let expected = chunks(&source, size);
        let mut export = source.export().unwrap();
        let mut found = Vec::new();
        let emit = &mut |chunk| {
            found.push(chunk);
            if prng.below(5) == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        for _ in 0..=expected.len() {
            export.read_chunks(size, emit).unwrap();
        }
        assert!(found == expected, "seed {seed}");
    }
}

#[test]
fn snapshot_is_complete_after_random_crashes_and_suspensions() {
    for seed in 0..40 {
        let prng = &mut Prng::new(seed);
        let record_segment_size_bytes = if seed % 8 == 0 { 1 << 20 } else { 4096 };
        let options = Options { record_segment_size_bytes, ..OPTIONS };
        let (source, mut model) = random_source(&options, prng);
        let chunks = chunks(&source, 600);
        let receive = |disk: &SimDisk, count_max| -> Result<Import, Failed> {
            let current = open(disk, &options, None)?.table;
            let start = (source.applied(), &chunks[0]);
            let mut import = Import::begin_or_resume(disk, &options, &current, start)?;
            transfer(&source, &mut import, count_max)?;
            Ok(import)
        };
        let mut disk = with_log();
        for _ in 0..prng.below(4) {
            disk.lose_power_after(prng.below(300));
            let count_max = usize::try_from(prng.below(chunks.len() as u64)).unwrap();
            let suspended = receive(&disk, count_max).and_then(|import| Ok(import.suspend()?));
            assert!(suspended.is_ok() || disk.has_lost_power(), "seed {seed}");
            disk = disk.after_crash(Loss::Torn(seed));
        }
        receive(&disk, usize::MAX).unwrap().install_keeping_log().unwrap();
        let mut table = open(&disk.after_crash(Loss::All), &options, None).unwrap().table;
        assert_matches(&table.reader(), &model, prng);
        // Removals and cleaning rely on the counters and key bounds of the received segments.
        let mut next = model.len() as u64 + 1;
        for _ in 0..10 {
            write_randomly(&mut table, &mut model, &mut next, prng);
        }
        assert_matches(&table.reader(), &model, prng);
        remove(&mut table, model.into_keys()).unwrap();
        assert_eq!(table.segment_count(), 0, "seed {seed}");
    }
}

#[test]
fn abandoned_import_removes_its_uncommitted_segment() {
    let source = filled().1;
    for count in 1..=chunks(&source, 600).len() {
        let disk = with_log();
        let mut import = begin_import(&disk, &opened(&disk).table, &source).unwrap();
        transfer(&source, &mut import, count).unwrap();
        import.abandon().unwrap();
        assert!(files(&disk).is_empty(), "after {count} chunks");
    }
}

#[test]
fn resumed_transfer_fails_if_a_held_record_is_missing() {
    let mut compacted = filled().1;
    let whole = filled().1;
    remove(&mut compacted, 30..=30).unwrap();
    let disk = with_log();
    let current = opened(&disk).table;
    let mut import = begin_import(&disk, &current, &compacted).unwrap();
    transfer(&compacted, &mut import, 10).unwrap();
    assert_eq!(import.suspend(), Ok(true));
    let mut import = begin_import(&disk, &current, &whole).unwrap();
    let error = transfer(&whole, &mut import, usize::MAX).unwrap_err();
    assert!(error.to_string().contains("does not hold"), "{error}");
    import.abandon().unwrap();
    assert!(files(&disk).is_empty() && disk.open("table.part").is_err());
}

#[test]
fn damaged_table_is_kept_with_its_segments() {
    let (disk, table) = filled();
    drop(table);
    disk.flip("table", 40, 1);
    assert_eq!(numbers(&opened(&disk).table.reader()), [0; 0]);
    assert_eq!(
        disk.list("records").unwrap().iter().filter(|it| it.ends_with(".damaged")).count(),
        4
    );
}

#[test]
fn bulk_read_returns_small_large_and_plain_records_and_skips_missing_ones() {
    let disk = with_log();
    let options = Options { record_segment_size_bytes: 1 << 20, ..OPTIONS };
    let mut table = open(&disk, &options, None).unwrap().table;
    table.enable_segments().unwrap();
    let sizes = [0, 100, 3000, 5000, 5000, 40, 70_000, 2048].into_iter().cycle();
    let mut model: Model = (1..=200).zip(sizes).map(|(at, size)| (at, value(at, size))).collect();
    commit(&mut table, model.iter().map(|(at, value)| put(*at, value)).collect()).unwrap();
    model.insert(201, value(201, 10));
    commit(&mut table, vec![put(201, &model[&201])]).unwrap();
    remove(&mut table, (1..200).step_by(7)).unwrap();
    model.retain(|at, _| at % 7 != 1);
    for step in [1, 1, 3] {
        let keys: Vec<_> = (0..205).step_by(step).map(key).collect();
        let expected: Vec<_> = (0..205).step_by(step).map(|at| model.get(&at).cloned()).collect();
        assert!(table.reader().read_unverified(&keys) == expected, "every {step}");
    }
    for path in files(&disk) {
        disk.open(&path).unwrap().set_len(0).unwrap();
    }
    assert_eq!(table.reader().read_unverified(&[key(7), key(201)]), [None, model.remove(&201)]);
}

/// A table with 1,000 records of 4 KiB, each in a block of its own.
fn with_large_records() -> (SimDisk, Table) {
    let disk = with_log();
    let options = Options { record_segment_size_bytes: 1 << 20, ..OPTIONS };
    let mut table = open(&disk, &options, None).unwrap().table;
    table.enable_segments().unwrap();
    commit(&mut table, (0..1000).map(|at| put(at, &value(at, 4096))).collect()).unwrap();
    (disk, table)
}

#[test]
fn scan_joins_reads_and_reads_little_beyond_its_end() {
    let (disk, table) = with_large_records();
    let view = table.reader().view().unwrap();
    // This caches the index rows.
    assert_eq!(rows(&view).len(), 1000);
    for (count, read_count_max) in [(1, 1), (100, 50), (900, 80)] {
        let before = disk.stats();
        let visit = &mut |_: &[u8], _: &[u8]| ControlFlow::Continue(());
        view.scan(TableId::Records, &[], Some(&key(count)), visit).unwrap();
        let after = disk.stats();
        assert!(after.read_count - before.read_count <= read_count_max, "{count} records");
        assert!(after.read_bytes - before.read_bytes <= count * 4096 * 9 / 8, "{count} records");
    }
}

#[test]
fn damage_within_a_joined_read_affects_only_its_own_record() {
    let (disk, table) = with_large_records();
    let paths = files(&disk);
    assert!(disk.break_sector(&paths[0], 200 * 4096));
    assert!(disk.damage(&paths[1], 200 * 4096, 1));
    let truncated = disk.open(&paths[2]).unwrap();
    truncated.set_len(truncated.size().unwrap() - 1).unwrap();
    let mut number = 0;
    let mut damaged = Vec::new();
    let view = table.reader().view().unwrap();
    let scanned = view.scan_past_damage(&[], None, &mut |_, row| {
        match row {
            Ok(row) => assert!(row == value(number, 4096), "record {number}"),
            Err(_) => damaged.push(number),
        }
        number += 1;
        ControlFlow::Continue(())
    });
    scanned.unwrap();
    assert_eq!(number, 1000);
    assert_eq!(damaged, [200, 456, 767]);
}
