//! Merges the replays of several servers into one run for the viewer, in causal order.
//!
//! Clocks differ between machines, so the turns (batches of inputs) of different servers are
//! ordered by the messages between them. Wall clocks only break ties.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Index, Instant, MemberId, Term, checksum};
use kvraft_replica::{ConnectionKind, Frame, LaneOutput, flight::SeenTurn};
use kvraft_trace::run::Run;

use crate::world::{EVENT_COUNT_MAX, Recording, RecordingSent};

/// One server's replayed turns (batches of inputs), prepared for the viewer.
#[derive(Debug)]
pub struct Viewed {
    /// The server's id.
    pub member: MemberId,
    /// The turns, in order.
    pub turns: Vec<SeenTurn>,
}

/// Identifies a sent frame by the sender's turn (batch of inputs) and its index in that turn's
/// outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SentAt {
    turn: usize,
    output: usize,
}

/// A server that records nothing for this long counts as stopped, and one that misses a deadline by
/// this much counts as paused.
const SILENCE_MS: u64 = 1_000;

/// Maps a received frame (receiver, turn, frame index) to the sender's turn and output.
type Sources = BTreeMap<(MemberId, usize, usize), SentAt>;

/// Merges the servers' replays into one run. If the run is too long for the viewer, only its end is
/// kept. Frames from servers without a recording are shown without a send event.
#[must_use]
pub fn merge(servers: &[Viewed], title: &str) -> Run {
    merge_last(servers, title, None)
}

/// Like [`merge`], but limited to the last `last_ms` milliseconds.
#[must_use]
pub fn merge_last(servers: &[Viewed], title: &str, last_ms: Option<u64>) -> Run {
    let event_count_max = EVENT_COUNT_MAX.saturating_sub(servers.len());
    merge_end(servers, title, last_ms, event_count_max)
}

fn merge_end(servers: &[Viewed], title: &str, last_ms: Option<u64>, event_count_max: usize) -> Run {
    let sources = match_frames(servers);
    let order = order(servers, &sources);
    let first = first_shown(&order, last_ms, event_count_max);
    let (before, shown) = order.split_at(first);
    let mut merge = Merge::new(servers, &sources);
    merge.origin_ms = shown.iter().map(|(server, turn)| wall_ms(server, *turn)).min().unwrap_or(0);
    // Process the omitted turns without storing their events, to get the servers' state at the
    // first moment shown.
    merge.recording.leave_out(first > 0);
    before.iter().for_each(|(server, turn)| merge.add(server, *turn));
    if first > 0 {
        merge.recording.leave_out(false);
        merge.begin_after(before);
    }
    shown.iter().for_each(|(server, turn)| merge.add(server, *turn));
    merge.recording.finish_replay(title, merge.now, merge.origin_ms)
}

/// Returns the turns (batches of inputs) of all servers in causal order: a frame is sent before it
/// is received.
fn order<'a>(servers: &'a [Viewed], sources: &Sources) -> Vec<(&'a Viewed, usize)> {
    let mut done: BTreeMap<MemberId, usize> = servers.iter().map(|it| (it.member, 0)).collect();
    let mut order = Vec::new();
    while let Some((server, turn)) = next(servers, &done, sources) {
        order.push((server, turn));
        *done.get_mut(&server.member).expect("every server has an entry") += 1;
    }
    order
}

/// Returns the index of the first turn (batch of inputs) to show. If the turns exceed the viewer's
/// event limit, the latest are kept, since they are usually the interesting ones.
fn first_shown(order: &[(&Viewed, usize)], last_ms: Option<u64>, event_count_max: usize) -> usize {
    let newest = order.iter().map(|(server, turn)| wall_ms(server, *turn)).max().unwrap_or(0);
    let oldest = last_ms.map_or(0, |last_ms| newest.saturating_sub(last_ms));
    let mut room = event_count_max;
    let fits = |(server, turn): &&(&Viewed, usize)| {
        let left = room.checked_sub(event_count_at_most(&server.turns[*turn]));
        room = left.unwrap_or(0);
        left.is_some() && oldest <= wall_ms(server, *turn)
    };
    order.len() - order.iter().rev().take_while(fits).count()
}

