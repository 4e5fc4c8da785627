//! Checks that a request fails, or stays unanswered, only for a cause on its own path and during
//! its own lifetime. The path consists of its server, that server's leader, and their link.
//!
//! `Responses` checks the errors of the state machine, and `SpaceRejections` those for space.
//!
//! Not covered: how long a server may lag. `Syncing` and `Progress` bound that.

mod refusals;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Term, Ticket};
use kvraft_raft::Refusal;
use kvraft_replica::{
    ClientRequest, Failure, ForwardRefusal, Frame, LaneId, LaneOutput, NotSent, Outcome, Reply,
};

use super::health::may_stall;
use crate::{
    checks::exemptions,
    types::{Counter, Rule, WAITING_COUNT_MAX},
    wording::{brief, plain},
    world::{Cause, Findings, Notice, Observer, SchedulerEvent, Stage, TICK, World},
};

/// A request without a response.
#[derive(Debug)]
struct Pending {
    request: ClientRequest,
    /// The earliest time of a cause that can affect the request. It precedes the arrival, because
    /// a server may have unread input.
    since: Instant,
    /// The time at which it left the fair scheduler, or `None` while it is queued there.
    started: Option<Instant>,
    /// The leader's rejection, which was checked when it was sent. A full connection counts as one.
    refusal: Option<Refusal>,
    /// Whether the server was redirecting for a stall on arrival, and so must not forward a write.
    was_stalled: bool,
    /// The receiver, term and time of the last forwarded copy, if the command can be resent.
    forwarded: Option<(MemberId, Term, Instant)>,
}

type RequestId = (MemberId, Ticket);

#[derive(Debug, Default)]
pub(crate) struct Failures {
    pending: BTreeMap<RequestId, Pending>,
    /// The frames with a pending request or its response that no server has read yet.
    unread: Vec<(RequestId, Bytes)>,
}

impl Observer for Failures {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Request { id, ticket, request, .. } if world.stage < Stage::Divergence => {
                let pending = Pending {
                    request: request.clone(),
                    since: world.ago(TICK + world.config.election_timeout / 4),
                    started: Some(world.now),
                    refusal: None,
                    forwarded: None,
                    was_stalled: is_stalled_follower(world, id),
                };
                self.pending.insert((id, ticket), pending);
            }
            Notice::Scheduler(id, _, SchedulerEvent::Submitted { ticket, is_started, .. }) => {
                let started = is_started.then_some(world.now);
                self.pending.entry((id, ticket)).and_modify(|it| it.started = started);
            }
            Notice::Scheduler(id, _, SchedulerEvent::Started(ticket)) => {
                self.pending.entry((id, ticket)).and_modify(|it| it.started = Some(world.now));
            }
            Notice::FrameSent { from, to, frame, bytes, result } => {
                self.on_frame(world, (from, to), (frame, bytes), result, out);
            }
            Notice::FrameRead { from, to, bytes } => {
                // The requests of two servers can have equal frames.
                self.unread.retain(|((id, _), it)| it != bytes || ![from, to].contains(id));
            }
            // The client may receive a large response much later.
            Notice::Stepped { id, lane: LaneId::Machine, outputs } => {
                for output in outputs {
                    if let LaneOutput::Reply(reply) = output {
                        self.on_reply(world, id, reply, out);
                    }
                }
            }
            Notice::Reply(id, reply) => self.on_reply(world, id, reply, out),
            Notice::Tick => self.check_delays(world, out),
            _ => {}
        }
    }
}

