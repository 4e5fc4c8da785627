//! Tests of recording and replaying a single server, and of rejecting invalid recordings.

use bytes::Bytes;
use kvraft_base::{
    ClientId, Entry, EntryKind, Index, Instant, MemberId, Members, OpId, Position, Term, Ticket,
    blank,
};
use kvraft_fuzzing::read_mutated;
use kvraft_kv::{
    Command, DeleteRangeRequest, Origin, PutRequest, Redaction, Request, RequestOp, SessionOp,
    TxnRequest,
};
use kvraft_raft::{Body, Message};
use kvraft_replica::{
    ClientRequest, Frame, LaneId, LaneOutput, MachineIn, NodeIn, Now, OpenOptions, Replica,
    SnapshotChunk,
    flight::{
        Cut, Image, Replay, Segment, TurnWriter, compress_block, end_block, image_block,
        records_block, redacted, seal_block,
    },
    route,
};

use crate::harness::{
    CLUSTER, Process,
    flight_recorder::{FlightRecorder, file_of, header, replay_files},
    formatted_disk,
};

pub(super) const ME: MemberId = MemberId(1);
pub(super) const DIRECTORY: u64 = 1;
const INCARNATION: u64 = 9;

/// A server that has just been opened, with an empty disk.
pub(super) fn member_of(members: impl IntoIterator<Item = MemberId>) -> Replica {
    let disk = formatted_disk(ME, Members::new(members).expect("valid members"), DIRECTORY);
    let options = OpenOptions { incarnation: INCARNATION, ..OpenOptions::new(ME, CLUSTER) };
    kvraft_replica::open(&disk, options, Now::default()).expect("the disk is intact")
}

fn put_of(key: &'static str) -> PutRequest {
    PutRequest { key: Bytes::from_static(key.as_bytes()), ..PutRequest::default() }
}

fn put(ticket: u64) -> NodeIn {
    let value = format!("value {ticket}").into();
    propose(ticket, None, Request::Put(PutRequest { value, prev_kv: true, ..put_of("key") }))
}

fn propose(ticket: u64, session: Option<SessionOp>, request: Request) -> NodeIn {
    let ticket = Ticket(ticket);
    let command = Command::new(Origin { member: ME, incarnation: INCARNATION, ticket }, 1, request);
    let command = Command { session, ..command };
    NodeIn::Client { ticket, request: ClientRequest::Propose(command.encode()) }
}

/// A single recorded server whose frames are all lost.
pub(super) struct Recorded {
    pub(super) process: Process,
    turns: u64,
}

impl Recorded {
    pub(super) fn new(replica: Replica) -> Self {
        let recorder = FlightRecorder::manual(ME);
        Self { process: Process { replica, recorder, incarnation: INCARNATION }, turns: 0 }
    }

    /// Steps the core and the disk lanes, a tenth of a second after the last turn.
    pub(super) fn turn(&mut self, inputs: Vec<NodeIn>) {
        self.turns += 1;
        let now = Now { instant: Instant(self.turns * 100_000_000), wall_ms: self.turns };
        self.process.replica.inboxes.node.extend(inputs);
        let mut outputs = self.process.step_core(now);
        let replica = &mut self.process.replica;
        outputs.retain(|output| !matches!(output, LaneOutput::Peer { .. }));
        outputs.drain(..).for_each(|output| route(output, &mut replica.inboxes));
        replica.step(LaneId::Journal, now, &mut outputs);
        replica.step(LaneId::Table, now, &mut outputs);
        outputs.into_iter().for_each(|output| route(output, &mut replica.inboxes));
    }
}

