//! Cuts the power at every disk operation of a workload, and again during recovery.

use kvraft_base::{ClusterId, Prng};
use kvraft_simdisk::{DiskCosts, SimDisk};
use kvraft_store::{Identity, OpenError, Opened, Options, format_for_start, is_formatted, open};

use crate::{
    disk::{DiskExt, Loss, losses, new_disk},
    world::{
        Model, OPTIONS, append_synced, check_and_use, checkpoint, crash_at_each_step, entry,
        formatted, hard_state, identity, run, snapshot,
    },
};

/// Runs the workload on a copy of `disk` that loses power after `at` operations.
fn run_until(at: u64, disk: &SimDisk, chunks: &[bytes::Bytes]) -> (SimDisk, Model) {
    let disk = disk.copy();
    let mut model = Model::new();
    disk.lose_power_after(at);
    let result = run(&disk, chunks, &mut model);
    assert!(result.is_ok() || disk.has_lost_power(), "failed without a disk fault: {result:?}");
    (disk, model)
}

/// For any failing operation and any loss of unsynced data: all synced data survives, no unwritten
/// data appears, and the directory remains usable.
#[test]
fn synced_data_survives_power_loss_at_any_operation() {
    let chunks = snapshot();
    let formatted = formatted().after_crash(Loss::All);
    for at in 0.. {
        let (disk, model) = run_until(at, &formatted, &chunks);
        for loss in losses(at, 3) {
            let context = format!("operation {at}, {loss:?}");
            let mut model = model.clone();
            let next = check_and_use(&disk.after_crash(loss), &mut model, &context);
            check_and_use(&next, &mut model, &format!("{context}, second restart"));
        }
        if !disk.has_lost_power() {
            return assert!(at > 300, "the workload has shrunk to {at} operations");
        }
    }
}

#[test]
fn recovered_state_survives_a_later_power_loss() {
    let chunks = snapshot();
    let formatted = formatted().after_crash(Loss::All);
    for at in 0..450 {
        let (disk, mut model) = run_until(at, &formatted, &chunks);
        let alive = disk.after_restart();
        let context = format!("operation {at}");
        let opened = open(&alive, &OPTIONS, None).unwrap();
        model.check(&opened, &context);
        for loss in losses(at, 3) {
            let again = open(&alive.after_crash(loss), &OPTIONS, None).unwrap();
            model.clone().check(&again, &format!("{context}, {loss:?}"));
        }
        drop(opened);
        let next = check_and_use(&alive, &mut model, &context);
        check_and_use(&next, &mut model, &format!("{context}, second restart"));
    }
}

#[test]
fn interrupted_recovery_can_be_repeated() {
    let chunks = snapshot();
    let formatted = formatted().after_crash(Loss::All);
    let mut prng = Prng::new(11);
    for at in (0..450).step_by(5) {
        let (disk, model) = run_until(at, &formatted, &chunks);
        let crashed = disk.after_crash(Loss::Torn(at));
        let mut cut = 0;
        loop {
            let disk = crashed.copy();
            disk.lose_power_after(cut);
            let done = open(&disk, &OPTIONS, None).is_ok();
            let context = format!("operation {at}, recovery cut at {cut}");
            let loss = Loss::Torn(prng.next_u64());
            check_and_use(&disk.after_crash(loss), &mut model.clone(), &context);
            if done && !disk.has_lost_power() {
                break;
            }
            cut += 1 + prng.below(6);
        }
    }
}

/// An interrupted format is not mistaken for a member's directory, and can be repeated.
#[test]
fn interrupted_format_can_be_repeated() {
    let format = |disk: &SimDisk| kvraft_store::format(disk, &identity());
    for (at, disk, done) in crash_at_each_step(&new_disk(), |disk| format(disk).is_ok()) {
        for loss in losses(at, 3) {
            let disk = disk.after_crash(loss);
            if !is_formatted(&disk).unwrap() {
                assert!(!done, "operation {at}: a finished format was lost");
                format(&disk).unwrap();
            }
            check_and_use(&disk, &mut Model::new(), &format!("format cut at {at}, {loss:?}"));
        }
    }
}

/// Formats the directory if necessary and opens it, as a server does.
fn start(disk: &SimDisk, identity: &Identity, options: &Options) -> Result<Opened, OpenError> {
    if !is_formatted(disk)? {
        format_for_start(disk, identity)?;
    }
    open(disk, options, None)
}

/// A first start is interrupted by a kill or a power loss at any operation, and the next one, with
/// other ids, by a power loss. The third succeeds, and keeps the ids of a start that has returned.
#[test]
fn first_start_survives_two_interruptions() {
    let other = Identity { cluster: ClusterId(78), directory: 7, ..identity() };
    let mut prng = Prng::new(3);
    let first = |disk: &SimDisk| start(disk, &identity(), &OPTIONS).is_ok();
    for (at, disk, is_done) in crash_at_each_step(&new_disk(), first) {
        let crashed = losses(at, 4).map(|loss| disk.after_crash(loss));
        for (case, disk) in crashed.chain([disk.after_restart()]).enumerate() {
            let context = format!("operation {at}, case {case}");
            if prng.chance(1, 2) {
                disk.lose_power_after(prng.below(200));
            }
            let second = start(&disk, &other, &OPTIONS);
            assert!(second.is_ok() || disk.has_lost_power(), "{context}: {second:?}");
            let disk = disk.after_crash(Loss::Torn(prng.next_u64()));
            let last = Identity { directory: 9, ..identity() };
            let found = start(&disk, &last, &OPTIONS).expect(&context).identity;
            assert!(!is_done || found == identity(), "{context}");
            assert!(second.is_err() || second.is_ok_and(|it| it.identity == found), "{context}");
            check_and_use(&disk, &mut Model::new(), &context);
        }
    }
}

/// Even a start that finds the files of a killed format only in the page cache makes them durable.
#[test]
fn start_after_a_killed_format_is_durable() {
    let format = |disk: &SimDisk| format_for_start(disk, &identity()).is_ok();
    for (at, disk, _) in crash_at_each_step(&new_disk(), format) {
        let disk = disk.after_restart();
        let _running = start(&disk, &identity(), &OPTIONS).unwrap();
        let disk = disk.after_crash(Loss::All);
        check_and_use(&disk, &mut Model::new(), &format!("operation {at}"));
    }
}

#[test]
fn first_start_waits_for_four_syncs_and_a_restart_for_two() {
    for quick_repair_from_bytes in [0, u64::MAX] {
        let options = Options { quick_repair_from_bytes, ..OPTIONS };
        let disk = SimDisk::new("disk", DiskCosts { sync_ns: 1, ..DiskCosts::FREE });
        let count_syncs = |disk: &SimDisk| {
            _ = disk.take_cost();
            let opened = start(disk, &identity(), &options).unwrap();
            (disk.take_cost().as_nanos(), opened)
        };
        let (count, mut running) = count_syncs(&disk);
        assert_eq!(count, 4);
        let entries = vec![entry(1, 1, 10)];
        append_synced(&mut running, hard_state(1, 1, 1), None, entries.clone());
        running.table.commit(&checkpoint(&entries)).unwrap();
        assert_eq!(count_syncs(&disk.after_restart()).0, 2, "after a kill");
        assert_eq!(count_syncs(&disk.after_crash(Loss::All)).0, 2, "after a power loss");
        drop(running);
        assert_eq!(count_syncs(&disk.after_restart()).0, 2, "after a stop");
    }
}
