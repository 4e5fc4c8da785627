//! Makes wrong decisions on reads, leases, discards and memory, to test that the checks detect them.

use std::time::Duration;

use kvraft_base::{
    Entry, EntryKind, Index, Instant, LeaseId, MemberId, Position, Term, Ticket, Write, Writer,
};
use kvraft_kv::{Command, LeaseTime, Origin, Query, Request, RequestError, Versions};
use kvraft_raft::{Body, LeaseReads, Message, Status};
use kvraft_replica::{
    ClientRequest, Fatal, Frame, IntegrityEvent, LaneId, LaneOutput, LeaseRequest, MachineIn,
    Outcome, Reply,
};

use super::{Fixture, plain, write};
use crate::{
    checks::{
        api::{lease_timers::LeaseTimers, responses::Responses},
        consensus::confirmations::Confirmations,
        limits::admission::Admission,
        storage::grants::Grants,
    },
    plan::Plan,
    types::{ClusterConfig, Rule},
    world::{AdmissionEvent, AdmissionReport, AdmissionStep, Notice, Stage, World},
};

const LEADER: MemberId = MemberId(1);
const FOLLOWER: MemberId = MemberId(2);
const TICKET: Ticket = Ticket(1);
const LEASE: LeaseId = LeaseId(7);

impl Fixture {
    fn for_decisions(lease: Option<LeaseReads>) -> Self {
        let election_timeout = Duration::from_secs(1);
        let config = ClusterConfig { lease, election_timeout, ..ClusterConfig::plain() };
        let mut world = World::new(0, config, Plan::default());
        world.add_observer(Box::<Confirmations>::default());
        world.add_observer(Box::<LeaseTimers>::default());
        world.add_observer(Box::<Grants>::default());
        world.add_observer(Box::<Admission>::default());
        let mut scene = Self { world, active: plain(&[1, 2, 3]) };
        scene.commit(0, 0);
        scene
    }

    fn advance_ms(&mut self, time_ms: u64) {
        self.world.now = self.world.now + Duration::from_millis(time_ms);
    }

    fn publish_message(&self, from: MemberId, term: u64, body: Body) {
        let to = if from == LEADER { FOLLOWER } else { LEADER };
        self.world.publish(&Notice::Message(&Message { from, to, term: Term(term), body }));
    }

    fn confirm_round(&self, round: u64) {
        let none = Index::ZERO;
        self.publish_message(LEADER, 1, Body::Heartbeat { round, commit: none });
        let answer =
            Body::HeartbeatAnswer { round, received: none, last: none, matched: Position::ZERO };
        self.publish_message(FOLLOWER, 1, answer);
    }

    /// A request arrives after one heartbeat round. With `is_confirmed`, another round follows.
    fn after_request(request: &ClientRequest, is_confirmed: bool) -> Self {
        let mut scene = Self::for_decisions(None);
        scene.confirm_round(1);
        scene.advance_ms(1);
        scene.world.publish(&Notice::Request {
            id: LEADER,
            ticket: TICKET,
            request,
            operation: None,
        });
        if is_confirmed {
            scene.confirm_round(2);
        }
        scene.commit(0, 0);
        scene
    }

    /// The leader appends and commits a command, while it has applied the log up to `applied`.
    fn commit_command(&mut self, request: Request, applied: u64) {
        let index = self.world.ledger.end().next();
        let payload = Command::new(Origin::default(), 0, request).encode();
        let entries = vec![Entry::new(Term(1), index, EntryKind::Command, payload)];
        let write = Write { entries, ..write(index.0, 1, None) };
        let status = Status { applied: Index(applied), ..self.status(1, index.0, applied) };
        self.world.record_turn(&status, None, &[&write]);
        self.world.record_commit(LEADER, &write.entries);
    }

    /// Sends a message about a discard, in round 1.
    fn publish_discard(&self, from: MemberId, to: MemberId, kind: u8) {
        let mut writer = Writer::new();
        writer.u8(kind).u64(1).u64(1);
        let bytes = &writer.finish();
        let frame = &Frame::Integrity(bytes.clone());
        self.world.publish(&Notice::FrameSent { from, to, frame, bytes, result: Ok(()) });
    }

    #[track_caller]
    fn assert_verdict(&mut self, is_correct: bool, check: Rule) {
        self.world.publish(&Notice::Stage(Stage::Verdict));
        self.assert_fails((!is_correct).then_some(check));
    }
}

#[test]
fn read_needs_a_heartbeat_round_after_its_arrival() {
    for is_confirmed in [false, true] {
        let query = Box::new(Query::Leases);
        let request = ClientRequest::Query { query: query.clone(), linearizable: true };
        let mut scene = Fixture::after_request(&request, is_confirmed);
        let outputs =
            &[LaneOutput::Machine(MachineIn::Query { ticket: TICKET, at: Index(1), query })];
        scene.world.publish(&Notice::Stepped { id: LEADER, lane: LaneId::Node, outputs });
        scene.assert_verdict(is_confirmed, Rule::Linearizable);
    }
}