/// Records a single server that elects itself and repeatedly writes one key, while checkpoints move
/// the old values to the table, where each put reads them. One checkpoint is requested explicitly.
/// A second segment starts halfway.
pub(super) fn recorded() -> Vec<Vec<u8>> {
    let mut recorded = Recorded::new(member_of([ME]));
    for turn in 1..=120_u64 {
        if turn == 61 {
            recorded.process.recorder.cut();
        }
        if turn == 25 {
            recorded.process.replica.inboxes.machine.push(MachineIn::Checkpoint);
        }
        recorded.turn(if turn % 30 == 20 { vec![put(turn)] } else { Vec::new() });
    }
    assert_eq!(recorded.process.replica.machine.kv().revision().0, 5, "all four puts were made");
    recorded.process.recorder.finish()
}

/// Rows that puts read from the table are replayed from the recording, and the full state matches
/// at the segment boundary.
#[test]
fn replay_reaches_the_recorded_state() {
    let outcome = replay_files(recorded());
    assert_eq!(outcome.divergence, None);
    assert_eq!((outcome.turns, outcome.borders), (120, 1));
    assert!(outcome.compared > 240, "states are hashed, too: {}", outcome.compared);
    assert!(outcome.state.is_some());
    assert_eq!(outcome.notes, Vec::<String>::new());
}

#[test]
fn replay_starts_at_any_segment() {
    let outcome = replay_files(recorded().split_off(1));
    assert_eq!((outcome.divergence, outcome.turns), (None, 60));
}

/// After a missing or torn file, the replay reports a gap and restarts from the next segment's
/// image.
#[test]
fn replay_continues_after_a_missing_or_torn_file() {
    let mut recorded = Recorded::new(member_of([ME]));
    for turn in 1..=120_u64 {
        if matches!(turn, 41 | 81) {
            recorded.process.recorder.cut();
        }
        recorded.turn(if turn % 30 == 20 { vec![put(turn)] } else { Vec::new() });
    }
    let files = recorded.process.recorder.finish();
    let without = vec![files[0].clone(), files[2].clone()];
    let mut torn = files;
    let size = torn[1].len() - 30;
    torn[1].truncate(size);
    for files in [without, torn] {
        let outcome = replay_files(files);
        assert_eq!((outcome.divergence, outcome.turns), (None, 80));
        let is_gap = |note: &String| note.ends_with("the preceding file is missing");
        assert!(outcome.notes.iter().any(is_gap), "{:?}", outcome.notes);
    }
}

const LARGE_SIZE_BYTES: usize = 100_000;

fn large_txn(byte: u8) -> Request {
    let put =
        |key, size| RequestOp::Put(PutRequest { value: vec![byte; size].into(), ..put_of(key) });
    let nested = TxnRequest { failure: vec![put("c", 3000)], ..TxnRequest::default() };
    let small = RequestOp::Put(PutRequest { value: "small".into(), ..put_of("a") });
    let success = vec![small, put("b", LARGE_SIZE_BYTES), RequestOp::Txn(nested)];
    Request::Txn(TxnRequest { success, ..TxnRequest::default() })
}

/// The second and third of four segments lack the state machine. Each ends with an entry in the
/// log that is not applied yet.
#[test]
fn segment_without_the_machine_omits_large_values_and_replays_exactly() {
    let mut recorded = Recorded::new(member_of([ME]));
    for turn in 1..=160_u8 {
        if turn % 40 == 1 {
            recorded.process.recorder.omits_machine = matches!(turn, 41 | 81);
            recorded.process.recorder.cut();
        }
        let large = (turn % 20 == 0).then(|| propose(turn.into(), None, large_txn(turn)));
        recorded.turn(large.into_iter().collect());
    }
    let state_hash = recorded.process.replica.machine.kv().state_hash();
    let files = recorded.process.recorder.finish();
    let records_size =
        |file: &Vec<u8>| Segment::read(&file.clone().into()).unwrap().records_size_bytes();
    let is_small = files.iter().map(|file| records_size(file) < LARGE_SIZE_BYTES as u64);
    assert_eq!(is_small.collect::<Vec<_>>(), [false, true, true, false]);
    let outcome = replay_files(files);
    assert_eq!((outcome.divergence, outcome.turns, outcome.borders), (None, 160, 3));
    assert!(outcome.notes.concat().contains("large values were not recorded"));
    assert_eq!(outcome.state.unwrap().1, state_hash, "the last segment has the machine again");
}

