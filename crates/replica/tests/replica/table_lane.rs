//! Tests of snapshot transfer between two servers' tables, on simulated disks.

mod bad_sectors;
mod space;

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use kvraft_base::{
    Disk, DiskErrorKind, Entry, EntryKind, Index, Instant, MemberId, Position, Term,
};
use kvraft_kv::{
    Command, CompactRequest, DeleteRangeRequest, Kv, Origin, PutRequest, Request, RequestOp,
    TxnRequest, Versions,
};
use kvraft_replica::{
    LaneOutput, MachineIn, NodeIn, Now, SNAPSHOT_CHUNK_BYTES, SnapshotChunk, TableIn, TableLane,
};
use kvraft_simdisk::{DiskCosts, SimDisk};
use kvraft_store::{Identity, Options, Table};

use crate::harness::{A, B, C, CLUSTER, founders};

/// No chunk is sent.
const NONE: [u64; 0] = [];

fn position(index: u64) -> Position {
    Position::new(Term(1), Index(index))
}

fn lane(member: MemberId) -> TableLane {
    lane_on(&SimDisk::new("disk", DiskCosts::FREE), member)
}

fn lane_on(disk: &SimDisk, member: MemberId) -> TableLane {
    let disk = disk.handle();
    let options = Options::default();
    let table = table_on(disk.as_ref(), member);
    TableLane::new(disk, options, SNAPSHOT_CHUNK_BYTES, Versions::OF_BUILD, table)
}

/// A new table on a disk that is not formatted.
fn table_on(disk: &dyn Disk, member: MemberId) -> Table {
    let identity = Identity { cluster: CLUSTER, member, members: founders(), directory: 1 };
    kvraft_store::format(disk, &identity).expect("the disk is new");
    let opened = kvraft_store::open(disk, &Options::default(), Some((CLUSTER, member)));
    opened.expect("the disk is formatted").table
}

fn step(lane: &mut TableLane, input: TableIn) -> Vec<NodeIn> {
    let mut outputs = Vec::new();
    lane.step(Now::default(), &mut vec![input], &mut outputs);
    let node = |output| match output {
        LaneOutput::Node(input) => Some(input),
        LaneOutput::Fatal(fatal) => panic!("{fatal}"),
        _ => None,
    };
    outputs.into_iter().filter_map(node).collect()
}

/// The first chunks of a 1 MB snapshot that contains the log up to `index`.
fn parts(from: MemberId, index: u64) -> Vec<SnapshotChunk> {
    export(&mut lane(from), from, index)
}

/// A state with ten records, applied up to `index`.
fn filled(index: u64) -> Kv {
    let put = |at: u8| {
        let key = Bytes::from(vec![at; 8]);
        let value = Bytes::from(vec![at; 100_000]);
        RequestOp::Put(PutRequest { key, value, ..PutRequest::default() })
    };
    let txn = TxnRequest { success: (1..=10).map(put).collect(), ..TxnRequest::default() };
    let mut kv = Kv::new();
    apply(&mut kv, Some(Request::Txn(txn)));
    (1..index).for_each(|_| apply(&mut kv, None));
    kv
}

fn apply(kv: &mut Kv, request: Option<Request>) {
    let empty = table_on(&SimDisk::new("empty", DiskCosts::FREE), A).reader();
    let (kind, payload) = match request {
        Some(request) => (EntryKind::Command, Command::new(Origin::default(), 0, request).encode()),
        None => (EntryKind::Noop, Bytes::new()),
    };
    let index = kv.applied().index.next();
    kv.apply(&empty, &Entry::new(Term(1), index, kind, payload)).expect("no record is read");
}

fn commit(kv: &Kv) -> TableIn {
    TableIn::Commit(kv.pending_checkpoint(usize::MAX).expect("there are changes to checkpoint"))
}

fn export(lane: &mut TableLane, from: MemberId, index: u64) -> Vec<SnapshotChunk> {
    step(lane, commit(&filled(index)));
    chunks(step(lane, TableIn::Export { to: C, term: Term(from.0) }))
}

