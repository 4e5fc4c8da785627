//! Cuts the power at every disk operation of a workload, and again during recovery.

use kvraft_base::Prng;
use kvraft_simdisk::SimDisk;
use kvraft_store::open;

use crate::{
    disk::{DiskExt, Loss, losses, new_disk},
    world::{
        Model, OPTIONS, check_and_use, crash_at_each_step, formatted, identity, run, snapshot,
    },
};

/// Runs the workload on a copy of `disk` that loses power after `at` operations.
fn run_until(at: u64, disk: &SimDisk, chunks: &[bytes::Bytes]) -> (SimDisk, Model) {
    let (disk, mut model) = (disk.copy(), Model::new());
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
            if !kvraft_store::is_formatted(&disk).unwrap() {
                assert!(!done, "operation {at}: a finished format was lost");
                format(&disk).unwrap();
            }
            check_and_use(&disk, &mut Model::new(), &format!("format cut at {at}, {loss:?}"));
        }
    }
}
