//! An in-memory flight recorder for a manually stepped server.
//!
//! Every process is recorded from its first turn to its last, in segments of a few hundred turns.
//! When it ends, the recording is replayed and must reproduce the digests, the states at segment
//! boundaries, and the final state.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId};
use kvraft_replica::{
    LaneOutput, NodeIn, Now, Replica,
    flight::{
        Cut, Follows, Header, Image, NamedSegment, Outcome, Replay, Segment, TurnWriter,
        append_block, end_block, header_bytes, image_block, records_block, replay,
    },
};

use super::CLUSTER;

const SOFTWARE: &str = "test";

const SEGMENT_TURNS: u64 = 400;

/// The whole state is hashed once per interval in which an entry was applied.
const HASH_INTERVAL: Duration = Duration::from_secs(1);

const BLOCK_TURNS: u64 = 50;

/// Records one server process.
#[derive(Default)]
pub(crate) struct FlightRecorder {
    member: u64,
    /// `Some` while turns are being recorded.
    written: Option<TurnWriter>,
    /// Whether segments end only at [`FlightRecorder::cut`].
    is_manual: bool,
    is_cut_due: bool,
    /// Whether the next segments are recorded as if the state machine were too large.
    pub(crate) omits_machine: bool,
    /// The current segment.
    file: Vec<u8>,
    files: Vec<(Header, Vec<u8>)>,
    /// Turns in the current segment.
    turns: u64,
    /// Turns of all segments.
    turns_all: u64,
    /// Unrecorded turns since the last segment.
    missing: Option<u64>,
    borders: u64,
    gaps: u64,
    /// The time and applied index of the current writer's last full state hash.
    hashed: (Instant, u64),
    hashes: u64,
}

impl FlightRecorder {
    pub(crate) fn new(member: MemberId) -> Self {
        Self { member: member.0, ..Self::default() }
    }

    /// Like `new`, but the test decides where segments end.
    pub(crate) fn manual(member: MemberId) -> Self {
        Self { is_manual: true, ..Self::new(member) }
    }

    /// Starts a new segment with the next turn.
    pub(crate) fn cut(&mut self) {
        self.is_cut_due = true;
    }

    pub(crate) fn begin(&mut self, now: Now, replica: &mut Replica) {
        let is_full = !self.is_manual && self.turns == SEGMENT_TURNS;
        if std::mem::take(&mut self.is_cut_due) || is_full || self.written.is_none() {
            self.begin_segment(now, replica);
        }
        let Some(written) = &mut self.written else {
            self.missing = self.missing.map(|count| count + 1);
            return;
        };
        if written.turn(now, &replica.inboxes.node, &replica.inboxes.machine) {
            self.turns += 1;
            self.turns_all += 1;
            return;
        }
        self.end_segment(Cut::Installed);
        let written = self.written.take().expect("it is there");
        written.stop(&mut replica.machine);
        self.missing = Some(1);
    }

    fn begin_segment(&mut self, now: Now, replica: &mut Replica) {
        let size_max = if self.omits_machine { 0 } else { u64::MAX };
        let Some(image) = Image::of(&mut replica.node, &replica.machine, size_max) else { return };
        let follows = match (self.written.is_some(), self.missing.take()) {
            (true, _) => Follows::Nothing,
            (false, Some(count)) => Follows::Gap(count),
            (false, None) => Follows::Start,
        };
        if follows == Follows::Nothing {
            self.end_segment(Cut::Full);
            self.borders += 1;
        } else {
            self.written = Some(TurnWriter::new(&mut replica.machine));
            self.hashed = (Instant(0), 0);
            self.gaps += u64::from(follows != Follows::Start);
        }
        self.written.iter_mut().for_each(|written| written.begin_segment(&image));
        let member = MemberId(self.member);
        let number = self.files.len() as u64 + 1;
        let header = Header { member, number, wall_ms: now.wall_ms, follows, ..header() };
        self.turns = 0;
        self.file = file_of(&header, &[&image_block(&image)]);
        self.files.push((header, Vec::new()));
    }

    fn add_records(&mut self) {
        let written = self.written.as_mut().expect("a segment is being written");
        let block = records_block(written.bytes());
        written.clear();
        append_block(&mut self.file, &block);
    }

    fn end_segment(&mut self, why: Cut) {
        self.add_records();
        append_block(&mut self.file, &end_block(why));
        self.files.last_mut().expect("a segment has begun").1 = std::mem::take(&mut self.file);
    }

    pub(crate) fn node_done(&mut self, replica: &Replica, outputs: &[LaneOutput]) {
        if let Some(written) = &mut self.written {
            written.node_done(&replica.node, outputs);
        }
    }