impl Failures {
    fn on_frame(
        &mut self,
        world: &World,
        (from, to): (MemberId, MemberId),
        (frame, bytes): (&Frame, &Bytes),
        result: Result<(), NotSent>,
        out: &mut Findings,
    ) {
        let id = match (frame, frame.attempt()) {
            (_, Some(attempt)) => (from, attempt.ticket),
            (
                Frame::ForwardRefused { attempt, .. }
                | Frame::ForwardLost { attempt }
                | Frame::LeaseResponse { attempt, .. }
                | Frame::ChangeDone { attempt, .. },
                _,
            ) => (to, attempt.ticket),
            _ => return,
        };
        let Some(pending) = self.pending.get_mut(&id) else { return };
        if let Frame::Forward { scope, .. } = frame {
            pending.forwarded = scope.map(|scope| (to, scope.term, world.now));
        }
        match result {
            // The request's server knows of these losses, and must handle them.
            Err(NotSent::Full) if id.0 == from => pending.refusal = Some(Refusal::Busy),
            Err(NotSent::Closed) if id.0 == from => {}
            _ => self.unread.push((id, bytes.clone())),
        }
        if matches!(frame, Frame::Forward { .. })
            && pending.was_stalled
            && pending.started > Some(world.ago(TICK))
            && is_stalled_follower(world, from)
        {
            pending.fail(world, from, "is stalled, but does not reject", out);
        }
        let Frame::ForwardRefused { reason, .. } = *frame else { return };
        let refusal = match reason {
            ForwardRefusal::Busy => Refusal::Busy,
            ForwardRefusal::TooLarge => Refusal::TooLarge,
            ForwardRefusal::Malformed => Refusal::Unsupported,
            ForwardRefusal::ChangePending { index } => Refusal::ChangePending { index },
            ForwardRefusal::Change(error) => Refusal::Change(error),
            // The request is retried.
            ForwardRefusal::NotLeader { .. }
            | ForwardRefusal::LogIncomplete
            | ForwardRefusal::TermNotCommitted => return,
        };
        if !refusals::is_justified(world, from, &pending.request, refusal) {
            pending.fail(world, from, &format!("refused ({refusal})"), out);
        }
        pending.refusal = Some(refusal);
    }

    fn on_reply(&mut self, world: &World, id: MemberId, reply: &Reply, out: &mut Findings) {
        let Some(pending) = self.pending.remove(&(id, reply.ticket)) else { return };
        let has_cause = |causes: &[Cause]| world.has_cause(id, causes, pending.since);
        let is_refused = |refusal| {
            pending.refusal == Some(refusal)
                || refusals::is_justified(world, id, &pending.request, refusal)
        };
        let is_justified = match reply.outcome {
            Outcome::Failed(Failure::NoLeader) => {
                pending.has_lost_leader(world, id, pending.since) && pending.has_waited(world, id)
            }
            Outcome::Failed(Failure::LeaderChanged) => {
                pending.has_lost_leader(world, id, pending.since)
            }
            Outcome::Unknown(Failure::LeaderChanged) => {
                pending.has_lost_leader(world, id, pending.since) || has_cause(&[Cause::Snapshot])
            }
            Outcome::Unknown(_) => false,
            Outcome::Failed(Failure::Busy) if pending.started.is_none() => {
                self.pending.iter().any(|((server, _), it)| *server == id && it.started.is_none())
            }
            Outcome::Failed(Failure::Busy) => {
                // A server that is held up may read requests before their cancellations.
                let may_overflow = world.config.waiting_count_max < WAITING_COUNT_MAX
                    && has_cause(&[Cause::Blocked, Cause::SlowDisk]);
                has_cause(&[Cause::QueueFull]) || may_overflow || is_refused(Refusal::Busy)
            }
            Outcome::Failed(Failure::TooLarge) => is_refused(Refusal::TooLarge),
            Outcome::Failed(Failure::Stalled) => pending.needs_leader() && may_stall(world, id),
            Outcome::Failed(Failure::CutOff) => pending.has_lost_leader(world, id, pending.since),
            Outcome::Failed(Failure::StateMissing) => world.servers[&id].may_lack_table(),
            Outcome::Failed(Failure::Damaged) => out.counts.add_if(
                exemptions::UNREPAIRED_DISK,
                world.had_disk_fault(id, pending.since)
                    && refusals::needs_damaged_record(world, id, &pending.request),
            ),
            Outcome::Changed(Err(refusal)) | Outcome::Transferred(Err(refusal)) => {
                is_refused(refusal)
            }
            Outcome::Failed(Failure::NoRoom)
            | Outcome::Done(_)
            | Outcome::Answered(_)
            | Outcome::Lease(_)
            | Outcome::Changed(Ok(_))
            | Outcome::Transferred(Ok(_)) => return,
        };
        if !out.counts.add_if(Counter::ErrorExplained, is_justified) {
            pending.fail(world, id, &format!("returned {} for", plain(&reply.outcome)), out);
        }
    }