fn event_count_at_most(seen: &SeenTurn) -> usize {
    let messages = |frame: &Bytes| match Frame::decode(frame.clone()) {
        Ok(Frame::Raft(messages)) => messages.len(),
        Ok(_) => 1,
        Err(_) => 0,
    };
    let received: usize = seen.frames.iter().map(|(_, frame)| messages(frame)).sum();
    let sent: usize = frames_sent(seen).map(|(.., frame)| messages(frame)).sum();
    let events_emitted =
        seen.hops.iter().filter(|output| matches!(output, LaneOutput::Event(_))).count();
    // Add 3 for a possible state change, process start and process end.
    received + sent + events_emitted + 3
}

fn wall_ms(server: &Viewed, turn: usize) -> u64 {
    server.turns[turn].now.wall_ms
}

/// Builds the viewer's recording from the turns (batches of inputs) of all servers, in order.
struct Merge<'a> {
    servers: &'a [Viewed],
    sources: &'a Sources,
    /// Frames that arrived.
    delivered: BTreeSet<(MemberId, SentAt)>,
    sent: BTreeMap<(MemberId, SentAt), RecordingSent>,
    recording: Recording,
    origin_ms: u64,
    now: Instant,
}

impl<'a> Merge<'a> {
    fn new(servers: &'a [Viewed], sources: &'a Sources) -> Self {
        let delivered = sources.iter().map(|((to, turn, frame), sent)| {
            let from = turns_of(servers, *to)[*turn].frames[*frame].0;
            (from, *sent)
        });
        let members: Vec<MemberId> = servers.iter().map(|server| server.member).collect();
        Self {
            servers,
            sources,
            delivered: delivered.collect(),
            sent: BTreeMap::new(),
            recording: Recording::new(&members, &[]),
            origin_ms: 0,
            now: Instant::ZERO,
        }
    }

    fn add(&mut self, server: &Viewed, turn: usize) {
        let seen = &server.turns[turn];
        // Clocks differ between servers, so clamp the time: a frame must not appear to arrive
        // before it was sent.
        let at = Instant(seen.now.wall_ms.saturating_sub(self.origin_ms) * 1_000_000).max(self.now);
        self.now = at;
        self.recording.begin_step();
        if was_paused_before(server, turn) {
            self.recording.pause_changed(at, server.member, false);
        }
        if let Some(begins) = &seen.begins {
            let terms = begins.iter().map(|(index, term)| (Index(*index), Term(*term))).collect();
            self.recording.on_start(at, server.member, Some((&seen.status, &terms)));
            self.recording.process_changed(at, server.member, true);
        }
        self.receive(server, turn);
        self.recording.on_turn(at, server.member, &seen.status, &seen.hops);
        for (output, (to, _), frame) in frames_sent(seen) {
            let Ok(frame) = Frame::decode(frame.clone()) else { continue };
            let name = (server.member, SentAt { turn, output });
            let is_in_view = self.servers.iter().any(|server| server.member == to);
            let is_lost = is_in_view && !self.delivered.contains(&name);
            let events = self.recording.on_frame_sent(at, (server.member, to), &frame, is_lost);
            self.sent.insert(name, events);
        }
        if let Some(kind) = seen.ended
            && has_ended(self.servers, server, turn)
        {
            self.recording.on_down(at, server.member, kind);
            self.recording.process_changed(at, server.member, false);
        }
        if was_paused_before(server, turn + 1) {
            self.recording.pause_changed(at, server.member, true);
        }
    }

    fn receive(&mut self, server: &Viewed, turn: usize) {
        let at = self.now;
        let to = server.member;
        for (number, (from, frame)) in server.turns[turn].frames.iter().enumerate() {
            let source = self.sources.get(&(to, turn, number));
            let sent = source.and_then(|source| self.sent.get(&(*from, *source)));
            if let Some(sent) = sent.filter(|sent| sent.is_shown()) {
                self.recording.on_frame_arrived(at, to, *sent, false);
            } else if let Ok(frame) = Frame::decode(frame.clone()) {
                self.recording.on_frame_of_stranger(at, to, *from, &frame);
            }
        }
    }

    /// Records the starting point of the displayed run. `before` lists the earlier turns (batches
    /// of inputs), which are omitted. Each server that still runs after them gets its state
    /// recorded.
    fn begin_after(&mut self, before: &[(&Viewed, usize)]) {
        for server in self.servers {
            let last = before.iter().rev().find(|(other, _)| other.member == server.member);
            let Some((_, turn)) = last else { continue };
            let seen = &server.turns[*turn];
            if seen.ended.is_none() || !has_ended(self.servers, server, *turn) {
                self.recording.begin_with(self.now, server.member, &seen.status);
            }
        }
    }
}