#[test]
fn large_values_in_a_frame_are_restored_as_zeroes() {
    let append = |byte| {
        let command = Command::new(Origin::default(), 1, large_txn(byte)).encode();
        let payloads = [command.clone(), "undecodable".into(), command];
        let entry =
            |(index, payload)| Entry::new(Term(1), Index(index), EntryKind::Command, payload);
        let entries = (1..).zip(payloads).map(entry).collect();
        let body = Body::Append { prev: Position::ZERO, commit: Index(0), entries };
        Frame::Raft(vec![Message { from: MemberId(2), to: ME, term: Term(1), body }]).encode()
    };
    let segment = Segment::read(&recorded().remove(0).into()).unwrap();
    let without_machine = redacted(&segment, Redaction::Values).unwrap();
    let mut written = TurnWriter::new(&mut member_of([ME]).machine);
    written.begin_segment(&Segment::read(&without_machine.into()).unwrap().image().unwrap());
    assert!(written.turn(Now::default(), &[NodeIn::Frame { from: ME, frame: append(7) }], &[]));
    assert!(written.bytes().len() < 1000);
    let file = file_of(&header(), &[&[1], &records_block(written.bytes())]);
    let turn = Segment::read(&file.into()).unwrap().steps().next().unwrap().unwrap().turn;
    assert!(matches!(&turn.node[..], [NodeIn::Frame { frame, .. }] if *frame == append(0)));
}

#[test]
fn panic_is_reported_as_a_divergence() {
    let mut replica = member_of([ME]);
    let image = Image::of(&mut replica.node, &replica.machine, u64::MAX).unwrap();
    let mut written = TurnWriter::new(&mut replica.machine);
    let lie = NodeIn::ResetDone(Position::ZERO);
    assert!(written.turn(Now::default(), &[lie], &[]));
    written.node_done(&replica.node, &[]);
    written.end(&mut replica.machine, &[]);
    let blocks: [&[u8]; 3] =
        [&image_block(&image), &records_block(written.bytes()), &end_block(Cut::Stopped)];
    let divergence = replay_files(vec![file_of(&header(), &blocks)]).divergence.unwrap();
    assert!(divergence.what.contains("the journal resets only on request"), "{divergence:?}");
}

/// The file of a running server can end between a turn's inputs and its result.
#[test]
fn turn_without_a_result_is_not_reported_as_an_exit() {
    let mut replica = member_of([ME]);
    let image = Image::of(&mut replica.node, &replica.machine, u64::MAX).unwrap();
    let mut written = TurnWriter::new(&mut replica.machine);
    assert!(written.turn(Now::default(), &[], &[]));
    let file = file_of(&header(), &[&image_block(&image), &records_block(written.bytes())]);
    let expected = [
        "file: the recording ends before the result of turn 1",
        "file: the server was killed or is still running",
    ];
    assert_eq!(replay_files(vec![file]).notes, expected);
}

#[test]
fn a_turn_that_differs_is_found() {
    let segment = Segment::read(&recorded().remove(0).into()).unwrap();
    let mut replay = Replay::new(segment.image().unwrap());
    // Stop at the first difference: later recorded inputs respond to requests that the diverged
    // replay never made.
    let difference = segment.steps().find_map(|step| {
        let mut step = step.unwrap();
        step.turn.now.instant = Instant(step.turn.now.instant.0 / 2);
        replay.play(step).difference
    });
    assert!(difference.unwrap().to_string().starts_with("the node's digest is "));
}

