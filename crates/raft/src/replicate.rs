//! Replication to one follower: probing for the last matching entry, pipelining entries, and
//! requesting a snapshot if the needed entries are compacted.

use kvraft_base::{Entry, Index, MemberId, Position};

use crate::{
    Body, Event, Fetch, IgnoreReason, SnapshotRequest,
    core::Core,
    progress::{Inflight, Progress, Search, State},
};

/// Probes further back, because the follower's log does not contain `rejected`.
pub(crate) fn on_conflict(
    core: &mut Core,
    from: MemberId,
    progress: &mut Progress,
    rejected: Position,
    hint: Position,
    commit: Index,
) {
    let expected = match &progress.state {
        State::Probe(search) => search.is_waiting() && rejected == progress.sent,
        // A rejection during pipelining means that Appends were reordered or one was lost.
        State::Replicate { inflight, .. } => {
            inflight.expects_rejection() && rejected.index <= progress.sent.index
        }
        State::Snapshot { .. } => false,
    };
    // The logs match up to both of these indexes, so a rejection there is outdated.
    if !expected || rejected.index <= progress.matched.index || rejected.index <= commit {
        return core.ignore(from, "AppendAnswer", IgnoreReason::StaleAnswer);
    }
    let was_replicating = matches!(progress.state, State::Replicate { .. });
    if was_replicating {
        progress.state = State::Probe(Search::new(progress.matched.index, rejected.index));
    }
    // Terms never decrease along a log, so the follower has no term above `hint.term` up to
    // `hint.index`. The leader's entries with such terms need no probe.
    let bound = core.log.index_not_above(hint.index.min(rejected.index.prev()), hint.term);
    let State::Probe(search) = &mut progress.state else { return };
    let matched = progress.matched.index;
    let target = search.on_conflict(rejected.index, bound, commit, matched);
    core.event(Event::ConflictFound { rejected, hint });
    move_probe(core, from, progress, target);
    if was_replicating && let State::Replicate { inflight, .. } = &mut progress.state {
        inflight.begin_recovery();
    }
}

/// Moves the probe to `target`, or the nearest earlier index with a known term. Requests a snapshot
/// if the two logs can only match before the start of the journal.
pub(crate) fn move_probe(core: &mut Core, peer: MemberId, progress: &mut Progress, target: Index) {
    let State::Probe(search) = &progress.state else { return };
    let released = core.log.released().index;
    if search.high().prev() < released {
        return request_snapshot(core, peer, progress);
    }
    let known = core.log.known_at_or_before(target.max(released));
    let position = known.expect("the term at the journal's start is known");
    // The logs are known to match here, so a probe would only cost a round trip.
    if position.index <= progress.matched.index && released <= progress.matched.index {
        progress.become_replicating(progress.matched);
    } else {
        progress.sent = position;
    }
}

pub(crate) fn send_appends(core: &mut Core, peer: MemberId, progress: &mut Progress, round: u64) {
    let released = core.log.released().index;
    match &mut progress.state {
        State::Snapshot { .. } => {}
        State::Probe(search) if search.is_waiting() => {}
        State::Probe(search) if progress.sent.index < released => {
            let target = search.high().prev();
            move_probe(core, peer, progress, target);
            send_probe(core, peer, progress, round);
        }
        State::Probe(_) => send_probe(core, peer, progress, round),
        State::Replicate { .. } if progress.sent.index < released => {
            request_snapshot(core, peer, progress);
        }
        State::Replicate { .. } => send_pipelined(core, peer, progress, round),
    }
}

fn send_probe(core: &mut Core, peer: MemberId, progress: &mut Progress, round: u64) {
    let State::Probe(search) = &mut progress.state else { return };
    let prev = progress.sent;
    let first = prev.index.next();
    let last = core.log.last().index;
    let with_entries = search.should_carry_entries(prev.index) && core.log.window_first() <= first;
    // Probes share a connection with heartbeats, which a large entry would delay.
    let size_bytes_max = core.config.catch_up_bytes_min;
    let mut entries = if with_entries {
        core.log.slice(first, last, size_bytes_max.min(core.config.append_size_bytes_max))
    } else {
        Vec::new()
    };
    if entries.first().is_some_and(|entry| entry.size_bytes() > size_bytes_max) {
        entries.clear();
    }
    search.wait(round);
    core.send(peer, Body::Append { prev, commit: core.commit, entries });
}