/// All chunks of the snapshot from [`parts`]. There are more than fit in the send window, so each
/// is acknowledged to get the next.
fn all_parts(from: MemberId, index: u64) -> Vec<SnapshotChunk> {
    let mut sender = lane(from);
    let mut parts = export(&mut sender, from, index);
    let mut taken = 0;
    while taken < parts.len() {
        let seq = parts[taken].seq;
        parts.extend(chunks(acknowledge(&mut sender, index, seq)));
        taken += 1;
    }
    parts
}

fn acknowledge(sender: &mut TableLane, index: u64, seq: u64) -> Vec<NodeIn> {
    step(sender, TableIn::ExportTaken { to: C, position: position(index), seq })
}

fn numbers(emitted: Vec<NodeIn>) -> Vec<u64> {
    chunks(emitted).iter().map(|chunk| chunk.seq).collect()
}

fn chunks(emitted: Vec<NodeIn>) -> Vec<SnapshotChunk> {
    let chunk = |input| match input {
        NodeIn::SnapshotChunk { chunk, .. } => Some(chunk),
        _ => None,
    };
    emitted.into_iter().filter_map(chunk).collect()
}

fn import(lane: &mut TableLane, from: MemberId, chunk: &SnapshotChunk) -> Vec<NodeIn> {
    step(lane, TableIn::Import { from, chunk: chunk.clone(), received_at: Instant::ZERO })
}

fn is_taken(emitted: &[NodeIn], number: u64) -> bool {
    matches!(emitted, [NodeIn::ImportTaken { seq, .. }] if *seq == number)
}

#[test]
fn restarted_receiver_reports_an_unknown_snapshot() {
    let parts = parts(A, 9);
    assert!(parts.len() > 2);
    let mut receiver = lane(C);
    assert!(is_taken(&import(&mut receiver, A, &parts[0]), 0));
    assert!(is_taken(&import(&mut receiver, A, &parts[1]), 1));
    let mut restarted = lane(C);
    let emitted = import(&mut restarted, A, &parts[2]);
    assert!(
        matches!(&emitted[..], [NodeIn::ImportUnknown { from: A, position: p }] if *p == position(9)),
        "{emitted:?}"
    );
}

#[test]
fn repeated_out_of_order_chunk_restarts_the_transfer() {
    let parts = parts(A, 9);
    let mut receiver = lane(C);
    for seq in [0, 2, 2, 2] {
        assert!(is_taken(&import(&mut receiver, A, &parts[seq]), 0));
    }
    let emitted = import(&mut receiver, A, &parts[2]);
    assert!(matches!(emitted[..], [NodeIn::ImportUnknown { .. }]), "{emitted:?}");
    assert!(is_taken(&import(&mut receiver, A, &parts[0]), 0));
}

/// A dropped import is removed from disk and starts over, even if it had superseded another.
#[test]
fn dropped_import_starts_over() {
    let old = parts(A, 9);
    let new = parts(B, 12);
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let mut receiver = lane_on(&disk, C);
    assert!(is_taken(&import(&mut receiver, A, &old[0]), 0));
    assert!(is_taken(&import(&mut receiver, B, &new[0]), 0));
    assert!(is_taken(&import(&mut receiver, B, &new[1]), 1));
    assert!(disk.open("table.new").is_ok());
    assert!(step(&mut receiver, TableIn::ImportDrop).is_empty());
    assert!(disk.open("table.new").is_err());
    let emitted = import(&mut receiver, B, &new[2]);
    assert!(matches!(emitted[..], [NodeIn::ImportUnknown { .. }]), "{emitted:?}");
    assert!(is_taken(&import(&mut receiver, B, &new[0]), 0));
}

/// A follower that received all chunks may have lost them, or its last message may have been lost.
/// The last chunk is resent to prompt a response in either case.
#[test]
fn last_chunk_is_resent_after_all_are_acknowledged() {
    let mut sender = lane(A);
    let mut last = export(&mut sender, A, 9).pop().expect("a snapshot has parts");
    loop {
        let taken = TableIn::ExportTaken { to: C, position: position(9), seq: last.seq };
        let Some(next) = chunks(step(&mut sender, taken)).pop() else { break };
        last = next;
    }
    let again = chunks(step(&mut sender, TableIn::ExportResend { to: C }));
    assert_eq!(again.iter().map(|chunk| chunk.seq).collect::<Vec<_>>(), [last.seq]);
    let emitted = import(&mut lane(C), A, &again[0]);
    assert!(matches!(emitted[..], [NodeIn::ImportUnknown { .. }]), "{emitted:?}");
}