#[test]
fn wrongly_denied_read_violates_the_check_of_permissions() {
    let mut scene = Fixture::new();
    scene.world.add_observer(Box::<Responses>::default());
    let request = &ClientRequest::Query { query: Box::new(Query::Leases), linearizable: false };
    scene.world.publish(&Notice::Request { id: LEADER, ticket: TICKET, request, operation: None });
    let outcome = Outcome::Answered(Err(RequestError::PermissionDenied));
    let reply = Reply { ticket: TICKET, outcome, index: Index::ZERO };
    scene.world.publish(&Notice::Reply(LEADER, &reply));
    scene.assert_fails(Rule::RightsHold);
}

#[test]
fn keep_alive_needs_a_heartbeat_round_after_its_arrival() {
    for is_confirmed in [false, true] {
        let request = ClientRequest::Lease(LeaseRequest { lease: LEASE, renew: true });
        let mut scene = Fixture::after_request(&request, is_confirmed);
        let outcome = Outcome::Lease(Some(LeaseTime::full(10)));
        let reply = Reply { ticket: TICKET, outcome, index: Index::ZERO };
        scene.world.publish(&Notice::Reply(LEADER, &reply));
        scene.assert_verdict(is_confirmed, Rule::LeaseLivesItsTime);
    }
}

const READ_LEASE: Option<LeaseReads> =
    Some(LeaseReads { drift_ppm_max: 100_000, margin: Duration::ZERO });

#[test]
fn read_lease_ends_with_its_duration_a_pause_or_a_transfer() {
    for (until_ms, pause_ms, has_successor, is_correct) in [
        (900, 1, false, true),
        (901, 1, false, false),
        (900, 800, false, false),
        (900, 1, true, false),
    ] {
        let mut scene = Fixture::for_decisions(READ_LEASE);
        scene.confirm_round(1);
        scene.advance_ms(pause_ms);
        if has_successor {
            scene.publish_message(LEADER, 1, Body::TimeoutNow);
        }
        let lease_until = Some(Instant::ZERO + Duration::from_millis(until_ms));
        let status = Status { lease_until, ..scene.status(1, 0, 0) };
        scene.world.record_turn(&status, None, &[]);
        scene.assert_verdict(is_correct, Rule::Linearizable);
    }
}

#[test]
fn vote_waits_for_the_read_lease() {
    for (time_ms, is_correct) in [(999, false), (1_000, true)] {
        let mut scene = Fixture::for_decisions(READ_LEASE);
        scene.confirm_round(1);
        scene.advance_ms(time_ms);
        scene.publish_message(FOLLOWER, 2, Body::VoteAnswer { granted: true });
        scene.assert_verdict(is_correct, Rule::Linearizable);
    }
}

#[test]
fn expiry_needs_the_drift_allowance_and_an_applied_grant() {
    for (time_ms, applied, is_correct) in
        [(11_999, 2, false), (12_000, 2, true), (12_000, 1, false)]
    {
        let mut scene = Fixture::for_decisions(READ_LEASE);
        scene.commit_command(Request::RaiseVersion { version: Versions::OF_BUILD.newest }, 0);
        scene.commit_command(Request::GrantLease { lease: LEASE, ttl_s: 10 }, 0);
        scene.advance_ms(time_ms);
        scene.commit_command(Request::TendLeases { left: Vec::new(), ended: vec![LEASE] }, applied);
        scene.assert_verdict(is_correct, Rule::LeaseLivesItsTime);
    }
}

#[test]
fn discard_needs_a_quorum_that_has_verified_since_the_request() {
    for (last_peer, pass_ms, is_correct) in [(3, 5, true), (3, 6, false), (2, 5, false)] {
        let mut scene = Fixture::for_decisions(None);
        scene.advance_ms(10);
        for peer in (2..=last_peer).map(MemberId) {
            scene.publish_discard(LEADER, peer, 7);
            scene.advance_ms(5);
            let pass = IntegrityEvent::PassFinished {
                size_bytes: 1,
                took: Duration::from_millis(pass_ms),
            };
            scene.world.publish(&Notice::Integrity(peer, &pass));
            scene.publish_discard(peer, LEADER, 8);
        }
        scene.world.publish(&Notice::Exiting(LEADER, &Fatal::TableDiscarded));
        scene.assert_verdict(is_correct, Rule::Recovery);
    }
}

#[test]
fn requests_fill_the_pool_and_then_the_queue() {
    use AdmissionEvent::{Granted, Queued, Rejected};
    for (decisions, is_correct) in [
        (&[Granted, Queued, Rejected][..], true),
        (&[Granted, Queued, Queued][..], false),
        (&[Granted, Granted][..], false),
        (&[Granted, Rejected][..], false),
    ] {
        let mut scene = Fixture::for_decisions(None);
        scene.world.waiting_size_bytes = Some(3_000);
        for (decision, ticket) in decisions.iter().zip((1..).map(Ticket)) {
            for event in [AdmissionEvent::Demanded(AdmissionStep::Admit, 0), *decision] {
                scene.world.report(&AdmissionReport(LEADER, ticket, event));
            }
        }
        scene.assert_verdict(is_correct, Rule::Progress);
    }
}
