//! Replays all recording files of one server, and reports gaps and divergences.
//!
//! Invariant: no recording makes a replay panic. A failed assertion in a lane is caught and
//! reported, as it would be for a server.
//!
//! Not replayed: `JournalLane` and `TableLane`, which access the disk, and responses to queries.

use std::panic::{AssertUnwindSafe, catch_unwind};

use kvraft_base::{ClusterId, Instant, MemberId};
use kvraft_kv::Kv;
use kvraft_raft::Status;

use super::{Cut, Difference, Follows, Replay, Segment, SegmentError, Step};
use crate::{
    lanes::machine::MachineLane,
    messages::{LaneOutput, NodeIn, Now},
};

/// A segment and its file name.
#[derive(Clone, Debug)]
pub struct NamedSegment {
    /// The file name, for messages.
    pub name: String,
    /// The file's content.
    pub segment: Segment,
}

/// The data that the viewer needs about one turn, in which a server handles one batch of inputs.
#[derive(Debug)]
pub struct SeenTurn {
    /// The monotonic and wall clock times at which the server handled the inputs.
    pub now: Now,
    /// Received frames, with their senders.
    pub frames: Vec<(MemberId, bytes::Bytes)>,
    /// The outputs of the server's state machines.
    pub hops: Vec<LaneOutput>,
    /// The Raft status after the server has handled the inputs.
    pub status: Status,
    /// The (index, term) of each known log entry, if the recording starts here or resumes after a
    /// gap.
    pub begins: Option<Vec<(u64, u64)>>,
    /// The time at which `Node` must next run even if it receives no input.
    pub due: Instant,
    /// `Stop` or `Kill` if the process ended after this batch of inputs. `Kill` may also mean that
    /// the server is still running and has not recorded more yet.
    pub ended: Option<&'static str>,
}

/// A turn (one batch of inputs) whose replay differs from the recording.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The file name.
    pub file: String,
    /// The file offset of the block that contains the diverging batch of inputs.
    pub offset: u64,
    /// The number of the diverging turn (batch of inputs) within the file, starting at 1.
    pub turn: u64,
    /// A description of the difference.
    pub what: String,
}

/// The result of replaying one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The number of replayed turns (batches of inputs).
    pub turns: u64,
    /// The number of recorded digests and hashes that were compared with the replay's. All were
    /// equal, except the last if there is a divergence.
    pub compared: u64,
    /// Each recording file starts with a saved copy of the server's state. This counts the files
    /// whose copy matched the state reached by replaying the preceding file.
    pub borders: u64,
    /// The first turn (batch of inputs) whose replay differed from the recording.
    pub divergence: Option<Divergence>,
    /// Warnings for the user: gaps, torn writes and unreadable files.
    pub notes: Vec<String>,
    /// The state machine's final applied index and hash; `None` if it was not recorded.
    pub state: Option<(u64, u64)>,
}

/// Returns the cluster id and member id of the recorded server. The cluster id is that of the last
/// segment, because it changes when a server continues alone after a loss of quorum.
///
/// # Errors
/// A message, if there are no segments or they belong to different servers.
pub fn owner(segments: &[NamedSegment]) -> Result<(ClusterId, MemberId), String> {
    let last = segments.last().ok_or("no recording files found")?;
    let member = last.segment.header.member;
    match segments.iter().find(|named| named.segment.header.member != member) {
        None => Ok((last.segment.header.cluster, member)),
        Some(other) => Err(format!("{} and {} belong to different servers", other.name, last.name)),
    }
}

/// Replays a server's recording files in order. Calls `progress` with the number of bytes
/// processed, and `see` with every turn (batch of inputs).
pub fn replay(
    segments: &[NamedSegment],
    software: &str,
    mut progress: impl FnMut(u64),
    mut see: impl FnMut(SeenTurn),
) -> Outcome {
    let mut outcome = Outcome::default();
    // The replay in progress, and the number of the segment that must come next.
    let mut running: Option<(u64, Replay)> = None;
    for (at, named) in segments.iter().enumerate() {
        let number = named.segment.header.number;
        let before = running.take().filter(|(next, _)| *next == number);
        let before = before.map(|(_, replay)| replay);
        let begun = begin(named, before, at == 0, software, &mut outcome);
        let (mut replay, fresh) = match begun {
            Ok(begun) => begun,
            Err(error) => {
                outcome.notes.push(format!("{}: {error}; file skipped", named.name));
                continue;
            }
        };
        if outcome.divergence.is_some() {
            return outcome;
        }
        let mut begins = fresh.then(|| terms(&replay));
        // Hold each turn (batch of inputs) back until the next is read, and only then pass it to
        // `see`. This lets the file's last turn be marked with how the process ended.
        let mut last: Option<SeenTurn> = None;
        let mut is_complete = named.segment.cut == Some(Cut::Full);
        for (number, step) in (1..).zip(named.segment.steps()) {
            let step = match step {
                Ok(step) => step,
                Err(error) => {
                    outcome.notes.push(format!(
                        "{}: {error}; the rest of the file is not replayed",
                        named.name
                    ));
                    is_complete = false;
                    break;
                }
            };
            let seen = play(&mut replay, step, (named, number), &mut outcome);
            if let Some(mut seen) = seen {
                seen.begins = begins.take();
                if let Some(previous) = last.replace(seen) {
                    see(previous);
                }
            }
            if outcome.divergence.is_some() {
                if let Some(last) = last {
                    see(last);
                }
                return outcome;
            }
        }
        if let Some(turn) = last {
            see(SeenTurn { ended: end_of(named), ..turn });
        }
        progress(named.segment.records_size_bytes());
        note_end(named, at + 1 == segments.len(), &mut outcome);
        outcome.state = replay.machine().map(MachineLane::kv).map(state_of);
        running = is_complete.then_some((number + 1, replay));
    }
    outcome
}