/// Reordered chunks are all accepted once their predecessors have arrived.
#[test]
fn reordered_chunks_are_all_accepted() {
    let parts = all_parts(A, 9);
    let mut receiver = lane(C);
    assert!(is_taken(&import(&mut receiver, A, &parts[0]), 0));
    let mut emitted = Vec::new();
    for window in parts[1..].chunks(4) {
        let (first, early) = window.split_first().expect("a window has chunks");
        for chunk in early.iter().rev() {
            assert!(is_taken(&import(&mut receiver, A, chunk), first.seq - 1));
        }
        emitted = import(&mut receiver, A, first);
        let last = window.last().expect("a window has chunks").seq;
        assert!(is_taken(&emitted[..1], last), "{emitted:?}");
    }
    assert!(matches!(emitted[..], [_, NodeIn::ImportReady { from: A, .. }]), "{emitted:?}");
}

/// The last acknowledgement is repeated only when there is a gap after it.
#[test]
fn gap_causes_a_duplicate_acknowledgement() {
    let parts = parts(A, 9);
    let mut receiver = lane(C);
    assert!(is_taken(&import(&mut receiver, A, &parts[0]), 0));
    assert!(is_taken(&import(&mut receiver, A, &parts[2]), 0));
    assert!(is_taken(&import(&mut receiver, A, &parts[2]), 0));
    assert!(is_taken(&import(&mut receiver, A, &parts[1]), 2));
    assert!(is_taken(&import(&mut receiver, A, &parts[1]), 1));
}

/// The receiver's buffer is bounded, whatever it is sent.
#[test]
fn a_chunk_far_ahead_is_not_kept() {
    let parts = all_parts(A, 9);
    let mut receiver = lane(C);
    assert!(is_taken(&import(&mut receiver, A, &parts[0]), 0));
    for seq in [129, u64::MAX] {
        let far = SnapshotChunk { seq, ..parts[5].clone() };
        assert!(is_taken(&import(&mut receiver, A, &far), 0));
    }
    let large = SnapshotChunk { seq: 100, bytes: vec![0; 8 << 20].into(), ..parts[5].clone() };
    assert!(is_taken(&import(&mut receiver, A, &large), 0));
    assert!(is_taken(&import(&mut receiver, A, &parts[5]), 0));
    for chunk in &parts[1..=5] {
        assert!(is_taken(&import(&mut receiver, A, chunk), chunk.seq));
    }
}

/// A corrupt out-of-order chunk is detected when it is imported, and the import starts over.
#[test]
fn corrupt_early_chunk_discards_the_import() {
    let parts = parts(A, 9);
    let mut receiver = lane(C);
    assert!(is_taken(&import(&mut receiver, A, &parts[0]), 0));
    let damaged = SnapshotChunk { seq: 2, ..parts[3].clone() };
    assert!(is_taken(&import(&mut receiver, A, &damaged), 0));
    assert!(import(&mut receiver, A, &parts[1]).is_empty());
    assert!(is_taken(&import(&mut receiver, A, &parts[0]), 0));
    assert!(is_taken(&import(&mut receiver, A, &parts[1]), 1));
}

/// The first missing chunk is resent immediately, but duplicate acknowledgements cause no
/// retransmission storm.
#[test]
fn missing_chunk_is_retransmitted_once() {
    let mut sender = lane(A);
    assert_eq!(export(&mut sender, A, 9).len(), 4);
    assert_eq!(numbers(acknowledge(&mut sender, 9, 0)), [4, 5]);
    assert_eq!(numbers(acknowledge(&mut sender, 9, 0)), [1]);
    assert_eq!(numbers(acknowledge(&mut sender, 9, 0)), NONE);
    assert_eq!(numbers(acknowledge(&mut sender, 9, 2)), [6, 7, 8, 9]);
    assert_eq!(numbers(acknowledge(&mut sender, 9, 1)), NONE, "it is old");
    assert_eq!(numbers(acknowledge(&mut sender, 9, 2)), [3]);
    assert_eq!(numbers(step(&mut sender, TableIn::ExportResend { to: C })), [3]);
    assert_eq!(
        numbers(acknowledge(&mut sender, 9, 3)),
        [4, 5, 6, 7],
        "the rest follows as room permits"
    );
}