/// Whether the process really ended where its recording ends: it was restarted later, or the other
/// servers continued without it.
fn has_ended(servers: &[Viewed], server: &Viewed, turn: usize) -> bool {
    let newest = servers.iter().filter_map(|server| server.turns.last());
    let newest = newest.map(|turn| turn.now.wall_ms).max().unwrap_or(0);
    turn + 1 < server.turns.len() || server.turns[turn].now.wall_ms + SILENCE_MS < newest
}

/// Whether a server handled this batch of inputs long after its timer was due, which means that it
/// was paused. Uses the monotonic clock, which never jumps.
fn was_paused_before(server: &Viewed, turn: usize) -> bool {
    let before = turn.checked_sub(1).map(|before| &server.turns[before]);
    before.zip(server.turns.get(turn)).is_some_and(|(before, seen)| {
        let delay = seen.now.instant.since(before.due.max(before.now.instant));
        seen.begins.is_none() && Duration::from_millis(SILENCE_MS) < delay
    })
}

fn turns_of(servers: &[Viewed], member: MemberId) -> &[SeenTurn] {
    let server = servers.iter().find(|server| server.member == member);
    server.map_or(&[], |server| &server.turns)
}

/// Returns the next turn (batch of inputs) to merge: the earliest, by wall clock, for which the
/// sending of every received frame is already merged. If there is none, a frame was matched to the
/// wrong send, and the earliest remaining turn is returned.
fn next<'a>(
    servers: &'a [Viewed],
    done: &BTreeMap<MemberId, usize>,
    sources: &Sources,
) -> Option<(&'a Viewed, usize)> {
    let is_ready = |server: &Viewed, turn: usize| {
        (0..server.turns[turn].frames.len()).all(|frame| {
            let from = server.turns[turn].frames[frame].0;
            let source = sources.get(&(server.member, turn, frame));
            source.is_none_or(|source| done.get(&from).is_none_or(|done| source.turn < *done))
        })
    };
    let waiting = servers.iter().filter_map(|server| {
        let turn = done[&server.member];
        let seen = server.turns.get(turn)?;
        Some((!is_ready(server, turn), seen.now.wall_ms, server.member, server, turn))
    });
    let first = waiting.min_by_key(|(blocked, at, member, _, _)| (*blocked, *at, *member));
    first.map(|(_, _, _, server, turn)| (server, turn))
}

/// Returns the frames that a server sent for one batch of inputs, each with its index in the
/// outputs and its connection.
fn frames_sent(
    seen: &SeenTurn,
) -> impl Iterator<Item = (usize, (MemberId, ConnectionKind), &Bytes)> {
    seen.hops.iter().enumerate().filter_map(|(at, output)| match output {
        LaneOutput::Peer { to, kind, frame } => Some((at, (*to, *kind), frame)),
        _ => None,
    })
}

/// Identifies a frame, regardless of which parts the recording omitted.
fn fingerprint(frame: &Bytes) -> (u32, usize) {
    (checksum(Frame::head(frame)), frame.len())
}

/// Matches each received frame to the earliest identical sent frame that was not lost. Connections
/// preserve order, so an unmatched frame sent before a received one was lost.
fn match_frames(servers: &[Viewed]) -> Sources {
    let mut sent: BTreeMap<_, VecDeque<(SentAt, ConnectionKind)>> = BTreeMap::new();
    for server in servers {
        for (turn, seen) in server.turns.iter().enumerate() {
            for (output, (to, kind), frame) in frames_sent(seen) {
                let key = (server.member, to, fingerprint(frame));
                sent.entry(key).or_default().push_back((SentAt { turn, output }, kind));
            }
        }
    }
    let mut sources = Sources::new();
    // The last frame received on each connection.
    let mut last: BTreeMap<(MemberId, MemberId, ConnectionKind), SentAt> = BTreeMap::new();
    for server in servers {
        for (turn, seen) in server.turns.iter().enumerate() {
            for (at, (from, frame)) in seen.frames.iter().enumerate() {
                let key = (*from, server.member, fingerprint(frame));
                let Some(equal) = sent.get_mut(&key) else { continue };
                let is_lost = |(sent, kind): &(SentAt, ConnectionKind)| {
                    last.get(&(*from, server.member, *kind)).is_some_and(|last| sent < last)
                };
                while equal.len() > 1 && is_lost(&equal[0]) {
                    equal.pop_front();
                }
                if let Some((found, kind)) = equal.pop_front() {
                    last.insert((*from, server.member, kind), found);
                    sources.insert((server.member, turn, at), found);
                }
            }
        }
    }
    sources
}
