//! The node's handling of outgoing and incoming snapshots.

use kvraft_base::{Index, Instant, MemberId, Members, Position, Term};
use kvraft_raft::{Body, Input, Message};
use kvraft_store::LAGGING_RETENTION_FACTOR;

use super::Node;
use crate::{
    lanes::node::outgoing_snapshots::Due,
    messages::{
        ConnectionKind, Frame, LaneOutput, MachineIn, Now, SEQ_INSTALLED, SnapshotChunk, TableIn,
        send,
    },
};

impl Node {
    // Outgoing snapshots.

    /// Whether a snapshot is being sent to a follower, which pins an old view of the table.
    #[must_use]
    pub fn is_sending_snapshots(&self) -> bool {
        self.outgoing_snapshots.deadline() != Instant::NEVER
    }

    pub(super) fn request_export(&mut self, to: MemberId, term: Term, out: &mut Vec<LaneOutput>) {
        self.stalls.on_export_requested();
        out.push(LaneOutput::Table(TableIn::Export { to, term }));
    }

    /// Ends finished transfers, retransmits overdue chunks, and sends the chunks that the rate
    /// limit allows.
    pub(super) fn tick_snapshots(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        self.end_finished_snapshots(now, out);
        for due in self.outgoing_snapshots.due(now, |peer| self.pace.is_waiting(peer)) {
            match due {
                Due::Resend(to) => out.push(LaneOutput::Table(TableIn::ExportResend { to })),
                Due::Abandon(to) => {
                    out.push(LaneOutput::Table(TableIn::ExportClose { to }));
                    self.raft.step(now, Input::SnapshotReport { to, position: None });
                }
            }
        }
        while let Some((to, chunk)) = self.pace.pop(now) {
            self.outgoing_snapshots.on_sent(to, &chunk, now);
            send(to, ConnectionKind::Bulk, &Frame::SnapshotChunk(chunk), out);
        }
    }

    /// Ends the transfers that Raft no longer waits for, because the follower has caught up or this
    /// server is no longer its leader.
    fn end_finished_snapshots(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        if self.outgoing_snapshots.deadline() == Instant::NEVER {
            return;
        }
        let status = self.raft.status();
        for (to, position) in self.outgoing_snapshots.peers() {
            let progress = status.peers.iter().find(|peer| peer.id == to);
            let caught_up = position.zip(progress).is_some_and(|(p, peer)| p.index <= peer.matched);
            if caught_up || progress.is_none() {
                let position = position.filter(|_| caught_up);
                self.outgoing_snapshots.end(to, position, now);
                self.pace.forget(to);
                out.push(LaneOutput::Table(TableIn::ExportClose { to }));
                self.raft.step(now, Input::SnapshotReport { to, position });
            }
        }
    }

    /// Stops retaining the journal for a snapshot recipient once it is no longer a follower, or is
    /// both up to date and replicating from memory. Both are required: entries sent from memory may
    /// be lost in transit, and an up-to-date follower may still lack the newest entries.
    pub(super) fn release_snapshot_pins(&mut self, now: Instant) {
        if !self.outgoing_snapshots.has_tails() {
            return;
        }
        let status = self.raft.status();
        self.outgoing_snapshots.release_snapshot_pins(now, |peer| {
            let progress = status.peers.iter().find(|progress| progress.id == peer)?;
            let needs_no_more = self.raft.is_up_to_date(peer) && !self.raft.is_catching_up(peer);
            (!needs_no_more).then_some(progress.matched)
        });
    }

    /// The lowest match index of the connected followers whose next entry is still in the journal,
    /// and within the raised limit on the number of retained entries.
    pub(super) fn lagging_match_index(&self) -> Option<Index> {
        let status = self.raft.status();
        let count_max = self.options.retain_count.saturating_mul(LAGGING_RETENTION_FACTOR);
        let oldest = Index(self.checkpoint.index.0.saturating_sub(count_max));
        let oldest = oldest.max(status.released.index);
        let is_connected = |id| self.greetings.is_connected(id) && !self.unreachable.contains(&id);
        let connected = status.peers.iter().filter(|peer| is_connected(peer.id));
        connected.map(|peer| peer.matched).filter(|matched| oldest <= *matched).min()
    }

    // Incoming snapshots.