#[test]
fn large_window_is_refilled_in_bursts_within_its_size_limit() {
    let mut kv = Kv::new();
    let value = Bytes::from(vec![7; 100_000]);
    for key in 0..250 {
        let put =
            PutRequest { key: vec![key; 8].into(), value: value.clone(), ..PutRequest::default() };
        apply(&mut kv, Some(Request::Put(put)));
    }
    let mut sender = lane(A);
    step(&mut sender, commit(&kv));
    let opened = step(&mut sender, TableIn::Export { to: C, term: Term(1) });
    let mut in_flight = VecDeque::from(chunks(opened));
    let mut burst_count = 0;
    let mut chunk_count = 0;
    while let Some(chunk) = in_flight.pop_front() {
        let burst = chunks(acknowledge(&mut sender, 250, chunk.seq));
        chunk_count += 1;
        burst_count += usize::from(!burst.is_empty());
        in_flight.extend(burst);
        let size_bytes: usize = in_flight.iter().map(|chunk| chunk.bytes.len()).sum();
        assert!(size_bytes <= (8 << 20) + SNAPSHOT_CHUNK_BYTES, "{size_bytes}");
    }
    assert_eq!(chunk_count, 250);
    assert!(burst_count < 50, "{burst_count}");
}

/// Acknowledgements never trigger a resend of the last chunk, because no later chunk can reveal a
/// gap.
#[test]
fn the_last_chunk_is_repeated_only_when_it_is_overdue() {
    let mut sender = lane(A);
    let mut last = export(&mut sender, A, 9).len() as u64 - 1;
    while let Some(seq) = numbers(acknowledge(&mut sender, 9, last - 1)).pop() {
        last = seq;
    }
    assert_eq!(numbers(acknowledge(&mut sender, 9, last - 1)), NONE);
    assert_eq!(numbers(step(&mut sender, TableIn::ExportResend { to: C })), [last]);
    for seq in [last, last, u64::MAX, u64::MAX] {
        assert_eq!(numbers(acknowledge(&mut sender, 9, seq)), NONE);
    }
}

/// One duplicate acknowledgement causes one retransmission, not one in every later window.
#[test]
fn spurious_retransmission_causes_no_further_ones() {
    let mut sender = lane(A);
    let mut receiver = lane(C);
    let mut under_way = export(&mut sender, A, 9);
    let mut sent: Vec<u64> = under_way.iter().map(|chunk| chunk.seq).collect();
    let mut doubled = false;
    while !under_way.is_empty() {
        let mut answers = Vec::new();
        for chunk in under_way.drain(..) {
            for emitted in import(&mut receiver, A, &chunk) {
                answers.extend(match emitted {
                    NodeIn::ImportTaken { seq, .. } => Some(seq),
                    _ => None,
                });
            }
        }
        if !doubled {
            answers.extend(answers.last().copied());
            doubled = true;
        }
        for seq in answers {
            under_way.extend(chunks(acknowledge(&mut sender, 9, seq)));
        }
        sent.extend(under_way.iter().map(|chunk| chunk.seq));
    }
    let count = sent.len();
    sent.sort_unstable();
    sent.dedup();
    assert!(sent.len() > 8, "the transfer spans several windows");
    assert_eq!(count - sent.len(), 1);
}

/// Steps the lane until it stops sending itself messages, and returns all other outputs.
fn run(lane: &mut TableLane, mut inbox: Vec<TableIn>) -> Vec<LaneOutput> {
    let mut emitted = Vec::new();
    while !inbox.is_empty() {
        let mut outputs = Vec::new();
        lane.step(Now::default(), &mut inbox, &mut outputs);
        for output in outputs {
            match output {
                LaneOutput::Table(input) => inbox.push(input),
                LaneOutput::Fatal(fatal) => panic!("{fatal}"),
                other => emitted.push(other),
            }
        }
    }
    emitted
}

/// Counts the notifications to the machine that the table was rewritten.
fn moves(emitted: &[LaneOutput]) -> usize {
    emitted
        .iter()
        .filter(|output| matches!(output, LaneOutput::Machine(MachineIn::Moved(_))))
        .count()
}

