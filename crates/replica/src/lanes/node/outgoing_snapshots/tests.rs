//! Retransmission and termination of transfers, journal retention, and pacing of chunks.

use super::*;
use kvraft_base::Term;

const C: MemberId = MemberId(3);

fn position(index: u64) -> Position {
    Position::new(Term(1), Index(index))
}

fn opened(now: Instant) -> OutgoingSnapshots {
    let mut transfers = OutgoingSnapshots::default();
    assert!(transfers.begin(C, false, now));
    transfers.on_opened(C, position(9));
    transfers
}

/// Fires the timer repeatedly and returns the number of expiries until the transfer is abandoned.
/// `respond` simulates the follower's responses in between.
fn ends_after(
    mut transfers: OutgoingSnapshots,
    respond: impl Fn(&mut OutgoingSnapshots, Instant),
) -> Option<u32> {
    for count in 1..100 {
        let now = transfers.deadline();
        let due = transfers.due(now, |_| false, |_| false);
        if due == [Due::Abandon(C)] {
            return Some(count);
        }
        respond(&mut transfers, now);
    }
    None
}

/// Duplicate acknowledgements do not keep a transfer alive, but progress does.
#[test]
fn only_progress_keeps_a_transfer() {
    let begun = Instant(1);
    let abandon = Some(RESEND_COUNT_MAX + 1);
    assert_eq!(ends_after(opened(begun), |_, _| {}), abandon);
    let mut stuck = opened(begun);
    stuck.on_taken(C, position(9), 4, begun);
    assert_eq!(ends_after(stuck, |t, now| t.on_taken(C, position(9), 4, now)), abandon);
    let moving = ends_after(opened(begun), |t, now| t.on_taken(C, position(9), now.0, now));
    assert_eq!(moving, None);
}

/// A follower that repeats its acknowledgement of the last chunk is installing, and keeps the
/// transfer alive. With earlier acknowledgements or none, the normal retry limit applies.
#[test]
fn installing_follower_keeps_its_transfer() {
    let begun = Instant(1);
    let all_taken = || {
        let mut transfers = opened(begun);
        transfers.on_sent(C, &chunk(0, 1), begun);
        transfers.on_sent(C, &chunk(1, 1), begun);
        transfers.on_taken(C, position(9), 1, begun);
        transfers
    };
    assert_eq!(ends_after(all_taken(), |t, now| t.on_taken(C, position(9), 1, now)), None);
    let abandon = Some(RESEND_COUNT_MAX + 1);
    assert_eq!(ends_after(all_taken(), |t, now| t.on_taken(C, position(9), 0, now)), abandon);
    assert_eq!(ends_after(all_taken(), |_, _| {}), abandon);
}

/// A follower that lost the start of a snapshot triggers one restart, however many chunks it
/// reports as unknown.
#[test]
fn lost_first_chunk_restarts_the_transfer_once() {
    let mut transfers = opened(Instant(1));
    let later = Instant(1) + RESEND_INTERVAL;
    assert!(!transfers.restart(C, position(9), Instant(2)), "the first chunk may be in flight");
    assert!(!transfers.restart(C, position(8), later), "the report is about another snapshot");
    assert!(transfers.restart(C, position(9), later));
    assert!(!transfers.restart(C, position(9), later), "not opened yet");
    transfers.on_opened(C, position(9));
    assert!(!transfers.restart(C, position(9), later + RESEND_INTERVAL / 2));
    assert!(!transfers.restart(MemberId(2), position(9), later));
}

fn chunk(seq: u64, size_bytes: usize) -> SnapshotChunk {
    let bytes = bytes::Bytes::from(vec![0; size_bytes]);
    SnapshotChunk { term: Term(1), position: position(9), seq, bytes }
}

/// The journal is pinned at the snapshot during the transfer, and then at the recipient's match
/// index until it is no longer needed.
#[test]
fn pin_follows_the_match_index() {
    let mut transfers = opened(Instant(1));
    assert_eq!(transfers.pin(), Some(Index(9)));
    transfers.end(C, Some(position(9)), Instant(2));
    assert_eq!(transfers.pin(), Some(Index(9)));
    transfers.release_snapshot_pins(Instant(3), |_| false, |_| Some(Index(30)));
    assert_eq!(transfers.pin(), Some(Index(30)));
    transfers.release_snapshot_pins(Instant(4), |_| false, |_| None);
    assert_eq!(transfers.pin(), None);
    assert!(transfers.peers().is_empty() && !transfers.has_tails());
}

