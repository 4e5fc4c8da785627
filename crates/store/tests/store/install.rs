//! An interrupted snapshot install is either completed or has no effect. A journal that has lost
//! its tail is never mistaken for an interrupted install.

use bytes::Bytes;
use kvraft_base::{Entry, HardState, Index, Position, Prng, checksum_seeded};
use kvraft_fuzzing::{mutated, read_bounded};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Import, Note, OpenError, Opened, Table, open};

use crate::{
    disk::{DiskExt, Loss, losses},
    world::{
        Failed, OPTIONS, SNAPSHOT, append_all, append_synced, checkpoint, crash_at_each_step,
        entry, formatted, hard_state, identity, import, open_error, open_with_flipped_bytes,
        opened, snapshot, write,
    },
};

/// The vote cast before the install, which must survive it.
fn voted() -> HardState {
    hard_state(9, 3, 10)
}

/// Builds a directory with log entries 1 to 20, a table checkpointed at entry 10, and a vote.
fn before_install() -> SimDisk {
    let disk = formatted();
    let mut at = opened(&disk);
    let log: Vec<Entry> = (1..=20).map(|index| entry(1, index, 300)).collect();
    for entries in log.chunks(2) {
        at.journal.append(&write(hard_state(1, 1, 10), None, entries.to_vec())).unwrap();
    }
    append_synced(&mut at, voted(), None, Vec::new());
    at.table.commit(&checkpoint(&log[..10])).unwrap();
    drop(at);
    disk.after_crash(Loss::All)
}

fn install(disk: &SimDisk, chunks: &[Bytes]) -> Result<(), Failed> {
    let mut at = open(disk, &OPTIONS, None)?;
    import(disk, SNAPSHOT, chunks)?.install()?;
    at.table = Table::open(disk, &OPTIONS)?;
    at.journal.reset(SNAPSHOT, voted(), None)?;
    assert!(!disk.has_lost_power(), "a disk error was swallowed");
    Ok(())
}

/// Asserts that the install was atomic. Returns whether the snapshot is installed.
fn check(disk: &SimDisk, context: &str) -> bool {
    let at = open(disk, &OPTIONS, None).unwrap_or_else(|error| panic!("{context}: {error}"));
    let found = &at.recovered;
    let installed = found.applied == SNAPSHOT;
    assert_eq!(found.hard_state.term, voted().term, "{context}");
    assert_eq!(found.hard_state.vote, voted().vote, "{context}: the vote was lost");
    if installed {
        assert_eq!((found.released, found.last), (SNAPSHOT, SNAPSHOT), "{context}");
    } else {
        let ends = (found.applied, found.last);
        let expected = (entry(1, 10, 0).position(), entry(1, 20, 0).position());
        assert_eq!(ends, expected, "{context}");
    }
    assert!(found.attested <= found.last.index, "{context}: log incomplete");
    // If a snapshot has no configuration, the cluster's initial configuration applies.
    assert_eq!(found.members_at_base, Some(identity().members), "{context}");
    assert!(!disk.paths().contains(&"install".into()), "{context}: the marker was not removed");
    installed
}

#[test]
fn install_is_atomic_under_power_loss() {
    let before = before_install();
    let chunks = snapshot();
    let mut old = 0;
    let mut new = 0;
    let mut forward = 0;
    for (at, disk, done) in crash_at_each_step(&before, |disk| install(disk, &chunks).is_ok()) {
        for loss in losses(at, 12) {
            let context = format!("operation {at}, {loss:?}");
            let crashed = disk.after_crash(loss);
            let rolled = open(&crashed.copy(), &OPTIONS, None).unwrap().recovered.notes;
            let is_forward = |note: &Note| matches!(note, Note::InstallRolledForward { .. });
            forward += u64::from(rolled.iter().any(is_forward));
            let installed = check(&crashed, &context);
            assert!(installed || !done, "{context}: a finished install was lost");
            let again = check(&crashed.after_crash(loss), &context);
            assert_eq!(again, installed, "{context}, second crash");
            *(if installed { &mut new } else { &mut old }) += 1;
        }
    }
    assert!(old > 100 && new > 50 && forward > 20, "{old} old, {new} new, {forward} completed");
}

#[test]
fn completing_an_install_survives_power_loss() {
    let before = before_install();
    let chunks = snapshot();
    let total = (0..)
        .find(|at| {
            let disk = before.copy();
            disk.lose_power_after(*at);
            install(&disk, &chunks).is_ok()
        })
        .expect("the install eventually succeeds");
    // These operations include the renames, the journal reset and the removal of the marker.
    for at in total - 30..total {
        let disk = before.copy();
        disk.lose_power_after(at);
        install(&disk, &chunks).unwrap_err();
        for loss in losses(at, 1) {
            let crashed = disk.after_crash(loss);
            let expected = check(&crashed.copy(), "whole");
            let complete = |disk: &SimDisk| open(disk, &OPTIONS, None).is_ok();
            for (cut, again, _) in crash_at_each_step(&crashed, complete) {
                for loss in losses(cut, 1) {
                    let context = format!("operation {at}, recovery cut at {cut}, {loss:?}");
                    assert_eq!(check(&again.after_crash(loss), &context), expected, "{context}");
                }
            }
        }
    }
}