/// Removes all records that [`export`] has written.
fn removal(index: u64) -> Vec<TableIn> {
    let mut kv = filled(index - 2);
    let key = Bytes::from_static(&[0]);
    let range_end = Bytes::from_static(&[0]);
    let all = DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() };
    apply(&mut kv, Some(Request::DeleteRange(all)));
    let compact = CompactRequest { revision: kv.revision(), physical: false };
    apply(&mut kv, Some(Request::Compact(compact)));
    let removed = kv.take_removed().into_iter().map(TableIn::Remove);
    removed.chain([commit(&kv)]).collect()
}

/// Defragmentation reclaims the space of removed records. A snapshot transfer in progress
/// continues, and later checkpoints go to the new table.
#[test]
fn table_is_defragmented_during_an_export() {
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let mut sender = lane_on(&disk, A);
    let first = export(&mut sender, A, 9);
    assert_eq!(moves(&run(&mut sender, removal(10))), 0, "the table is too small for a rewrite");
    let before = sender.space();
    assert_eq!(moves(&run(&mut sender, vec![TableIn::Defragment])), 1);
    assert_eq!(sender.defragmented(), Some(Ok(())));
    assert!(sender.space().size_bytes * 4 < before.size_bytes, "{before:?} {:?}", sender.space());
    assert_eq!(moves(&run(&mut sender, vec![TableIn::Defragment])), 0, "nothing has changed");

    let mut receiver = lane(C);
    let mut parts = VecDeque::from(first);
    let mut emitted = Vec::new();
    while let Some(part) = parts.pop_front() {
        emitted = import(&mut receiver, A, &part);
        parts.extend(chunks(acknowledge(&mut sender, 9, part.seq)));
    }
    assert!(matches!(emitted[..], [_, NodeIn::ImportReady { from: A, .. }]), "{emitted:?}");
    assert_eq!(moves(&run(&mut sender, removal(11))), 0);
    drop(sender);
    let opened = Table::open(&disk, &Options::default()).expect("the table is whole");
    assert_eq!(opened.applied(), position(11));
}

#[test]
fn throttled_upkeep_removes_the_same_in_more_slices() {
    let remove = |is_throttled| {
        let mut lane = lane(A);
        export(&mut lane, A, 8);
        lane.set_throttled(is_throttled);
        let emitted = run(&mut lane, removal(10));
        assert!(lane.is_compacted(Index(10)));
        let commits = emitted.iter().filter(|output| matches!(output, LaneOutput::Machine(_)));
        (commits.count(), lane.space().in_use_bytes)
    };
    let (full_count, full_left) = remove(false);
    let (throttled_count, throttled_left) = remove(true);
    assert_eq!(throttled_left, full_left);
    assert!(full_count + 4 <= throttled_count, "{full_count} and {throttled_count} commits");
}

/// Background work that has fallen behind runs at full speed until it catches up. If it stayed
/// throttled, removing the records of regular compactions could starve defragmentation.
#[test]
fn upkeep_that_fell_behind_is_urgent_until_it_has_caught_up() {
    let mut lane = lane(A);
    lane.set_throttled(true);
    for (index, is_urgent) in [(10, false), (11, true)] {
        lane.step(Now::default(), &mut removal(index), &mut Vec::new());
        assert_eq!(lane.is_upkeep_urgent(), is_urgent);
    }
    while !lane.is_compacted(Index(11)) {
        assert!(lane.is_upkeep_urgent());
        step(&mut lane, TableIn::GoOn);
    }
    assert!(!lane.is_upkeep_urgent());
}

#[test]
fn a_copy_makes_upkeep_urgent_when_a_compaction_holds_it_up() {
    let mut lane = lane(A);
    export(&mut lane, A, 8);
    lane.set_throttled(true);
    step(&mut lane, TableIn::Defragment);
    step(&mut lane, TableIn::GoOn);
    assert_eq!((lane.defragmented(), lane.is_upkeep_urgent()), (None, false));
    lane.step(Now::default(), &mut removal(10), &mut Vec::new());
    assert!(lane.is_upkeep_urgent());
}