/// Sends missing entries until the in-flight window is full. Entries that are no longer in memory
/// are fetched first.
fn send_pipelined(core: &mut Core, peer: MemberId, progress: &mut Progress, round: u64) {
    let State::Replicate { inflight, fetch } = &mut progress.state else { return };
    let last = core.log.last().index;
    let size_bytes_max = inflight.append_size_bytes_max(&core.config);
    while progress.sent.index < last && inflight.has_room(&core.config) && fetch.is_none() {
        let prev = progress.sent;
        let first = prev.index.next();
        if !inflight.select_connection(needs_bulk(core, inflight, first), core.now) {
            return;
        }
        if first < core.log.window_first() {
            let id = core.next_fetch();
            *fetch = Some(id);
            let last = core.log.window_first().prev();
            let size_bytes_max = inflight.fetch_size_bytes_max(&core.config);
            core.outbox.fetches.push(Fetch { id, peer, prev, first, last, size_bytes_max });
            return;
        }
        let entries = core.log.slice(first, last, size_bytes_max);
        let end =
            entries.last().map(Entry::position).expect("the entries to send must be in memory");
        let size_bytes = entries.iter().map(Entry::size_bytes).sum();
        inflight.add(end.index, size_bytes, round);
        // Advance without an acknowledgement, so that the next Append can follow at once.
        progress.sent = end;
        progress.sent_commit = core.commit;
        core.send(peer, Body::Append { prev, commit: core.commit, entries });
    }
}

/// Sends fetched entries, which follow the last one sent, until the in-flight window is full.
pub(crate) fn send_fetched(
    core: &mut Core,
    peer: MemberId,
    progress: &mut Progress,
    fetched: Vec<Entry>,
    round: u64,
) {
    let State::Replicate { inflight, .. } = &mut progress.state else { return };
    let size_bytes_max = inflight.append_size_bytes_max(&core.config);
    let mut fetched = fetched.into_iter().peekable();
    while inflight.has_room(&core.config)
        && let Some(first) = fetched.next()
    {
        let mut end = first.position();
        let mut size_bytes = first.size_bytes();
        let mut entries = vec![first];
        while let Some(entry) = fetched.next_if(|it| size_bytes + it.size_bytes() <= size_bytes_max)
        {
            end = entry.position();
            size_bytes += entry.size_bytes();
            entries.push(entry);
        }
        inflight.add(end.index, size_bytes, round);
        let prev = std::mem::replace(&mut progress.sent, end);
        core.send(peer, Body::Append { prev, commit: core.commit, entries });
    }
}

/// Whether the entries from `first` on must use the bulk connection, so that they do not delay
/// heartbeats. A busy bulk connection stays in use, because switching would drain the pipeline.
fn needs_bulk(core: &Core, inflight: &Inflight, first: Index) -> bool {
    let room = core.config.catch_up_bytes_min.saturating_sub(inflight.size_bytes());
    (inflight.uses_bulk() && !inflight.is_empty())
        || first < core.log.window_first()
        || core.log.exceeds(first, room)
}

pub(crate) fn request_snapshot(core: &mut Core, peer: MemberId, progress: &mut Progress) {
    let next = progress.matched.index.next();
    progress.state = State::Snapshot { retry_at: None };
    progress.sent = progress.matched;
    if progress.send_until.is_some() {
        // Stop replicating to a removed member instead of sending it a snapshot.
        progress.send_until = Some(core.now);
        return;
    }
    if core.is_state_missing() {
        // This leader has lost its applied state, so it cannot send a snapshot. The next leader may
        // be able to.
        progress.state =
            State::Snapshot { retry_at: Some(core.now + core.config.election_timeout) };
        return;
    }
    core.outbox.snapshots.push(SnapshotRequest { to: peer, term: core.term, state_only: false });
    core.event(Event::SnapshotNeeded { peer, next });
}
