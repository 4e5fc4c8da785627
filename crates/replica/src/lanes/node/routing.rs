//! Routes inputs, timers and Raft's output to the parts of the node.

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Members, Position, Ticket};
use kvraft_raft::{Body, Input, Message, Output, Refusal, TransferError};

use super::{
    Node,
    clients::RequestPath,
    integrity,
    pending::{LeaderRequest, OriginalRequest, reply},
    ticket::Proposer,
};
use crate::messages::{
    ClientRequest, ConnectionKind, Failure, Frame, JournalIn, LaneOutput, MachineIn, NodeIn, Now,
    Outcome, ROUND_PING, send, send_messages,
};

impl Node {
    /// The time at which the node must be stepped even without input.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let deadlines = [
            self.clients.deadline(),
            self.admission.deadline(),
            self.membership.removal_deadline(self.cx.is_leading()),
            self.leases.deadline(self.admission.decide_deletion(&self.cx)),
            self.greetings.deadline(),
            self.snapshot_outbox.deadline(),
        ];
        deadlines.into_iter().fold(self.cx.raft.deadline(), Instant::min)
    }

    /// Processes all inputs in `inbox` as one batch. Messages are handled before timers.
    pub fn step(&mut self, now: Now, inbox: &mut Vec<NodeIn>, out: &mut Vec<LaneOutput>) {
        self.cx.raft.observe_wall_clock(now.instant, now.wall_ms);
        for input in inbox.drain(..) {
            self.admission.stalls.observe(&input);
            self.handle(now, input, out);
        }
        self.tick(now, out);
        let mut output = std::mem::take(&mut self.output);
        self.cx.raft.finish(now.instant, &mut output);
        self.emit(now, &mut output, out);
        self.output = output;
        // Raft's timers run last, and may have ended the leadership.
        self.admission.health.observe_leader(&self.cx, now.instant);
        self.admission.deletions.clamp_barrier(&self.cx);
        self.snapshot_inbox.drop_unwanted(&self.cx, out);
        self.release_journal(now.instant, out);
        self.membership.stop_if_removed(&self.cx, now.instant, out);
        assert!(self.waiting_count() <= self.cx.options.waiting_count_max, "requests are bounded");
    }

    fn tick(&mut self, now: Now, out: &mut Vec<LaneOutput>) {
        let Self { cx, admission, clients, leases, greetings, placement, .. } = self;
        let checkpointed = self.checkpoints.newest();
        let is_importing = self.snapshot_inbox.is_active();
        admission.reassess(cx, placement, checkpointed, is_importing, now.instant, out);
        placement.tick(cx, admission.can_lead(cx, greetings), now.instant, out);
        clients.tick(&mut RequestPath { cx, admission, leases }, now, out);
        self.snapshot_outbox.tick(cx, now.instant, out);
        admission.version.tick(cx, greetings, now, out);
        admission.limits.tick(cx, now, out);
        leases.tick(cx, admission, clients.pending_mut(), now, out);
        greetings.tick(cx, now.instant, out);
    }

    fn handle(&mut self, now: Now, input: NodeIn, out: &mut Vec<LaneOutput>) {
        let Self { cx, admission, clients, snapshot_inbox, .. } = self;
        let instant = now.instant;
        match input {
            NodeIn::Client { ticket, request } => self.on_client(now, ticket, request, out),
            NodeIn::Cancel(ticket) => self.on_cancel(ticket, out),
            NodeIn::Redirectable(ticket) => clients.on_redirectable(ticket),
            NodeIn::Frame { from, frame } => self.on_frame(now, from, frame, out),
            NodeIn::Undelivered { to, frame, reason } => {
                clients.on_undelivered(instant, to, frame, reason, out);
            }
            NodeIn::Connected(peer) => self.on_connected(instant, peer, out),
            NodeIn::Disconnected(peer) => self.on_disconnected(instant, peer, false, out),
            NodeIn::Silent(peer) => self.on_disconnected(instant, peer, true, out),
            NodeIn::LeaderSuspected => cx.raft.step(instant, Input::LeaderSuspected),
            NodeIn::CoordinatorLostLeader => cx.raft.step(instant, Input::CoordinatorLostLeader),
            NodeIn::Durable(write) => cx.raft.step(instant, Input::Durable { write }),
            NodeIn::Fetched { id, entries } => {
                cx.raft.step(instant, Input::Fetched { id, entries });
            }
            NodeIn::Released(position) => {
                admission.on_disk_sampled(cx, instant, out);
                // During a snapshot install, the journal may already have been reset to a position
                // beyond Raft's log.
                if !snapshot_inbox.is_installing() {
                    cx.raft.step(instant, Input::Released { position });
                }
            }
            NodeIn::Applied { index, answered } => {
                clients.pending_mut().on_applied(index, &answered);
                self.leases.on_applied(clients.pending_mut(), instant, index, out);
                cx.raft.step(instant, Input::Applied { index });
            }
            NodeIn::Room(left) => admission.disk.on_measured(left),
            NodeIn::Demand(demand) => admission.disk.on_demand(demand),
            NodeIn::OverQuota(is_over) => admission.disk.set_over_quota(is_over),
            NodeIn::TableRoom(has_room) => admission.disk.set_free_pages(has_room),
            NodeIn::Leases { all, leases } => {
                self.leases.on_changed(clients.pending_mut(), instant, all, leases, out);
            }
            NodeIn::Version { version, founding } => {
                admission.version.on_version(version);
                admission.limits.on_version(version);
                self.greetings.on_founding(founding);
            }
            NodeIn::Limits(limits) => admission.limits.on_applied(limits),
            NodeIn::Diverged(member) => integrity::on_diverged(cx, now, member),
            NodeIn::Remembered(directories) => self.greetings.on_remembered(cx, directories, out),
            NodeIn::CheckpointStarted { index, size_bytes } => {
                admission.stalls.on_checkpoint_started(index, size_bytes);
            }
            NodeIn::Checkpointed(position) => self.checkpoints.on_checkpointed(position),
            NodeIn::SnapshotChunk { to, chunk } => self.snapshot_outbox.on_chunk(to, chunk),
            NodeIn::ExportOpened { to, position } => self.snapshot_outbox.on_opened(to, position),
            NodeIn::ImportTaken { from, position, seq } => {
                send(from, ConnectionKind::Control, &Frame::SnapshotTaken { position, seq }, out);
            }
            NodeIn::ImportUnknown { from, position } => {
                send(from, ConnectionKind::Control, &Frame::SnapshotUnknown { position }, out);
            }
            NodeIn::ImportReady { from, term, position } => {
                snapshot_inbox.on_ready(cx, instant, from, term, position, out);
            }
            NodeIn::InstallRefused(position) => {
                snapshot_inbox.on_install_refused(cx, instant, position)
            }
            NodeIn::Installed { position, reader, kv } => {
                snapshot_inbox.on_table_installed(cx, position, reader, kv, out);
            }
            NodeIn::ResetDone(position) => snapshot_inbox.on_reset_done(position, out),
            NodeIn::Reloaded { position, members } => self.on_reloaded(now, position, members, out),
        }
    }

    fn on_reloaded(
        &mut self,
        now: Now,
        position: Position,
        members: Option<Members>,
        out: &mut Vec<LaneOutput>,
    ) {
        self.clients.pending_mut().on_snapshot(position, out);
        self.checkpoints.on_snapshot_installed(position);
        self.snapshot_inbox.on_reloaded(&mut self.cx, now.instant, position, members, out);
    }

    /// Sends the retention bounds to the journal. They do not change during a snapshot install.
    fn release_journal(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        let cx = &self.cx;
        let disk = &mut self.admission.disk;
        let needs = (!self.snapshot_inbox.is_installing()).then(|| {
            self.snapshot_outbox.release_pins(cx, now);
            self.checkpoints.retention(cx, self.snapshot_outbox.pin(), disk.is_scarce())
        });
        disk.tick(cx, &self.greetings, &self.checkpoints, now, needs, out);
    }

    // Clients.

    fn on_client(
        &mut self,
        now: Now,
        ticket: Ticket,
        request: ClientRequest,
        out: &mut Vec<LaneOutput>,
    ) {
        assert_eq!(Proposer::of(ticket), Proposer::Client(ticket), "the ticket is reserved");
        if self.waiting_count() >= self.cx.options.waiting_count_max {
            return reply(ticket, Outcome::Failed(Failure::Busy), out);
        }
        let Self { cx, admission, clients, leases, .. } = self;
        let path = &mut RequestPath { cx, admission, leases };
        let request = match request {
            ClientRequest::Propose(command) => LeaderRequest::Command(command),
            ClientRequest::ChangeMembers(changes) => LeaderRequest::Members(changes),
            ClientRequest::Lease(ask) => LeaderRequest::Lease(ask),
            ClientRequest::Transfer { to: Some(to) }
                if path.cx.is_leading() && to != path.cx.me && path.cx.is_outgoing_voter(to) =>
            {
                let refusal = TransferError::NotAVoter(to).into();
                return reply(ticket, Outcome::Transferred(Err(refusal)), out);
            }
            ClientRequest::Transfer { to } => {
                self.membership.on_transfer(ticket);
                let to = to.or_else(|| self.placement.preferred_successor(cx));
                return cx.raft.step(now.instant, Input::Transfer { ticket, to });
            }
            ClientRequest::Query { query, linearizable } => {
                return clients.on_query(path, now.instant, ticket, query, linearizable, out);
            }
        };
        clients.propose(path, now, ticket, OriginalRequest { request, arrived: now.instant }, out);
    }

    fn on_cancel(&mut self, ticket: Ticket, out: &mut Vec<LaneOutput>) {
        if !self.clients.pending_mut().cancel(ticket) && !self.membership.cancel(ticket) {
            out.push(LaneOutput::Machine(MachineIn::Cancel(ticket)));
        }
    }

    // Peers.

    fn on_connected(&mut self, now: Instant, peer: MemberId, out: &mut Vec<LaneOutput>) {
        self.cx.unreachable.remove(&peer);
        self.clients.on_connected(now, peer);
        self.snapshot_outbox.on_connected(now, peer);
        self.cx.raft.step(now, Input::Connected { peer });
        self.greetings.on_connected(&self.cx, now, peer, out);
    }

    fn on_disconnected(
        &mut self,
        now: Instant,
        peer: MemberId,
        is_silent: bool,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.cx.raft.knows(peer) {
            self.cx.unreachable.insert(peer);
        }
        self.clients.pending_mut().on_disconnected(peer, self.cx.next_leader_by(now), out);
        self.admission.version.on_disconnected(peer);
        self.greetings.on_disconnected(peer);
        self.placement.on_disconnected(peer);
        let input = if is_silent { Input::Silent { peer } } else { Input::Disconnected { peer } };
        self.cx.raft.step(now, input);
    }

    fn on_frame(&mut self, now: Now, from: MemberId, frame: Bytes, out: &mut Vec<LaneOutput>) {
        let Ok(frame) = Frame::decode(frame) else {
            self.frames_refused += 1;
            return;
        };
        let Self { cx, admission, leases, greetings, .. } = self;
        let instant = now.instant;
        match frame {
            Frame::DiskIdentity(greeting) => {
                greetings.on_greeting(cx, instant, from, &greeting, out);
            }
            _ if greetings.is_stranger(from) => self.frames_refused += 1,
            Frame::Raft(messages) => self.on_messages(instant, from, messages),
            Frame::Forward { .. }
            | Frame::ForwardChange { .. }
            | Frame::ForwardLease { .. }
            | Frame::ChangeDone { .. }
            | Frame::LeaseResponse { .. }
            | Frame::ForwardRefused { .. }
            | Frame::ForwardLost { .. } => {
                let path = &mut RequestPath { cx, admission, leases };
                self.clients.on_forward_frame(path, now, from, frame, out);
            }
            Frame::VersionsWanted { round } => {
                admission.version.on_versions_wanted(from, round, out);
            }
            Frame::Versions { round, .. } if round.number >= ROUND_PING => {
                self.snapshot_outbox.on_pong(cx, instant, from, round);
            }
            Frame::Versions { round, versions } => {
                admission.version.on_versions(cx, from, round, versions);
            }
            Frame::Limits(limits) => admission.limits.on_reported(cx, from, limits),
            Frame::Room { refuses_growth } => {
                admission.disk.on_peer_room(cx, instant, from, refuses_growth);
            }
            Frame::DeletionLimit(limit) => admission.deletions.on_report(cx, instant, from, limit),
            Frame::Health(health) => admission.health.on_report(cx, instant, from, health),
            Frame::NeededForQuorum { configured } => {
                admission.health.on_needed_for_quorum(cx, instant, from, configured);
            }
            Frame::Integrity(message) => integrity::on_message(cx, from, message, out),
            Frame::Priority { priority, is_ready } => {
                let can_lead = admission.can_lead(cx, greetings);
                self.placement.on_priority(cx, can_lead, instant, from, (priority, is_ready), out);
            }
            Frame::SnapshotChunk(chunk) => {
                self.snapshot_inbox.on_chunk(
                    cx,
                    self.checkpoints.newest(),
                    instant,
                    from,
                    chunk,
                    out,
                );
            }
            Frame::SnapshotTaken { position, seq } => {
                self.snapshot_outbox.on_taken(instant, from, position, seq, out);
            }
            Frame::SnapshotUnknown { position } => {
                self.snapshot_outbox.on_unknown(
                    cx,
                    &mut admission.stalls,
                    instant,
                    from,
                    position,
                    out,
                );
            }
        }
    }

    fn on_messages(&mut self, now: Instant, from: MemberId, messages: Vec<Message>) {
        for message in messages {
            let Some(message) =
                self.admission.disk.admit(&self.cx, &self.admission.health, message)
            else {
                continue; // Treat the message as lost.
            };
            // The connection identifies the sender, so one peer cannot vote or acknowledge for
            // another.
            if message.from == from {
                if let Body::Append { commit, .. } = message.body {
                    self.leader_commit = self.leader_commit.max(commit);
                }
                self.greetings.on_message(now, &message);
                self.cx.raft.step(now, Input::Receive(message));
            } else {
                self.frames_refused += 1;
            }
        }
    }

    // Raft's output.

    fn emit(&mut self, now: Now, output: &mut Output, out: &mut Vec<LaneOutput>) {
        // Emit the journal write first, so that no output that depends on it can overtake it.
        if let Some(write) = output.write.take() {
            self.snapshot_outbox.on_written(&write.entries);
            out.push(LaneOutput::Journal(JournalIn::Write(write)));
        }
        send_messages(std::mem::take(&mut output.messages), &self.cx.raft, out);
        for (ticket, result) in output.proposed.drain(..) {
            self.on_proposed(now.instant, ticket, result, out);
        }
        let Self { cx, admission, clients, .. } = self;
        if !output.committed.is_empty() {
            let entries = std::mem::take(&mut output.committed);
            admission.disk.on_committed(&entries);
            clients.on_committed(&entries);
            out.push(LaneOutput::Machine(MachineIn::Committed(entries)));
        }
        for (ticket, result) in output.reads.drain(..) {
            if let Proposer::LeaseConfirmation(_) = Proposer::of(ticket) {
                self.leases.on_confirmed(clients.pending_mut(), now, ticket, result.ok(), out);
            } else {
                clients.on_read_index(ticket, result, out);
            }
        }
        for (ticket, result) in output.transfers.drain(..) {
            self.membership.on_transferred(ticket, result, out);
        }
        if let Some(membership) = output.members.take() {
            cx.unreachable.retain(|peer| cx.raft.knows(*peer));
            clients.on_members(cx, &membership, out);
            self.membership.on_members(cx, now.instant, membership, out);
            integrity::announce_cluster(cx, out);
        }
        for fetch in output.fetches.drain(..) {
            out.push(LaneOutput::Journal(JournalIn::Fetch(fetch)));
        }
        self.snapshot_outbox.begin(
            cx,
            &mut admission.stalls,
            now.instant,
            &mut output.snapshots,
            out,
        );
        self.greetings.end_if_contradicted(cx, &output.events, out);
        out.extend(output.events.drain(..).map(LaneOutput::Event));
        let led_by = (cx.raft.leader(), cx.raft.hard_state().term);
        if cx.led_by != led_by {
            cx.led_by = led_by;
            clients.on_leader_changed(cx, now.instant, out);
            admission.deletions.on_leader_changed(cx);
            integrity::announce_cluster(cx, out);
        }
    }

    fn on_proposed(
        &mut self,
        now: Instant,
        ticket: Ticket,
        result: Result<Position, Refusal>,
        out: &mut Vec<LaneOutput>,
    ) {
        let Self { cx, admission, clients, leases, .. } = self;
        match (Proposer::of(ticket), result) {
            (Proposer::Client(_), Ok(at)) => clients.pending_mut().on_appended(ticket, at),
            (Proposer::Client(_), Err(refusal)) => {
                clients.on_propose_refused(cx, admission, ticket, refusal, out);
            }
            (Proposer::Forwarded(_), result) => clients.on_forward_proposed(ticket, result, out),
            (Proposer::Limits, result) => admission.limits.on_proposed(result.ok()),
            (Proposer::Leases, result) => leases.on_entry(now, result.ok().map(|at| at.index)),
            (Proposer::Alarm, _) => {}
            (Proposer::Version, Err(_)) => admission.version.on_refused(),
            (Proposer::Version | Proposer::LeaseConfirmation(_) | Proposer::StepDown, _) => {}
        }
    }
}