/// A file truncated or corrupted at any point is read up to that point, or rejected with an offset.
#[test]
fn truncation_and_corruption_are_detected() {
    let file = recorded().pop().unwrap();
    for size in (0..file.len()).step_by(13) {
        let cut = Bytes::copy_from_slice(&file[..size]);
        if let Ok(segment) = Segment::read(&cut) {
            assert!(segment.steps().all(|step| step.is_ok()));
            assert_ne!(segment.cut, Some(Cut::Stopped));
        }
    }
    for at in (0..file.len()).step_by(11) {
        let mut damaged = file.clone();
        damaged[at] ^= 0x20;
        if let Ok(segment) = Segment::read(&damaged.into()) {
            let torn = segment.torn.as_ref().map(|torn| torn.offset <= at as u64);
            assert_eq!(torn, Some(true), "the flip at {at} was not seen");
        }
    }
}

/// Recordings are shared, and a forged one can have valid checksums. Any block content must be
/// rejected or parsed.
#[test]
fn damaged_blocks_are_refused_or_read() {
    let segment = Segment::read(&recorded().remove(0).into()).unwrap();
    let mut replica = member_of([ME]);
    let mut written = TurnWriter::new(&mut replica.machine);
    let entries = Some(vec![Entry::new(Term(1), Index(1), EntryKind::Command, "x".into())]);
    let inputs = [NodeIn::Fetched { id: 1, entries }, put(1), NodeIn::Connected(MemberId(2))];
    assert!(written.turn(Now::default(), &inputs, &[]));
    written.node_done(&replica.node, &[]);
    written.end(&mut replica.machine, &[]);
    let samples = [segment.image_bytes(), written.bytes()];
    // Allocate the shared zeroed buffers now, so that they do not count towards the memory limit of
    // decoding.
    for shift in 0..10 {
        drop(blank::zeroes(kvraft_base::limits::FRAME_SIZE_BYTES_CEILING >> shift));
    }
    read_mutated(&samples, 3000, |bytes| {
        drop(Image::decode(bytes));
        let file = file_of(&header(), &[&[1], &records_block(bytes)]);
        let segment = Segment::read(&file.into()).unwrap();
        segment.steps().for_each(drop);
    });
}

/// A block with one turn of 100 puts.
fn block_of_puts() -> Vec<u8> {
    let mut written = TurnWriter::default();
    let inputs: Vec<_> = (0..100).map(put).collect();
    assert!(written.turn(Now::default(), &inputs, &[]));
    records_block(written.bytes())
}

#[test]
fn compressed_block_yields_the_same_turns() {
    let read = |block: &[u8]| {
        let file = file_of(&header(), &[&[1], block, &compress_block(&end_block(Cut::Full))]);
        let segment = Segment::read(&file.into()).unwrap();
        assert_eq!(segment.cut, Some(Cut::Full));
        format!("{:?}", segment.steps().next().unwrap().unwrap())
    };
    let block = block_of_puts();
    let stored = compress_block(&block);
    assert!(stored.len() < block.len() / 3, "{} of {}", stored.len(), block.len());
    assert_eq!(read(&stored), read(&block));
}

#[test]
fn malformed_compressed_block_with_a_valid_checksum_is_reported() {
    let is_torn = |block: &[u8]| {
        Segment::read(&file_of(&header(), &[&[1], block]).into()).unwrap().torn.is_some()
    };
    let stored = compress_block(&block_of_puts()).into_owned();
    for at in 0..stored.len() {
        assert!(is_torn(&stored[..at]), "truncated at {at}");
        let mut changed = stored.clone();
        changed[at] ^= 0x80;
        // A change after the kind and the size may yield another valid block.
        assert!(is_torn(&changed) || at >= 5, "changed at {at}");
    }
}