    pub(crate) fn end(&mut self, now: Now, replica: &mut Replica, outputs: &[LaneOutput]) {
        if let Some(written) = &mut self.written {
            written.end(&mut replica.machine, outputs);
            let at = now.instant;
            let applied = replica.machine.kv().applied().index.0;
            if self.hashed.0 + HASH_INTERVAL <= at && self.hashed.1 != applied {
                self.hashed = (at, applied);
                self.hashes += 1;
            }
            if self.turns.is_multiple_of(BLOCK_TURNS) {
                self.add_records();
            }
        }
    }

    pub(crate) fn finish(mut self) -> Vec<Vec<u8>> {
        self.end_segment(Cut::Stopped);
        self.files.into_iter().map(|(_, file)| file).collect()
    }

    /// Replays and verifies the whole recording when the process ends.
    pub(crate) fn verify(mut self, replica: &Replica) {
        let is_whole = self.written.is_some();
        if is_whole {
            self.end_segment(Cut::Stopped);
        }
        let segments: Vec<NamedSegment> = self.files.into_iter().map(read).collect();
        let outcome = replay(&segments, SOFTWARE, |_| {}, |_| {});
        assert_eq!(outcome.divergence, None);
        if let Some(first) = segments.first() {
            assert_differs(&first.segment);
            assert_digest_moves(&first.segment);
        }
        assert_eq!((outcome.turns, outcome.borders), (self.turns_all, self.borders));
        if replica.machine.is_loading() {
            return assert!(segments.is_empty(), "a recording starts once the state is loaded");
        }
        let kv = replica.machine.kv();
        if kv.is_index_on_disk() {
            assert!(outcome.compared >= self.turns_all && outcome.state.is_none());
            return assert!(outcome.notes.iter().any(|note| note.contains("only consensus")));
        }
        let compared = 2 * self.turns_all + self.hashes;
        assert_eq!(outcome.compared, compared, "each turn has two digests, and some a hash");
        assert_eq!(outcome.notes.len() as u64, self.gaps, "{:?}", outcome.notes);
        let state = (kv.applied().index.0, kv.state_hash());
        assert!(!is_whole || outcome.state.is_none_or(|replayed| replayed == state));
    }
}

/// The header of a first segment.
pub(crate) fn header() -> Header {
    Header {
        software: SOFTWARE.into(),
        cluster: CLUSTER,
        member: MemberId(1),
        incarnation: 1 << 40,
        number: 1,
        wall_ms: 1,
        follows: Follows::Start,
        is_redacted: false,
    }
}

pub(crate) fn file_of(header: &Header, blocks: &[&[u8]]) -> Vec<u8> {
    let mut file = header_bytes(header).to_vec();
    blocks.iter().for_each(|block| append_block(&mut file, block));
    file
}

/// Replays segment files, which may be torn.
pub(crate) fn replay_files(files: Vec<Vec<u8>>) -> Outcome {
    let named = |file: Vec<u8>| NamedSegment {
        name: "file".into(),
        segment: Segment::read(&file.into()).expect("a valid segment"),
    };
    replay(&files.into_iter().map(named).collect::<Vec<_>>(), SOFTWARE, |_| {}, |_| {})
}

/// Parses a file and checks that it matches what was written.
fn read((header, file): (Header, Vec<u8>)) -> NamedSegment {
    let segment = Segment::read(&Bytes::from(file)).expect("a valid segment");
    assert_eq!(segment.header, header);
    assert!(segment.torn.is_none() && segment.cut.is_some(), "{:?}", segment.torn);
    NamedSegment { name: format!("segment {}", segment.header.number), segment }
}

/// Checks that different inputs give different digests.
fn assert_differs(segment: &Segment) {
    let mut replay = Replay::new(segment.image().expect("a valid image"));
    let mut is_moved = false;
    for step in segment.steps() {
        let mut step = step.expect("a valid turn");
        // Dropping a `Durable` input must cause a difference, because it always changes the state.
        is_moved |= step.turn.node.iter().any(|input| matches!(input, NodeIn::Durable(_)));
        step.turn.node.clear();
        if replay.play(step).difference.is_some() {
            return;
        }
    }
    assert!(!is_moved, "changed inputs went undetected");
}

/// Checks that applying entries changes the digest, since a constant digest would match anything.
fn assert_digest_moves(segment: &Segment) {
    let mut replay = Replay::new(segment.image().expect("a valid image"));
    let mut applied = BTreeSet::new();
    let mut digests = BTreeSet::new();
    for step in segment.steps() {
        let step = step.expect("a valid turn");
        let end = step.end.as_ref().map(|end| end.machine);
        replay.play(step);
        if let (Some(digest), Some(machine)) = (end, replay.machine()) {
            applied.insert(machine.kv().applied().index);
            digests.insert(digest);
        }
    }
    assert!(applied.len() < 2 || digests.len() > 1, "the machine's digest never changes");
}
