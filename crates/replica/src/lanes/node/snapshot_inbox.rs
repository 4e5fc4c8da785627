//! Receives a snapshot, and orders its installation: first the table, then the journal, then the
//! machine.

use kvraft_base::{Index, Instant, MemberId, Members, Position, Term};
use kvraft_kv::Kv;
use kvraft_raft::{Body, Input, Message};
use kvraft_store::TableReader;
use serde::{Deserialize, Serialize};

use super::context::Context;
use crate::messages::{
    ConnectionKind, Frame, JournalIn, LaneOutput, MachineIn, SEQ_INSTALLED, SnapshotChunk, TableIn,
    send,
};

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SnapshotInbox {
    /// The sender's term and the position of the snapshot that the table lane may be receiving.
    importing: Option<(Term, Position)>,
    /// The snapshot that is replacing this server's state right now.
    installing: Option<Position>,
    /// The table and state of an installed snapshot, held until they are passed to `MachineLane`.
    #[serde(skip)]
    installed: Option<(TableReader, Box<Kv>)>,
}

impl SnapshotInbox {
    /// Returns a copy, or `None` while the state of an installed snapshot is held here.
    pub(super) fn image(&self) -> Option<Self> {
        self.installed.is_none().then_some(Self { installed: None, ..*self })
    }

    pub(super) fn is_active(&self) -> bool {
        self.importing.is_some() || self.is_installing()
    }

    pub(super) fn is_installing(&self) -> bool {
        self.installing.is_some()
    }

    pub(super) fn on_chunk(
        &mut self,
        cx: &mut Context,
        checkpointed: Index,
        now: Instant,
        from: MemberId,
        chunk: SnapshotChunk,
        out: &mut Vec<LaneOutput>,
    ) {
        let notice = Message {
            from,
            to: cx.me,
            term: chunk.term,
            body: Body::SnapshotNotice { position: chunk.position },
        };
        cx.raft.step(now, Input::Receive(notice));
        if self.installing == Some(chunk.position) {
            // The resent chunk is a liveness check. All chunks have arrived, and the install is
            // still running.
            let taken = Frame::SnapshotTaken { position: chunk.position, seq: chunk.seq };
            return send(from, ConnectionKind::Control, &taken, out);
        }
        if self.installing.is_none() && chunk.position.index <= checkpointed {
            // The sender missed the acknowledgement that the snapshot is installed.
            return report_installed(from, chunk.position, out);
        }
        // A delayed first chunk of an older snapshot would replace the partial import of a newer
        // one, whose first chunk is not resent.
        let is_late = self.importing.is_some_and(|(term, position)| {
            (chunk.term, chunk.position.index) < (term, position.index)
        });
        let expected = cx.raft.expects_snapshot(from, chunk.term, chunk.position);
        if expected && !is_late && self.installing.is_none() {
            self.importing = Some((chunk.term, chunk.position));
            out.push(LaneOutput::Table(TableIn::Import { from, chunk, received_at: now }));
        }
    }

    /// Discards an import that will not be installed, because this server got the entries another
    /// way or follows another leader. Chunks passed to `TableLane` earlier in this call of `step`
    /// are discarded too: they belong to this snapshot or to one that it superseded.
    pub(super) fn drop_unwanted(&mut self, cx: &Context, out: &mut Vec<LaneOutput>) {
        let Some((term, position)) = self.importing else { return };
        if self.installing.is_none() && !cx.raft.wants_snapshot(term, position) {
            self.importing = None;
            out.push(LaneOutput::Table(TableIn::ImportDrop));
        }
    }

    pub(super) fn on_ready(
        &mut self,
        cx: &mut Context,
        now: Instant,
        from: MemberId,
        term: Term,
        position: Position,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.installing.is_some() {
            return; // A repeated last chunk.
        }
        // The leader or the log may have changed during the transfer.
        if cx.raft.expects_snapshot(from, term, position) {
            self.installing = Some(position);
            self.importing = self.importing.filter(|newer| *newer != (term, position));
            // Freeze the log first, so that `keeps_log` remains valid until the table is replaced.
            cx.raft.step(now, Input::SnapshotInstalling { position });
            let keeps_log = cx.raft.keeps_log(position);
            out.push(LaneOutput::Table(TableIn::Install { position, keeps_log }));
        }
    }

    pub(super) fn on_install_refused(
        &mut self,
        cx: &mut Context,
        now: Instant,
        position: Position,
    ) {
        assert_eq!(self.installing, Some(position), "the table refuses only a requested install");
        self.installing = None;
        cx.raft.step(now, Input::SnapshotAbandoned);
    }

    /// Handles the replacement of the table by a snapshot. If the log is kept, the machine reloads
    /// immediately. Otherwise the journal is reset first.
    pub(super) fn on_table_installed(
        &mut self,
        cx: &Context,
        position: Position,
        reader: TableReader,
        kv: Box<Kv>,
        out: &mut Vec<LaneOutput>,
    ) {
        assert_eq!(self.installing, Some(position), "the table installs only on request");
        if cx.raft.keeps_log(position) {
            out.push(LaneOutput::Machine(MachineIn::Reload { reader, kv }));
            return;
        }
        let members = kv.members().or_else(|| cx.founding_members()).cloned();
        self.installed = Some((reader, kv));
        out.push(LaneOutput::Journal(JournalIn::Reset { position, members }));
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
        cx: &mut Context,
        now: Instant,
        position: Position,
        members: Option<Members>,
        out: &mut Vec<LaneOutput>,
    ) {
        assert_eq!(self.installing, Some(position), "the machine reloads only on request");
        self.installing = None;
        let members = members.unwrap_or_else(|| cx.bootstrap.clone());
        cx.raft.step(now, Input::SnapshotInstalled { position, members });
        if let Some(leader) = cx.raft.leader() {
            report_installed(leader, position, out);
        }
    }
}

fn report_installed(leader: MemberId, position: Position, out: &mut Vec<LaneOutput>) {
    let installed = Frame::SnapshotTaken { position, seq: SEQ_INSTALLED };
    send(leader, ConnectionKind::Control, &installed, out);
}