    fn check_delays(&mut self, world: &World, out: &mut Findings) {
        self.pending.retain(|(id, ticket), _| world.is_pending(*id, *ticket));
        self.unread.retain(|(id, _)| self.pending.contains_key(id));
        let since = world.ago(response_time_max(world));
        for (id, pending) in &self.pending {
            let Some(started) = pending.started.filter(|at| *at < since) else { continue };
            let is_unread = self.unread.iter().any(|(unread, _)| unread == id);
            let is_justified = pending.is_held_up(world, id.0)
                || (is_unread && !pending.is_resend_due(world, id.0));
            if !out.counts.add_if(Counter::DelayExplained, is_justified) {
                let waited = world.now.since(started);
                let what = format!("has not responded for {waited:.2?} to ticket {},", id.1);
                pending.fail(world, id.0, &what, out);
            }
        }
    }
}

fn is_stalled_follower(world: &World, id: MemberId) -> bool {
    world.servers.lanes(id).is_some_and(|lanes| lanes.node.is_redirecting_for_stall())
        && !world.has_cause(id, &[Cause::Leaderless], world.ago(TICK))
}

/// The time in which a request is answered if nothing holds it up. It allows for forwarding, two
/// rounds of replication, a retry, and the interval at which lagging is sampled.
fn response_time_max(world: &World) -> Duration {
    world.frame_delay_max() * 8 + world.config.heartbeat_interval * 2 + TICK * 4
}

impl Pending {
    fn needs_leader(&self) -> bool {
        !matches!(self.request, ClientRequest::Query { linearizable: false, .. })
    }

    /// Whether the server's leader has changed, was unable to serve, or was hard to reach.
    fn has_lost_leader(&self, world: &World, id: MemberId, since: Instant) -> bool {
        let is_lost = |leader| {
            world.has_cause(id, &[Cause::Link(leader)], since)
                || world.has_cause(leader, &[Cause::Leaderless, Cause::Down], since)
        };
        // A leader does not serve a removed member.
        let own = [Cause::Leaderless, Cause::Blocked, Cause::SlowDisk, Cause::Reconfiguring];
        self.needs_leader()
            && (world.has_cause(id, &own, since)
                || world.raft_views(id)[1].leader.into_iter().any(is_lost))
    }

    /// Whether the request's wait for a leader may have timed out, allowing for 10 % clock drift.
    fn has_waited(&self, world: &World, id: MemberId) -> bool {
        self.started <= Some(world.ago(world.open_options(id, 0).node.parked_time_max * 9 / 10))
            || world.has_cause(id, &[Cause::Blocked], self.since)
    }

    /// Whether a reconnect or a new term has shown that the last copy may be lost.
    fn is_resend_due(&self, world: &World, id: MemberId) -> bool {
        self.forwarded.is_some_and(|(leader, term, sent_at)| {
            let has_reconnected =
                !world.is_settled_link(id, leader, world.now.since(sent_at + TICK));
            has_reconnected || world.raft_views(id)[1].term > term
        })
    }

    fn is_held_up(&self, world: &World, id: MemberId) -> bool {
        use Cause::{Blocked, Damage, Down, Lagging, Leaderless, Link, Reading, Snapshot};
        let since = world.ago(response_time_max(world));
        let is_slow = |id| world.has_cause(id, &[Blocked, Reading, Lagging, Snapshot], since);
        // Resending a lost message and detecting a lost leader each take a timeout.
        let earlier = world.ago(response_time_max(world) + world.config.election_timeout * 5 / 2);
        let lacks_quorum = |leader| {
            let faults = [Down, Blocked, Reading, Leaderless, Damage, Link(leader)];
            !world.ledger.members_of(leader).1.is_quorum(|it| !world.has_cause(it, &faults, since))
        };
        let leader = world.raft_views(id)[1].leader;
        is_slow(id)
            || self.has_lost_leader(world, id, earlier)
            || (self.needs_leader() && leader.is_some_and(|it| is_slow(it) || lacks_quorum(it)))
            || (world.has_cause(id, &[Damage], since) && world.servers[&id].has_read_bad_record())
    }

    fn fail(&self, world: &World, id: MemberId, what: &str, out: &mut Findings) {
        let request = brief(&self.request);
        let causes = world.describe_causes(id);
        let detail = format!("server {id} {what} {request}; {causes}; {}", world.describe());
        out.fail(Rule::FailureHasACause, detail);
    }
}
