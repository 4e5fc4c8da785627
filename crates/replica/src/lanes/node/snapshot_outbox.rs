//! Connects outgoing snapshots to Raft, the table lane and the followers.

use kvraft_base::{Entry, Index, Instant, MemberId, Position, Term};
use kvraft_raft::{Input, SnapshotRequest};
use serde::{Deserialize, Serialize};

use super::{
    context::Context,
    outgoing_snapshots::{Due, OutgoingSnapshots, Pace},
    stall::StallDetector,
};
use crate::messages::{
    ConnectionKind, Frame, LaneOutput, ROUND_PING, Round, SEQ_INSTALLED, SnapshotChunk, TableIn,
    send,
};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotOutbox {
    transfers: OutgoingSnapshots,
    pace: Pace,
}

impl SnapshotOutbox {
    /// `rate` is the limit for all followers combined, in bytes per second.
    pub(super) fn new(rate: u64) -> Self {
        Self { transfers: OutgoingSnapshots::default(), pace: Pace::new(rate) }
    }

    /// Returns a copy with the chunks zeroed.
    pub(super) fn image(&self) -> Self {
        Self { transfers: self.transfers.clone(), pace: self.pace.with_blank_payloads() }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.transfers.deadline().min(self.pace.deadline())
    }

    /// The index after which the recipients of snapshots need the journal's entries.
    pub(super) fn pin(&self) -> Option<Index> {
        self.transfers.pin()
    }

    pub(super) fn on_connected(&mut self, now: Instant, peer: MemberId) {
        self.transfers.on_connected(peer, now);
    }

    pub(super) fn on_opened(&mut self, to: MemberId, position: Position) {
        self.transfers.on_opened(to, position);
    }

    /// Queues a chunk that the table lane has read.
    pub(super) fn on_chunk(&mut self, to: MemberId, chunk: SnapshotChunk) {
        self.pace.push(to, chunk);
    }

    /// Counts entries that are appended to the journal.
    pub(super) fn on_written(&mut self, entries: &[Entry]) {
        self.transfers.on_written(entries.iter().map(Entry::size_bytes).sum::<usize>() as u64);
    }

    pub(super) fn is_active(&self) -> bool {
        self.transfers.deadline() != Instant::NEVER
    }

    pub(super) fn begin(
        &mut self,
        cx: &Context,
        stalls: &mut StallDetector,
        now: Instant,
        requests: &mut Vec<SnapshotRequest>,
        out: &mut Vec<LaneOutput>,
    ) {
        for request in requests.drain(..) {
            if cx.unreachable.contains(&request.to) {
                self.transfers.refuse(request.to, now);
            } else if self.transfers.begin(request.to, request.state_only, now) {
                request_export(stalls, request.to, request.term, out);
            }
        }
    }

    /// Restarts a transfer of which the follower has no record.
    pub(super) fn on_unknown(
        &mut self,
        cx: &Context,
        stalls: &mut StallDetector,
        now: Instant,
        from: MemberId,
        position: Position,
        out: &mut Vec<LaneOutput>,
    ) {
        // Restart only as the leader. A deposed leader would otherwise send the snapshot
        // with the new leader's term.
        if cx.is_leading() && self.transfers.restart(from, position, now) {
            let term = cx.raft.hard_state().term;
            self.pace.forget(from);
            out.push(LaneOutput::Table(TableIn::ExportClose { to: from }));
            request_export(stalls, from, term, out);
        }
    }

    /// Handles a follower's acknowledgement of a chunk, or of the whole snapshot.
    pub(super) fn on_taken(
        &mut self,
        now: Instant,
        from: MemberId,
        position: Position,
        seq: u64,
        out: &mut Vec<LaneOutput>,
    ) {
        if seq == SEQ_INSTALLED {
            return self.transfers.on_installed(from, position);
        }
        self.transfers.on_taken(from, position, seq, now);
        out.push(LaneOutput::Table(TableIn::ExportTaken { to: from, position, seq }));
    }

    /// Handles the response to a ping; see [`ROUND_PING`].
    pub(super) fn on_pong(&mut self, cx: &Context, now: Instant, from: MemberId, round: Round) {
        if round.incarnation == cx.incarnation {
            self.transfers.on_pong(from, Instant(round.number & !ROUND_PING), now);
        }
    }

    /// Ends finished transfers, retransmits overdue chunks, and sends the chunks that the rate
    /// limit allows.
    pub(super) fn tick(&mut self, cx: &mut Context, now: Instant, out: &mut Vec<LaneOutput>) {
        self.end_finished(cx, now, out);
        let is_responding = |peer| cx.raft.is_responding(peer, now);
        for due in self.transfers.due(now, |peer| self.pace.is_waiting(peer), is_responding) {
            match due {
                Due::Ping(to) => {
                    let round = Round { incarnation: cx.incarnation, number: ROUND_PING | now.0 };
                    send(to, ConnectionKind::Bulk, &Frame::VersionsWanted { round }, out);
                }
                Due::Resend(to) => out.push(LaneOutput::Table(TableIn::ExportResend { to })),
                Due::Abandon(to) => {
                    out.push(LaneOutput::Table(TableIn::ExportClose { to }));
                    cx.raft.step(now, Input::SnapshotReport { to, position: None });
                }
            }
        }
        while let Some((to, chunk)) = self.pace.pop(now) {
            self.transfers.on_sent(to, &chunk, now);
            send(to, ConnectionKind::Bulk, &Frame::SnapshotChunk(chunk), out);
        }
    }

    /// Ends the transfers that Raft no longer waits for, because the follower has caught up or this
    /// server is no longer its leader.
    fn end_finished(&mut self, cx: &mut Context, now: Instant, out: &mut Vec<LaneOutput>) {
        if self.transfers.deadline() == Instant::NEVER {
            return;
        }
        let status = cx.raft.status();
        for (to, position) in self.transfers.peers() {
            let progress = status.peers.iter().find(|peer| peer.id == to);
            let caught_up = position.zip(progress).is_some_and(|(p, peer)| p.index <= peer.matched);
            if caught_up || progress.is_none() {
                let position = if caught_up { position } else { None };
                self.transfers.end(to, position, now);
                self.pace.forget(to);
                out.push(LaneOutput::Table(TableIn::ExportClose { to }));
                cx.raft.step(now, Input::SnapshotReport { to, position });
            }
        }
    }

    /// Stops retaining the journal for a snapshot recipient once it is no longer a follower, or is
    /// both up to date and replicating from memory. Both are required: entries sent from memory may
    /// be lost in transit, and an up-to-date follower may still lack the newest entries.
    pub(super) fn release_pins(&mut self, cx: &Context, now: Instant) {
        if !self.transfers.has_tails() {
            return;
        }
        let status = cx.raft.status();
        let is_in_transit =
            |peer| cx.raft.has_bulk_backlog(peer) && cx.raft.is_responding(peer, now);
        self.transfers.release_snapshot_pins(now, is_in_transit, |peer| {
            let progress = status.peers.iter().find(|progress| progress.id == peer)?;
            let needs_no_more = cx.raft.is_up_to_date(peer) && !cx.raft.is_catching_up(peer);
            (!needs_no_more).then_some(progress.matched)
        });
    }
}

fn request_export(stalls: &mut StallDetector, to: MemberId, term: Term, out: &mut Vec<LaneOutput>) {
    stalls.on_export_requested();
    out.push(LaneOutput::Table(TableIn::Export { to, term }));
}
