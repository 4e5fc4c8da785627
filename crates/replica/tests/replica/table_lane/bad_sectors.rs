//! A partial snapshot with a bad sector is discarded. After an exit, the next transfer would
//! resume from it and fail again.

use std::ops::ControlFlow;

use kvraft_base::{Records as _, TableId};
use kvraft_store::Import;

use super::*;

/// A table whose records fill many pages, applied up to index 31.
fn sender() -> TableLane {
    let put = |number: u32| {
        let key = number.to_string().into();
        let value = vec![7; 200].into();
        RequestOp::Put(PutRequest { key, value, ..PutRequest::default() })
    };
    let txn = TxnRequest { success: (0..100).map(put).collect(), ..TxnRequest::default() };
    let mut kv = Kv::new();
    (0..30).for_each(|_| apply(&mut kv, Some(Request::Txn(txn.clone()))));
    apply(&mut kv, Some(Request::RaiseVersion { version: kvraft_kv::VERSION_STORAGE }));
    let mut lane = lane(A);
    step(&mut lane, commit(&kv));
    lane
}

fn break_file(disk: &SimDisk, path: &str) {
    for offset in (0..disk.peek_size(path).expect("it is listed")).step_by(512) {
        disk.break_sector(path, offset);
    }
}

/// Resumes a transfer for `chunk_count` chunks, makes its files unreadable, and runs `proceed` with
/// the sender and the receiver.
fn assert_discarded(chunk_count: usize, proceed: impl Fn(&mut TableLane, &mut TableLane)) {
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let mut sender = sender();
    let mut receiver = lane_on(&disk, C);
    transfer((A, &mut sender), &mut receiver, 99);
    step(&mut receiver, TableIn::ImportDrop);
    transfer((A, &mut sender), &mut receiver, chunk_count);
    for path in disk.paths().iter().filter(|it| *it == "table.part" || it.starts_with("records/")) {
        break_file(&disk, path);
    }
    proceed(&mut sender, &mut receiver);
    assert!(disk.take_read_failure());
    assert!(disk.open("table.part").is_err());
    assert!(transfer((A, &mut sender), &mut receiver, 99).1);
    assert!(install(&mut receiver));
}

fn install(receiver: &mut TableLane) -> bool {
    let emitted = step(receiver, TableIn::Install { position: position(31), keeps_log: true });
    matches!(emitted[..], [.., NodeIn::Installed { .. }])
}

#[test]
fn read_error_during_a_transfer_discards_the_import() {
    assert_discarded(1, |sender, receiver| assert!(!transfer((A, sender), receiver, 99).1));
}

/// A small import is suspended without a read, so a scan causes the error, which the table retains.
#[test]
fn read_error_during_a_suspension_discards_the_import() {
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let mut sender = sender();
    let mut receiver = lane_on(&disk, C);
    transfer((A, &mut sender), &mut receiver, 99);
    step(&mut receiver, TableIn::ImportDrop);
    drop(receiver);
    let first = chunks(step(&mut sender, TableIn::Export { to: C, term: Term(1) })).remove(0);
    let options = Options::default();
    let start = (first.position, &first.bytes);
    let table = Table::open(&disk, &options).unwrap();
    let mut import = Import::begin_or_resume(&disk, &options, &table, start).unwrap();
    let rows = import.rows().unwrap();
    break_file(&disk, "table.part");
    rows.scan(TableId::Records, &[], None, &mut |_, _| ControlFlow::Continue(())).unwrap_err();
    drop(rows);
    assert!(!import.suspend().unwrap());
    assert!(disk.open("table.part").is_err());
}

#[test]
fn read_error_during_an_install_discards_the_import() {
    assert_discarded(99, |_, receiver| assert!(!install(receiver)));
}