/// Removing records frees space within the table's file, and the node is notified.
#[test]
fn free_space_in_the_table_is_reported() {
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let options = Options { reserve_size_bytes: 500_000, ..Options::default() };
    let table = table_on(&disk, A);
    let handle = disk.handle();
    let versions = Versions::OF_BUILD;
    let mut lane = TableLane::new(handle, options, SNAPSHOT_CHUNK_BYTES, versions, table);
    let reports = |emitted: Vec<LaneOutput>| {
        let reports = emitted.into_iter().filter_map(|output| match output {
            LaneOutput::Node(NodeIn::TableRoom(has_room)) => Some(has_room),
            _ => None,
        });
        reports.collect::<Vec<_>>()
    };
    assert!(reports(run(&mut lane, vec![commit(&filled(9))])).is_empty());
    assert_eq!(reports(run(&mut lane, removal(11))), [true]);
    assert!(reports(run(&mut lane, removal(12))).is_empty(), "only changes are reported");
}

/// An incoming snapshot occupies the only temporary file name, so a requested defragmentation waits
/// until it is gone.
#[test]
fn defragmentation_waits_for_an_import() {
    let mut receiver = lane(C);
    run(&mut receiver, removal(5));
    let parts = parts(A, 9);
    let mut outputs = Vec::new();
    receiver.step(Now::default(), &mut vec![TableIn::Defragment], &mut outputs);
    assert!(matches!(outputs[..], [LaneOutput::Table(TableIn::GoOn)]), "{outputs:?}");
    assert!(is_taken(&import(&mut receiver, A, &parts[0]), 0));
    assert_eq!(moves(&run(&mut receiver, vec![TableIn::GoOn])), 0);
    assert!(is_taken(&import(&mut receiver, A, &parts[1]), 1));
    assert_eq!(receiver.defragmented(), None);
    assert_eq!(moves(&run(&mut receiver, vec![TableIn::ImportDrop])), 1);
    assert_eq!(receiver.defragmented(), Some(Ok(())));
}

/// The machine receives a snapshot's table through the node, and a rewritten table directly. If the
/// rewritten table arrived first, the machine would go on to read a replaced file.
#[test]
fn defragmentation_waits_until_the_machine_has_loaded_a_snapshot() {
    let mut receiver = lane(C);
    for part in all_parts(A, 9) {
        import(&mut receiver, A, &part);
    }
    let install = TableIn::Install { position: position(9), keeps_log: false };
    let emitted = step(&mut receiver, install);
    assert!(matches!(emitted[..], [.., NodeIn::Installed { .. }]), "{emitted:?}");
    // Any write makes the table eligible for a rewrite, as segment cleaning does after an install.
    run(&mut receiver, removal(11));
    assert_eq!(moves(&run(&mut receiver, vec![TableIn::Defragment])), 0);
    assert_eq!(receiver.defragmented(), None);

    let previous = table_on(&SimDisk::new("previous", DiskCosts::FREE), C).reader();
    assert_eq!(moves(&run(&mut receiver, vec![TableIn::Close(previous)])), 1);
    assert_eq!(receiver.defragmented(), Some(Ok(())));
}

/// Without space for a second table, the first stays in use and the defragmentation returns an
/// error.
#[test]
fn a_full_disk_leaves_the_table_as_it_is() {
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let mut lane = lane_on(&disk, A);
    export(&mut lane, A, 9);
    assert!(!lane.is_upkeep_urgent());
    disk.set_capacity(Some(disk.size_bytes() + 100_000));
    assert!(lane.is_upkeep_urgent());
    assert_eq!(moves(&run(&mut lane, vec![TableIn::Defragment])), 0);
    let refused = lane.defragmented().expect("it is over").expect_err("there was no room");
    assert_eq!(refused.kind, DiskErrorKind::Full);
    assert!(disk.open("table.new").is_err(), "the partial copy is removed");
    disk.set_capacity(None);
    run(&mut lane, removal(10));
    assert_eq!(moves(&run(&mut lane, vec![TableIn::Defragment])), 1);
    assert_eq!(lane.defragmented(), Some(Ok(())));
}

