//! Tests of matching received frames to sent ones, and of showing only the end of long runs.

use kvraft_base::{Members, Position};
use kvraft_raft::{Membership, RoleName, Status};
use kvraft_replica::{Now, flight::SeenTurn};
use kvraft_trace::run::{BandKind, Change};

use super::*;

/// A server that only increments its term, once per millisecond.
fn server(turn_count: u64) -> Viewed {
    let status = |term| Status {
        id: MemberId(1),
        term: Term(term),
        vote: None,
        role: RoleName::Follower,
        leader: None,
        last: Position::ZERO,
        commit: Index::ZERO,
        durable: Index::ZERO,
        applied: Index::ZERO,
        released: Position::ZERO,
        state_missing: false,
        log_incomplete: false,
        membership: Membership {
            index: Index::ZERO,
            members: Members::new([MemberId(1)]).unwrap().into(),
            committed: true,
        },
        transfer: None,
        lease_until: None,
        peers: Vec::new(),
    };
    let turn = |number| SeenTurn {
        now: Now { instant: Instant(number), wall_ms: number },
        frames: Vec::new(),
        hops: Vec::new(),
        status: status(number),
        begins: (number == 1).then(Vec::new),
        due: Instant::ZERO,
        ended: None,
    };
    Viewed { member: MemberId(1), turns: (1..=turn_count).map(turn).collect() }
}

/// A truncated run starts with each server's state at that point.
#[test]
fn the_end_of_a_long_run_is_shown() {
    let servers = [server(100)];
    let terms = |last_ms, event_count_max| {
        let run = merge_end(&servers, "", last_ms, event_count_max);
        assert_eq!(run.check(), Ok(()));
        assert!(run.events.len() <= event_count_max);
        let changes = run.events.iter().flat_map(|event| &event.changes);
        let terms = changes.filter_map(|change| match change {
            Change::Term(term) => Some(*term),
            _ => None,
        });
        (run.truncated.is_some(), terms.collect::<Vec<_>>())
    };
    assert_eq!(terms(None, 1_000), (false, (1..=100).collect()));
    assert_eq!(terms(None, 30), (true, (90..=100).collect()));
    assert_eq!(terms(Some(5), 1_000), (true, (94..=100).collect()));
}

/// A server that missed its deadline is shown as paused. A wall clock jump alone is not a pause.
#[test]
fn missed_deadline_is_shown_as_a_pause() {
    let pauses = |late: Duration| {
        let mut server = server(10);
        for turn in &mut server.turns[5..] {
            turn.now.instant = turn.now.instant + late;
            turn.now.wall_ms += 7_000;
        }
        let run = merge(&[server], "");
        let kinds = run.events.iter().map(|event| event.kind.to_string());
        let events = kinds.filter(|kind| kind == "Pause" || kind == "Resume").count();
        let spans = run.bands.iter().map(|band| (band.kind, band.to - band.from));
        (events, spans.collect::<Vec<_>>())
    };
    assert_eq!(pauses(Duration::ZERO), (0, vec![]));
    assert_eq!(pauses(Duration::from_secs(7)), (2, vec![(BandKind::Pause, 7_001_000_000)]));
}

#[test]
fn lost_frame_is_not_matched_instead_of_a_later_identical_one() {
    let mut from = server(3);
    let mut to = server(2);
    to.member = MemberId(2);
    for (turn, text) in from.turns.iter_mut().zip(["greeting", "vote", "greeting"]) {
        let to = to.member;
        let kind = ConnectionKind::Control;
        let frame = text.into();
        turn.hops.push(LaneOutput::Peer { to, kind, frame });
    }
    for (turn, text) in to.turns.iter_mut().zip(["vote", "greeting"]) {
        turn.frames.push((from.member, text.into()));
    }
    let sources = match_frames(&[from, to]);
    assert_eq!(sources.values().map(|sent| sent.turn).collect::<Vec<_>>(), [1, 2]);
}