/// Builds a log of 20 entries in several segments, all of them checkpointed.
fn checkpointed() -> (SimDisk, Vec<Entry>) {
    let disk = formatted();
    let mut at = opened(&disk);
    let log: Vec<Entry> = (1..=20).map(|index| entry(1, index, 600)).collect();
    append_all(&mut at, hard_state(1, 1, 20), log.chunks(1).map(<[Entry]>::to_vec));
    at.table.commit(&checkpoint(&log)).unwrap();
    drop(at);
    assert!(disk.segments().len() > 3);
    (disk, log)
}

/// Losing the last segments, and possibly a vote, is not mistaken for an install in progress.
#[test]
fn a_journal_that_lost_its_end_is_refused() {
    let (disk, _) = checkpointed();
    let segments = disk.segments();
    for kept in 1..segments.len() {
        let disk = disk.copy();
        for path in &segments[kept..] {
            kvraft_base::Disk::remove(&disk, path).unwrap();
        }
        let error = open_error(&disk);
        assert!(matches!(error, OpenError::HardStateLost { .. }), "{error}");
        assert!(error.to_string().contains(segments.last().unwrap()), "{error}");
        assert!(error.to_string().contains("as a new member"), "{error}");
    }
}

#[test]
fn stale_install_marker_is_ignored() {
    let (disk, _) = checkpointed();
    // The journal is intact, so only the table shows that an entry is lost.
    opened(&disk).table.commit(&checkpoint(&[entry(1, 21, 600)])).unwrap();
    let before = before_install();
    let chunks = snapshot();
    let (_, marked, _) = crash_at_each_step(&before, |disk| install(disk, &chunks).is_ok())
        .find(|(_, disk, _)| disk.paths().contains(&"install".into()))
        .expect("an install writes its marker");
    disk.set_contents("install", &marked.contents("install"));
    let OpenError::HardStateLost { path, detail } = open_error(&disk) else { panic!("no loss") };
    assert_eq!(Some(path), disk.segments().pop());
    assert!(detail.contains("but the table holds"), "{detail}");
}

fn log_bounds(at: &Opened) -> (Position, Position, Index) {
    (at.recovered.released, at.recovered.last, at.recovered.attested)
}

/// After a flipped byte in a fully checkpointed journal, no entry is missing, and the hard state is
/// intact unless the damage is in the last batch.
#[test]
fn damage_below_the_table_does_not_reset_the_journal() {
    let (disk, log) = checkpointed();
    let end = log[19].position();
    let mut whole = 0;
    let mut lost = 0;
    let newest = disk.segments().pop().unwrap();
    let refused = open_with_flipped_bytes(&disk, 31, |_, at, context| {
        assert_eq!((at.recovered.applied, at.recovered.last), (end, end), "{context}");
        if at.journal.lost_tail().is_some() {
            assert!(context.starts_with(&newest), "{context}");
            lost += 1;
            return;
        }
        let notes = &at.recovered.notes;
        let is_reset = |note: &Note| {
            matches!(note, Note::InstallRolledForward { .. } | Note::JournalCut { .. })
        };
        assert!(!notes.iter().any(is_reset), "{context}: {notes:?}");
        assert_eq!(at.recovered.hard_state, hard_state(1, 1, 20), "{context}");
        assert_eq!(at.recovered.attested, end.index, "{context}");
        whole += 1;
    });
    assert!(whole > 0 && lost > 0 && refused == 0, "{whole} whole, {lost} lost, {refused} refused");
}

/// If the last entry that the table has applied is damaged in the journal, recovery resets the log
/// to begin after that entry. The journal still records how far the log was once durable.
#[test]
fn restarted_journal_still_attests_later_entries() {
    let (disk, log) = checkpointed();
    append_all(
        &mut opened(&disk),
        hard_state(2, 3, 20),
        (21..=25).map(|index| vec![entry(1, index, 600)]),
    );
    // Corrupt entries 20 and 21.
    for offset in [512 + 1024 + 100, 512 + 2048 + 100] {
        disk.flip(&disk.segments()[6], offset, 1);
    }
    let end = log[19].position();
    for disk in [disk.copy(), disk.after_crash(Loss::All)] {
        let at = opened(&disk);
        assert_eq!(log_bounds(&at), (end, end, Index(25)));
        assert!(at.recovered.notes.contains(&Note::JournalCut { applied: end }));
        assert_eq!(at.recovered.hard_state, hard_state(2, 3, 20));
        drop(at);
        assert_eq!(
            log_bounds(&opened(&disk)),
            (end, end, Index(25)),
            "the attested index must be kept"
        );
    }
}

/// A chunk with arbitrary contents but a valid checksum is either rejected or accepted as a
/// different snapshot. It never causes a panic.
#[test]
fn mutated_chunks_are_rejected_or_accepted_without_panic() {
    let disk = formatted();
    let whole = snapshot().remove(0);
    let mut taken_count = 0;
    for seed in 0..300 {
        let chunk = mutated(&whole, &mut Prng::new(seed));
        let Some((body, _)) = chunk.split_last_chunk::<4>() else { continue };
        let number = body.get(4..8).map_or(0, |it| u32::from_le_bytes(it.try_into().unwrap()));
        let chunk = [body, &checksum_seeded(number.into(), body).to_le_bytes()].concat();
        let mut import = Import::begin(&disk, &OPTIONS, SNAPSHOT).unwrap();
        let mut push = |chunk: &[u8]| import.push(Bytes::copy_from_slice(chunk)).is_ok();
        read_bounded(&chunk, |chunk| taken_count += u64::from(push(chunk)));
        import.abandon().unwrap();
    }
    assert!(10 < taken_count && taken_count < 290, "{taken_count} were accepted");
}