/// Returns the message of a caught panic.
#[must_use]
pub fn text_of_panic(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

fn state_of(kv: &Kv) -> (u64, u64) {
    (kv.applied().index.0, kv.state_hash())
}

/// Returns the server's state machines at the start of a recording file. They continue from the
/// previous file, or are restored from the state saved in this one.
fn begin(
    named: &NamedSegment,
    running: Option<Replay>,
    is_first: bool,
    software: &str,
    outcome: &mut Outcome,
) -> Result<(Replay, bool), SegmentError> {
    let Segment { header, .. } = &named.segment;
    if header.software != software {
        let name = &named.name;
        let wrote = &header.software;
        outcome.notes.push(format!("{name}: written by {wrote}, replayed by {software}"));
    }
    let image = named.segment.image()?;
    if header.follows == Follows::Nothing
        && let Some(mut replay) = running
    {
        // A panic during a replay is a finding about the recording, so report it as a divergence.
        let entered = catch_unwind(AssertUnwindSafe(|| replay.enter_segment(image)));
        let difference = entered.unwrap_or(Some(Difference::Border));
        outcome.borders += u64::from(difference.is_none());
        outcome.divergence = difference.map(|what| Divergence {
            file: named.name.clone(),
            offset: 0,
            turn: 0,
            what: what.to_string(),
        });
        return Ok((replay, false));
    }
    match header.follows {
        Follows::Gap(count) => outcome
            .notes
            .push(format!("{}: the preceding {count} turns were not recorded", named.name)),
        Follows::Nothing if !is_first => {
            outcome.notes.push(format!("{}: the preceding file is missing", named.name));
        }
        Follows::Nothing | Follows::Start => {}
    }
    if !image.has_machine() {
        let why = if header.is_redacted {
            "it is redacted"
        } else {
            "the state machine was too large to record"
        };
        outcome.notes.push(format!("{}: {why}: only consensus is replayed", named.name));
    }
    Ok((Replay::new(image), true))
}

fn play(
    replay: &mut Replay,
    step: Step,
    (named, number): (&NamedSegment, u64),
    outcome: &mut Outcome,
) -> Option<SeenTurn> {
    let now = step.turn.now;
    let offset = step.offset;
    let frames = step.turn.node.iter().filter_map(frame_of).collect();
    let has_end = step.end.is_some();
    let diverged = |what| Divergence { file: named.name.clone(), offset, turn: number, what };
    outcome.turns += 1;
    if let Some(reason) = step.turn.machine_stop_reason()
        && replay.machine().is_some()
    {
        let why = format!("{reason}: only consensus is replayed from there on");
        outcome.notes.push(format!("{}, turn {number}: {why}", named.name));
    }
    let played = catch_unwind(AssertUnwindSafe(|| {
        (replay.play(step), replay.status(), replay.node().deadline())
    }));
    let (played, status, due) = match played {
        Ok(played) => played,
        // The real server completed this turn, so the panic is a divergence.
        Err(panic) if has_end => {
            outcome.divergence =
                Some(diverged(format!("a lane panicked: {}", text_of_panic(panic.as_ref()))));
            return None;
        }
        Err(panic) => {
            let what = text_of_panic(panic.as_ref());
            outcome.notes.push(format!("{}: turn {number} ends in a panic: {what}", named.name));
            return None;
        }
    };
    if !has_end {
        // A running server writes a turn's result after its inputs, so this implies no exit.
        let what = format!("the recording ends before the result of turn {number}");
        outcome.notes.push(format!("{}: {what}", named.name));
    }
    outcome.compared += played.compared;
    outcome.divergence = played.difference.map(|what| diverged(what.to_string()));
    let mut hops = played.node;
    hops.extend(played.machine);
    Some(SeenTurn { now, frames, hops, status, begins: None, due, ended: None })
}

/// Returns how the process ended, if it ended with this file.
fn end_of(named: &NamedSegment) -> Option<&'static str> {
    match named.segment.cut {
        Some(Cut::Stopped) => Some("Stop"),
        Some(_) => None,
        None => Some("Kill"),
    }
}

fn frame_of(input: &NodeIn) -> Option<(MemberId, bytes::Bytes)> {
    match input {
        NodeIn::Frame { from, frame } => Some((*from, frame.clone())),
        _ => None,
    }
}

fn terms(replay: &Replay) -> Vec<(u64, u64)> {
    let status = replay.status();
    let indexes = status.released.index.0 + 1..=status.last.index.0;
    let raft = replay.node().raft();
    let term_at = |index| Some((index, raft.term_at(kvraft_base::Index(index))?.0));
    indexes.filter_map(term_at).collect()
}

fn note_end(named: &NamedSegment, is_last: bool, outcome: &mut Outcome) {
    if let Some(torn) = &named.segment.torn {
        outcome.notes.push(format!("{}: {torn}; the rest of the file is not replayed", named.name));
    } else if named.segment.cut.is_none() {
        let when = if is_last { "was killed or is still running" } else { "was killed" };
        outcome.notes.push(format!("{}: the server {when}", named.name));
    }
}