#[test]
fn failed_transfer_releases_its_pin() {
    let mut transfers = opened(Instant(1));
    transfers.end(C, None, Instant(2));
    assert_eq!(transfers.pin(), None);
}

/// A follower that has the log but has lost its table cannot apply entries, so it accepts only as
/// many as fit in memory until the snapshot arrives. The leader must retain the later entries, or
/// the follower would need snapshot after snapshot.
#[test]
fn state_only_transfer_pins_the_journal() {
    let mut transfers = OutgoingSnapshots::default();
    assert!(transfers.begin(C, true, Instant(3)));
    transfers.on_opened(C, position(9));
    assert_eq!(transfers.pin(), Some(Index(9)));
    transfers.on_installed(C, position(9));
    transfers.end(C, Some(position(9)), Instant(4));
    assert_eq!(transfers.pin(), Some(Index(9)));
}

/// A follower's second request for a snapshot may have been sent before the first snapshot arrived.
/// So the entries after the first snapshot are retained during the second transfer, and also
/// afterwards if it fails.
#[test]
fn first_pin_survives_a_second_transfer() {
    let mut transfers = opened(Instant(1));
    transfers.end(C, Some(position(9)), Instant(2));
    assert!(transfers.begin(C, true, Instant(3)));
    assert_eq!(transfers.pin(), Some(Index(9)), "the second is not open yet");
    transfers.on_opened(C, position(20));
    assert_eq!(transfers.pin(), Some(Index(9)));
    transfers.end(C, None, Instant(4));
    assert_eq!(transfers.pin(), Some(Index(9)));
    assert!(transfers.begin(C, true, Instant(5)));
    transfers.on_opened(C, position(20));
    transfers.end(C, Some(position(20)), Instant(6));
    assert_eq!(transfers.pin(), Some(Index(20)));
    transfers.release_snapshot_pins(Instant(7), |_| false, |_| None);
    assert_eq!(transfers.pin(), None);
}

#[test]
fn pin_expires_without_progress() {
    let mut transfers = opened(Instant(1));
    transfers.end(C, Some(position(9)), Instant(2));
    let late = Instant(2) + PIN_TIMEOUT;
    transfers.release_snapshot_pins(late, |_| false, |_| Some(Index(10)));
    assert_eq!(transfers.pin(), Some(Index(10)), "the follower has made progress");
    transfers.release_snapshot_pins(late + PIN_TIMEOUT / 2, |_| false, |_| Some(Index(10)));
    assert_eq!(transfers.pin(), Some(Index(10)));
    transfers.release_snapshot_pins(late + PIN_TIMEOUT, |_| false, |_| Some(Index(10)));
    assert_eq!(transfers.pin(), None);
}

#[test]
fn pin_waits_for_entries_on_a_slow_link() {
    let mut transfers = opened(Instant(1));
    transfers.end(C, Some(position(9)), Instant(2));
    for (waited, pin) in [(PIN_TIMEOUT * 2, Some(Index(9))), (TRANSIT_TIME_MAX, None)] {
        transfers.release_snapshot_pins(Instant(2) + waited, |_| true, |_| Some(Index(9)));
        assert_eq!(transfers.pin(), pin);
    }
}

/// The leader stops retaining the journal for a follower when a new snapshot would be cheaper than
/// the retained entries, whether or not the first snapshot has arrived.
#[test]
fn pin_is_released_after_excessive_growth() {
    let size_bytes = 1 << 20;
    let bound = PINNED_GROWTH_BYTES_BASE + 2 * size_bytes as u64;
    for arrived in [false, true] {
        let mut transfers = opened(Instant(1));
        transfers.on_sent(C, &chunk(0, size_bytes), Instant(1));
        transfers.on_sent(C, &chunk(0, size_bytes), Instant(1)); // A retransmission.
        transfers.on_written(bound);
        if arrived {
            transfers.end(C, Some(position(9)), Instant(2));
        }
        transfers.release_snapshot_pins(Instant(3), |_| false, |_| Some(Index(10)));
        assert!(transfers.pin().is_some());
        transfers.on_written(1);
        transfers.release_snapshot_pins(Instant(3), |_| false, |_| Some(Index(10)));
        assert_eq!(transfers.pin(), None);
    }
}