/// A recording holds only the size of a snapshot chunk. Without a limit, a few forged bytes could
/// make the decoder allocate unbounded memory.
#[test]
fn turn_with_more_frames_than_the_inbox_holds_is_rejected() {
    let bytes = Bytes::from(vec![0; 3 << 20]);
    let term = Term(1);
    let position = Position::new(Term(1), Index(9));
    let frame = Frame::SnapshotChunk(SnapshotChunk { term, position, seq: 0, bytes }).encode();
    let mut replica = member_of([ME]);
    for (count, is_read) in [(20, true), (50, false)] {
        let mut written = TurnWriter::new(&mut replica.machine);
        let input = |_| NodeIn::Frame { from: MemberId(2), frame: frame.clone() };
        assert!(written.turn(Now::default(), &(0..count).map(input).collect::<Vec<_>>(), &[]));
        let file = file_of(&header(), &[&[1], &records_block(written.bytes())]);
        let step = Segment::read(&file.into()).unwrap().steps().next().unwrap();
        assert_eq!(step.is_ok(), is_read, "{count} frames");
    }
}

/// A server killed between two blocks leaves a file that has no end block but is not torn.
#[test]
fn a_file_may_lack_its_end() {
    let file = recorded().pop().unwrap();
    let end = end_block(Cut::Stopped);
    let size = file.len() - end.len() - seal_block(0, &end).len();
    let segment = Segment::read(&Bytes::copy_from_slice(&file[..size])).unwrap();
    assert!(segment.torn.is_none() && segment.cut.is_none(), "{:?}", segment.torn);
    assert_eq!(segment.steps().filter(Result::is_ok).count(), 60);
    assert_eq!(segment.image_bytes(), segment.image().unwrap().encode());
}

#[test]
fn replay_compares_the_content_of_frames() {
    let peer = MemberId(2);
    let mut recorded = Recorded::new(member_of([ME, peer]));
    let position = Position::ZERO;
    recorded.turn(vec![NodeIn::ImportTaken { from: peer, position, seq: 1 }]);
    let segment = Segment::read(&recorded.process.recorder.finish().remove(0).into()).unwrap();
    for seq in [1, 2] {
        let mut replay = Replay::new(segment.image().unwrap());
        let mut step = segment.steps().next().unwrap().unwrap();
        step.turn.node = vec![NodeIn::ImportTaken { from: peer, position, seq }];
        let difference = replay.play(step).difference;
        assert_eq!(difference.is_some(), seq != 1, "{difference:?}");
    }
}

/// Checks the estimated size of the machine's state in an image: `real / 8 < estimate <= 4 * real`.
fn assert_size_is_known(replica: &mut Replica) {
    let mut look =
        |max| Image::of(&mut replica.node, &replica.machine, max).expect("nothing is installed");
    let size = (look(u64::MAX).encode().len() - look(0).encode().len()) as u64;
    assert!(look(4 * size).has_machine() && !look(size / 8).has_machine(), "{size}");
}

/// The image size estimate holds for a state with many idle sessions.
#[test]
fn image_size_estimate_covers_sessions() {
    let mut recorded = Recorded::new(member_of([ME]));
    for turn in 1..=400_u64 {
        let is_asked = (100..300).contains(&turn);
        let open = Request::OpenSession { ttl_ms: 1 << 40 };
        recorded.turn(if is_asked { vec![propose(turn, None, open)] } else { Vec::new() });
    }
    let stats = recorded.process.replica.machine.kv().stats();
    assert_eq!((stats.session_count, stats.overlay_size_bytes), (200, 0));
    assert_size_is_known(&mut recorded.process.replica);
}

/// The image size estimate holds for a session with many unacknowledged results in the table.
#[test]
fn image_size_estimate_covers_cached_results() {
    let mut recorded = Recorded::new(member_of([ME]));
    for turn in 1..=700_u64 {
        let session = SessionOp { client: ClientId(3), op: OpId(turn), acked: OpId(0) };
        let delete = DeleteRangeRequest { key: "none".into(), ..DeleteRangeRequest::default() };
        recorded.turn(match turn {
            100 => vec![propose(turn, None, Request::OpenSession { ttl_ms: 1 << 40 })],
            110..510 => vec![propose(turn, Some(session), Request::DeleteRange(delete))],
            _ => Vec::new(),
        });
    }
    let stats = recorded.process.replica.machine.kv().stats();
    assert_eq!((stats.result_count, stats.overlay_size_bytes), (400, 0), "{stats:?}");
    assert_size_is_known(&mut recorded.process.replica);
}