    pub(super) fn on_chunk(
        &mut self,
        now: Now,
        from: MemberId,
        chunk: SnapshotChunk,
        out: &mut Vec<LaneOutput>,
    ) {
        let notice = Message {
            from,
            to: self.me,
            term: chunk.term,
            body: Body::SnapshotNotice { position: chunk.position },
        };
        self.raft.step(now.instant, Input::Receive(notice));
        if self.installing == Some(chunk.position) {
            // The resent chunk is a liveness check. All chunks have arrived, and the install is
            // still running.
            let taken = Frame::SnapshotTaken { position: chunk.position, seq: chunk.seq };
            return send(from, ConnectionKind::Control, &taken, out);
        }
        if self.installing.is_none() && chunk.position.index <= self.checkpoint.index {
            // The sender missed the acknowledgement that the snapshot is installed.
            return self.report_installed(from, chunk.position, out);
        }
        // A delayed first chunk of an older snapshot would replace the partial import of a newer
        // one, whose first chunk is not resent.
        let is_late = self.importing.is_some_and(|(term, position)| {
            (chunk.term, chunk.position.index) < (term, position.index)
        });
        let expected = self.raft.expects_snapshot(from, chunk.term, chunk.position);
        if expected && !is_late && self.installing.is_none() {
            self.importing = Some((chunk.term, chunk.position));
            out.push(LaneOutput::Table(TableIn::Import { from, chunk }));
        }
    }

    /// Discards an import that will not be installed, because this server got the entries another
    /// way or follows another leader. Chunks passed to `TableLane` earlier in this call of `step`
    /// are discarded too: they belong to this snapshot or to one that it superseded.
    pub(super) fn drop_unwanted_import(&mut self, out: &mut Vec<LaneOutput>) {
        let Some((term, position)) = self.importing else { return };
        if self.installing.is_none() && !self.raft.wants_snapshot(term, position) {
            self.importing = None;
            out.push(LaneOutput::Table(TableIn::ImportDrop));
        }
    }

    pub(super) fn on_import_ready(
        &mut self,
        now: Instant,
        from: MemberId,
        term: Term,
        position: Position,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.installing.is_some() {
            return; // A repeated last chunk.
        }
        if self.raft.expects_snapshot(from, term, position) {
            self.installing = Some(position);
            self.importing = self.importing.filter(|newer| *newer != (term, position));
            self.raft.step(now, Input::SnapshotInstalling { position });
            let keeps_log = self.raft.keeps_log(position);
            out.push(LaneOutput::Table(TableIn::Install { position, keeps_log }));
        }
    }

    pub(super) fn on_install_refused(&mut self, now: Instant, position: Position) {
        assert_eq!(self.installing, Some(position), "the table refuses only a requested install");
        self.installing = None;
        self.raft.step(now, Input::SnapshotAbandoned);
    }

    /// Passes the snapshot's state to the machine once the journal is reset.
    pub(super) fn on_reset_done(&mut self, position: Position, out: &mut Vec<LaneOutput>) {
        assert_eq!(self.installing, Some(position), "the journal resets only on request");
        let installed = self.installed.take();
        let (reader, kv) =
            installed.expect("the snapshot's table is installed before the journal is reset");
        out.push(LaneOutput::Machine(MachineIn::Reload { reader, kv }));
    }

    /// Completes an install and responds to the leader, which is allowed only now that the table,
    /// journal and machine all reflect the snapshot. Recovery rolls forward an install that a crash
    /// interrupted.
    pub(super) fn on_reloaded(
        &mut self,
        now: Now,
        position: Position,
        members: Option<Members>,
        out: &mut Vec<LaneOutput>,
    ) {
        assert_eq!(self.installing, Some(position), "the machine reloads only on request");
        self.installing = None;
        let members = members.unwrap_or_else(|| self.bootstrap.clone());
        self.pending.on_snapshot(position.index, out);
        self.checkpoint = position;
        self.checkpoint_previous = position;
        self.raft.step(now.instant, Input::SnapshotInstalled { position, members });
        if let Some(leader) = self.raft.leader() {
            self.report_installed(leader, position, out);
        }
    }

    fn report_installed(&self, leader: MemberId, position: Position, out: &mut Vec<LaneOutput>) {
        let installed = Frame::SnapshotTaken { position, seq: SEQ_INSTALLED };
        send(leader, ConnectionKind::Control, &installed, out);
    }
}