#[test]
fn queued_chunks_are_not_retransmitted() {
    let mut transfers = opened(Instant(1));
    for _ in 0..200 {
        let now = transfers.deadline();
        assert!(transfers.due(now, |_| true, |_| false).is_empty());
    }
    let left = transfers.deadline();
    transfers.on_sent(C, &chunk(0, 1), left);
    assert_eq!(transfers.deadline(), left + RESEND_INTERVAL);
    transfers.on_connected(C, left + RESEND_INTERVAL / 2);
    let back = transfers.deadline();
    assert_eq!(back, left + RESEND_INTERVAL / 2);
    assert_eq!(transfers.due(back, |_| false, |_| false), [Due::Ping(C)]);
}

/// A transfer whose first chunk is on the link.
fn in_transit(state_only: bool) -> OutgoingSnapshots {
    let mut transfers = OutgoingSnapshots::default();
    assert!(transfers.begin(C, state_only, Instant::ZERO));
    transfers.on_opened(C, position(9));
    transfers.on_sent(C, &chunk(0, 1), Instant::ZERO);
    transfers
}

/// Fires the timer for a follower that responds to heartbeats.
fn expire(transfers: &mut OutgoingSnapshots) -> (Instant, Due) {
    let now = transfers.deadline();
    (now, transfers.due(now, |_| false, |_| true).remove(0))
}

#[test]
fn chunk_behind_a_backlog_is_neither_resent_nor_abandoned() {
    for state_only in [false, true] {
        let mut transfers = in_transit(state_only);
        while transfers.deadline() < Instant::ZERO + TRANSIT_TIME_MAX {
            assert_eq!(expire(&mut transfers).1, Due::Ping(C));
        }
        let ends = (0..=RESEND_COUNT_MAX).any(|_| expire(&mut transfers).1 == Due::Abandon(C));
        assert!(ends, "a broken bulk connection does not pin the table forever");
    }
}

#[test]
fn only_a_ping_behind_the_last_copy_allows_a_retransmission() {
    let mut transfers = in_transit(false);
    let [first, second, now] = [(); 3].map(|()| expire(&mut transfers).0);
    transfers.on_pong(C, first, now);
    let (resent_at, due) = expire(&mut transfers);
    assert_eq!((resent_at, due), (now + RESEND_INTERVAL, Due::Resend(C)));
    transfers.on_sent(C, &chunk(0, 1), resent_at);
    transfers.on_pong(C, second, resent_at);
    assert_eq!(expire(&mut transfers).1, Due::Ping(C));
}

/// On a fast link, the pings delay neither the retransmissions nor the end of the transfer.
#[test]
fn follower_that_discards_chunks_loses_its_transfer() {
    let mut transfers = in_transit(false);
    for count in 1..=RESEND_COUNT_MAX + 1 {
        let now = Instant::ZERO + RESEND_INTERVAL * count;
        assert_eq!(expire(&mut transfers), (now, Due::Ping(C)));
        transfers.on_pong(C, now, now);
        let due = if count > RESEND_COUNT_MAX { Due::Abandon(C) } else { Due::Resend(C) };
        assert_eq!(expire(&mut transfers), (now, due));
        transfers.on_sent(C, &chunk(0, 1), now);
    }
}

#[test]
fn transfer_does_not_restart_while_its_first_chunk_may_arrive() {
    let mut transfers = in_transit(false);
    let later = Instant::ZERO + RESEND_INTERVAL * 100;
    assert!(!transfers.restart(C, position(9), later));
    transfers.on_taken(C, position(9), 0, later);
    assert!(transfers.restart(C, position(9), later));
}

/// In one second, all followers together receive at most the rate plus one chunk, in order. A late
/// turn loses no throughput.
#[test]
fn chunks_are_paced() {
    let size_bytes = 10_000;
    for turn in [Duration::from_micros(100), Duration::from_millis(5)] {
        let mut pace = Pace::new(1_000_000);
        let peers = [MemberId(2), C];
        for seq in 0..400 {
            pace.push(peers[seq % 2], chunk(seq as u64, size_bytes));
        }
        let begun = Instant(5_000_000_000);
        let mut now = Instant(5_000_000_000);
        let mut left = Vec::new();
        while now <= begun + Duration::from_secs(1) {
            while let Some((to, chunk)) = pace.pop(now) {
                assert_eq!(to, peers[left.len() % 2]);
                left.push(chunk.seq);
            }
            now = pace.deadline().max(now + turn);
        }
        assert!(left.is_sorted());
        assert!((100..=102).contains(&left.len()), "{turn:?} {}", left.len());
        assert!(pace.is_waiting(C));
        pace.forget(C);
        assert!(!pace.is_waiting(C) && pace.is_waiting(MemberId(2)));
        pace.forget(MemberId(2));
        assert_eq!(pace.deadline(), Instant::NEVER);
    }
}