/// The image size estimate holds while many committed entries are waiting to be applied.
#[test]
fn image_size_estimate_covers_unapplied_entries() {
    let mut recorded = Recorded::new(member_of([ME]));
    (0..100).for_each(|_| recorded.turn(Vec::new()));
    let value = || vec![7; 300].into();
    let put = || Request::Put(PutRequest { value: value(), ..put_of("key") });
    recorded.turn((1..=5000).map(|n| propose(n, None, put())).collect());
    let mut behind = 0;
    for _ in 0..20 {
        let status = recorded.process.replica.node.status();
        let applied = recorded.process.replica.machine.kv().applied().index;
        if applied < status.commit {
            behind = behind.max(status.commit.0 - applied.0);
            assert_size_is_known(&mut recorded.process.replica);
        }
        recorded.turn(Vec::new());
    }
    assert!(behind > 3000, "{behind}");
}

/// A deletion too large for one call of `step` continues in the next calls, and its recording
/// replays to the same state.
#[test]
fn a_large_deletion_takes_several_turns() {
    let mut recorded = Recorded::new(member_of([ME]));
    (0..100).for_each(|_| recorded.turn(Vec::new()));
    for block in 0..100_u64 {
        let puts = (0..100).map(|n| {
            let key = format!("k{}", 100 * block + n).into();
            RequestOp::Put(PutRequest { key, ..PutRequest::default() })
        });
        let txn = TxnRequest { success: puts.collect(), ..TxnRequest::default() };
        recorded.turn(vec![propose(1 + block, None, Request::Txn(txn))]);
    }
    (0..50).for_each(|_| recorded.turn(Vec::new()));
    let key = "k".into();
    let range_end = "l".into();
    let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
    let before = recorded.process.replica.machine.kv().applied().index;
    recorded.turn(vec![propose(200, None, Request::DeleteRange(delete))]);
    let mut half_count = 0;
    for _ in 0..50 {
        let machine = &recorded.process.replica.machine;
        if machine.kv().is_applying() {
            half_count += 1;
            assert_eq!(machine.deadline(), Instant::ZERO, "the next turn is due");
            assert_eq!(
                (machine.kv().applied().index, machine.kv().stats().key_count),
                (before, 10_000)
            );
        }
        recorded.turn(Vec::new());
    }
    assert!((2..10).contains(&half_count), "{half_count} turns were not enough");
    assert_eq!(recorded.process.replica.machine.kv().stats().key_count, 0);
    let outcome = replay_files(recorded.process.recorder.finish());
    assert_eq!((outcome.divergence, outcome.turns), (None, 301));
}

/// A corrupt entry read from the journal is still corrupt in the recording, and the others are
/// intact.
#[test]
fn damage_is_recorded() {
    let peer = MemberId(2);
    let mut recorded = Recorded::new(member_of([ME, peer]));
    let entry = |index| {
        let payload = Bytes::from_static(b"what nobody reads");
        Entry::new(Term(1), Index(index), EntryKind::Command, payload)
    };
    let damaged = Entry { checksum: !entry(2).checksum, ..entry(2) };
    recorded.turn(vec![NodeIn::Fetched { id: 1, entries: Some(vec![entry(1), damaged]) }]);
    let segment = Segment::read(&recorded.process.recorder.finish().remove(0).into()).unwrap();
    let mut inputs = segment.steps().next().unwrap().unwrap().turn.node;
    let Some(NodeIn::Fetched { entries: Some(entries), .. }) = inputs.pop() else {
        panic!("it was recorded");
    };
    let intact: Vec<bool> = entries.iter().map(Entry::is_intact).collect();
    assert_eq!(intact, [true, false]);
}