/// After an incoming snapshot runs out of disk space, the receiver ignores chunks for a while. If
/// the sender were notified, it would restart immediately and fill the disk again, in a loop.
#[test]
fn import_backs_off_after_running_out_of_space() {
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let mut receiver = lane_on(&disk, C);
    let parts = parts(A, 9);
    let has_left = |bytes: u64| disk.set_capacity(Some(disk.size_bytes() + bytes));
    has_left(40 << 20);
    assert!(is_taken(&import(&mut receiver, A, &parts[0]), 0));
    has_left(20 << 20);
    assert!(import(&mut receiver, A, &parts[1]).is_empty());
    assert!(disk.open("table.new").is_err(), "its space is freed");
    has_left(41 << 20);
    for part in [&parts[2], &parts[0], &parts[1]] {
        assert!(import(&mut receiver, A, part).is_empty(), "free space has not grown");
    }
    // Time passes, or the disk is enlarged.
    let mut later = Vec::new();
    let now = Now { instant: Instant::ZERO + Duration::from_secs(300), wall_ms: 0 };
    let again = TableIn::Import { from: A, chunk: parts[0].clone(), received_at: now.instant };
    receiver.step(now, &mut vec![again], &mut later);
    assert!(matches!(later[..], [LaneOutput::Node(NodeIn::ImportTaken { .. })]), "{later:?}");
    has_left(20 << 20);
    assert!(import(&mut receiver, A, &parts[1]).is_empty());
    has_left(400 << 20);
    assert!(is_taken(&import(&mut receiver, A, &parts[0]), 0));
}

/// A table at cluster version 8 with twenty revisions of 100 kB, applied up to `index`.
fn lane_with_segments(member: MemberId, index: u64) -> TableLane {
    let mut kv = Kv::new();
    for at in 1..=20 {
        let key = Bytes::from(vec![at; 8]);
        let value = Bytes::from(vec![at; 100_000]);
        apply(&mut kv, Some(Request::Put(PutRequest { key, value, ..PutRequest::default() })));
    }
    (21..index).for_each(|_| apply(&mut kv, None));
    apply(&mut kv, Some(Request::RaiseVersion { version: kvraft_kv::VERSION_STORAGE }));
    let mut lane = lane(member);
    step(&mut lane, commit(&kv));
    assert_eq!(lane.segment_count(), 1);
    lane
}

/// Transfers up to `count_max` chunks. Returns their total size, and whether the import is ready.
fn transfer(
    (from, sender): (MemberId, &mut TableLane),
    receiver: &mut TableLane,
    count_max: usize,
) -> (usize, bool) {
    let start = TableIn::Export { to: C, term: Term(from.0) };
    let mut in_flight = VecDeque::from(chunks(step(sender, start)));
    let mut size_bytes = 0;
    let mut is_ready = false;
    for _ in 0..count_max {
        let Some(chunk) = in_flight.pop_front() else { break };
        size_bytes += chunk.bytes.len();
        for input in import(receiver, from, &chunk) {
            match input {
                NodeIn::ImportTaken { position, seq, .. } => {
                    in_flight.extend(chunks(acknowledge(sender, position.index.0, seq)));
                }
                other => is_ready = matches!(other, NodeIn::ImportReady { .. }),
            }
        }
    }
    (size_bytes, is_ready)
}

#[test]
fn transfer_resumes_from_another_leader() {
    let mut receiver = lane(C);
    assert!(!transfer((A, &mut lane_with_segments(A, 21)), &mut receiver, 19).1);
    step(&mut receiver, TableIn::ImportDrop);
    let (size_bytes, is_ready) = transfer((B, &mut lane_with_segments(B, 25)), &mut receiver, 99);
    assert!(is_ready);
    let emitted = step(&mut receiver, TableIn::Install { position: position(25), keeps_log: true });
    assert!(matches!(emitted[..], [NodeIn::Installed { .. }]), "{emitted:?}");
    assert!(size_bytes < 700_000, "only the first window and the rest are sent: {size_bytes}");
}

#[test]
fn duplicate_first_chunk_that_waited_for_the_disk_restarts_no_import() {
    let start = TableIn::Export { to: C, term: Term(1) };
    let parts = chunks(step(&mut lane_with_segments(A, 21), start));
    let mut receiver = lane(C);
    import(&mut receiver, A, &parts[0]);
    import(&mut receiver, A, &parts[1]);
    let now = Now { instant: Instant::ZERO + Duration::from_secs(60), wall_ms: 0 };
    let again = TableIn::Import { from: A, chunk: parts[0].clone(), received_at: Instant::ZERO };
    receiver.step(now, &mut vec![again], &mut Vec::new());
    assert!(is_taken(&import(&mut receiver, A, &parts[2]), 2));
}
