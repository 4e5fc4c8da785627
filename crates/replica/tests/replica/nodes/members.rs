//! Tests membership changes and leadership transfers requested through any server: the responses to
//! clients, and the behaviour of removed members.

use std::time::Duration;

use kvraft_base::{DecodeError, Entry, EntryKind, Index, MemberId, MemberInfo, Members, Ticket};
use kvraft_raft::{Body, Change, ChangeError, Event, Membership, Refusal, RoleName, TransferError};
use kvraft_replica::{
    Attempt, ClientRequest, Failure, Frame, NodeIn, NotSent, Outcome, RepairIn, TableIn,
};

use crate::harness::{A, B, C, D, NodeGroup as Group, SECOND, Sent, frame_from, incarnation};

const E: MemberId = MemberId(5);

fn learner(id: MemberId, promote: bool) -> Change {
    Change::AddLearner {
        id,
        info: MemberInfo { name: "new".into(), ..MemberInfo::default() },
        promote,
    }
}

/// The configuration with which a joining server is formatted: the newest one, with itself as a
/// learner.
fn joining(group: &Group, id: MemberId) -> Members {
    let mut draft = group.status(A).membership.members.draft();
    draft.voters.remove(&id);
    draft.learners.insert(id, false);
    draft.id_max = draft.id_max.max(id);
    draft.finish().expect("one more learner")
}

fn changed(group: &Group, ticket: Ticket) -> Result<Membership, Refusal> {
    match group.reply(ticket) {
        Some(Outcome::Changed(result)) => result.clone(),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn make_change(group: &mut Group, at: MemberId, changes: Vec<Change>) {
    let ticket = group.change_and_settle(at, changes);
    changed(group, ticket).expect("the change is accepted");
}

fn grow_by(group: &mut Group, at: MemberId, id: MemberId) {
    make_change(group, at, vec![learner(id, true)]);
    let bootstrap = joining(group, id);
    group.start(id, &bootstrap);
    group.advance(SECOND);
}

/// A group grows to five through requests to the leader and to a follower. Both joiners receive the
/// log from its start.
#[test]
fn a_group_grows_and_shrinks() {
    let mut group = Group::led_by_a();
    group.assert_put_succeeds(A);
    grow_by(&mut group, A, D);
    grow_by(&mut group, B, E);
    for id in [A, B, C, D, E] {
        assert_eq!(group.members(id), "(1 2 3 4 5)");
        let reported = group.last_reported(id);
        assert!(reported.committed && reported.members.contains(E), "{id} {reported:?}");
    }
    assert_eq!(group.status(E).applied, group.status(A).commit);
    group.assert_put_succeeds(E);

    let ticket =
        group.change_and_settle(E, vec![Change::Remove { id: B }, Change::Remove { id: C }]);
    let over = changed(&group, ticket).unwrap();
    assert_eq!(over.members.to_string(), "(1 4 5)");
    assert!(over.committed);
    assert_eq!(group.nodes[&E].waiting_count(), 0);
    group.advance(SECOND * 3);
    let mut removed: Vec<MemberId> = group.removed.iter().map(|(id, _)| *id).collect();
    removed.sort();
    assert_eq!(removed, [B, C]);
    assert_eq!(group.removed[0].1, over.index);
    group.assert_put_succeeds(D);
}

/// The leader's rejection reaches the client at any server. The error for a reused id includes the
/// highest id, so that the client can try another.
#[test]
fn rejected_change_is_reported_through_any_server() {
    let mut group = Group::led_by_a();
    let refusal = |group: &mut Group, changes: Vec<Change>| {
        let tickets = [A, B].map(|id| group.change(id, changes.clone()));
        group.settle();
        let [a, b] = tickets.map(|ticket| changed(group, ticket).unwrap_err());
        assert_eq!(a, b);
        a
    };
    let error = refusal(&mut group, Vec::new());
    assert_eq!(error, Refusal::Change(ChangeError::Empty));
    let error = refusal(&mut group, vec![learner(B, true)]);
    assert_eq!(error, Refusal::Change(ChangeError::AlreadyMember(B)));
    let error = refusal(&mut group, vec![Change::Remove { id: E }]);
    assert_eq!(error, Refusal::Change(ChangeError::UnknownMember(E)));
    let crowd = |count: u64| (10..10 + count).map(|id| learner(MemberId(id), false)).collect();
    let error = refusal(&mut group, crowd(31));
    assert_eq!(error, Refusal::Change(ChangeError::TooMany(31)));
    let error = refusal(&mut group, crowd(30));
    assert!(matches!(error, Refusal::Change(ChangeError::Impossible(_))), "{error:?}");
    let everyone = [A, B, C].map(|id| Change::Remove { id }).to_vec();
    let error = refusal(&mut group, everyone);
    assert!(matches!(error, Refusal::Change(ChangeError::Impossible(_))), "{error:?}");

    make_change(&mut group, B, vec![Change::Remove { id: C }]);
    let error = refusal(&mut group, vec![learner(C, true)]);
    let reused = ChangeError::IdReused { id: C, id_max: C };
    assert_eq!(error, Refusal::Change(reused));
}

/// A second change is rejected while the first is pending. The first gets its response only on
/// completion.
#[test]
fn one_change_at_a_time() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| !answers_appends(sent));
    let first = group.change(A, vec![learner(D, false)]);
    let second = group.change_and_settle(B, vec![learner(E, false)]);
    assert!(group.reply(first).is_none());
    let pending = changed(&group, second).unwrap_err();
    assert!(matches!(pending, Refusal::ChangePending { .. }), "{pending:?}");
    group.heal();
    group.advance(SECOND / 2);
    assert_eq!(changed(&group, first).unwrap().members.to_string(), "(1 2 3) learners (4)");
}

fn has_message(sent: &Sent, is_wanted: impl Fn(&Body) -> bool) -> bool {
    matches!(&sent.frame, Frame::Raft(messages) if messages.iter().any(|it| is_wanted(&it.body)))
}

fn answers_appends(sent: &Sent) -> bool {
    has_message(sent, |body| {
        matches!(body, Body::AppendAnswer { .. } | Body::HeartbeatAnswer { .. })
    })
}

/// If the leader is lost during a change, the client gets an unknown outcome, on both leader and
/// follower.
#[test]
fn leader_loss_ends_a_change_as_unknown() {
    for asked in [A, B] {
        let mut group = Group::led_by_a();
        group.pass = Box::new(|sent| !sent.is_raft());
        let ticket = group.change_and_settle(asked, vec![learner(D, false)]);
        assert!(group.reply(ticket).is_none());
        group.advance(SECOND);
        assert!(!group.leads(A), "A has lost its quorum");
        assert!(group.is_unknown(ticket), "{:?}", group.reply(ticket));
        assert_eq!(group.nodes[&asked].waiting_count(), 0);
    }
}

/// While a leader is paused, a new leader overwrites its change with another. On learning this, the
/// old leader drops the change and reports it as lost, never as successful.
#[test]
fn overwritten_change_is_reported_as_lost() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| sent.from != A);
    let ticket = group.change_and_settle(B, vec![learner(D, false)]);
    assert_eq!(group.members(A), "(1 2 3) learners (4)");
    let still = group.nodes.remove(&A).unwrap();
    group.advance(SECOND * 3);
    let leader = if group.leads(B) { B } else { C };
    assert!(group.leads(leader));
    assert!(group.is_unknown(ticket), "{:?}", group.reply(ticket));
    let other = group.change_and_settle(leader, vec![learner(E, false)]);
    changed(&group, other).unwrap();
    group.nodes.insert(A, still);
    group.heal();
    group.sent.clear();
    group.input_and_settle(leader, vec![NodeIn::Disconnected(A), NodeIn::Connected(A)]);
    assert_eq!(group.members(A), "(1 2 3) learners (5)");
    let of_a = group.sent.iter().filter(|sent| sent.from == A && sent.frame.attempt().is_none());
    let about: Vec<&Frame> =
        of_a.map(|sent| &sent.frame).filter(|frame| !matches!(frame, Frame::Raft(_))).collect();
    assert!(matches!(about[..], [Frame::ForwardLost { .. }]), "{about:?}");
}

/// If the leader fails during a joint configuration, the next leader completes the transition.
#[test]
fn next_leader_leaves_the_joint_configuration() {
    let mut group = Group::led_by_a();
    for id in [D, E] {
        grow_by(&mut group, A, id);
    }
    // The joint configuration is committed, but the entry that leaves it reaches no follower.
    group.pass = Box::new(|sent| !has_config(sent) || sent.from != A);
    let ticket =
        group.change_and_settle(B, vec![Change::Demote { id: D }, Change::Demote { id: E }]);
    assert_eq!(group.members(A), "(1 2 3)&(1 2 3 4 5) learners (4 5)");
    group.isolate(A);
    group.advance(SECOND * 4);
    assert!(group.is_unknown(ticket), "{:?}", group.reply(ticket));
    group.heal();
    group.advance(SECOND * 4);
    let texts = [A, B, C, D, E].map(|id| group.members(id));
    assert!(texts.iter().all(|text| *text == texts[0] && !text.contains('&')), "{texts:?}");
}

fn has_config(sent: &Sent) -> bool {
    let is_config = |entry: &Entry| entry.kind == EntryKind::Config;
    has_message(
        sent,
        |body| matches!(body, Body::Append { entries, .. } if entries.iter().any(is_config)),
    )
}

/// A leader that removes itself responds, transfers leadership and then exits. No election timeout
/// is needed.
#[test]
fn removed_leader_responds_and_transfers_leadership() {
    for asked in [A, B] {
        let mut group = Group::led_by_a();
        let ticket = group.change_and_settle(asked, vec![Change::Remove { id: A }]);
        assert_eq!(changed(&group, ticket).unwrap().members.to_string(), "(2 3)");
        assert!(group.removed.is_empty(), "the exit is delayed");
        group.advance(Duration::from_millis(500));
        assert!(group.leads(B) || group.leads(C), "handed over at once");
        group.advance(SECOND * 2);
        assert_eq!(group.removed.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [A]);
        group.assert_put_succeeds(C);
    }
}

#[test]
fn removed_follower_responds_before_it_exits() {
    let mut group = Group::led_by_a();
    let ticket = group.change_and_settle(C, vec![Change::Remove { id: C }]);
    assert_eq!(changed(&group, ticket).unwrap().members.to_string(), "(1 2)");
    assert!(group.removed.is_empty());
    assert_eq!(
        group.last_reported(C).members.to_string(),
        "(1 2)",
        "the change is reported to the transport"
    );
    group.advance(SECOND * 2);
    assert_eq!(group.removed.len(), 1);
}

/// A joiner that replays configurations from before its addition does not consider itself removed.
/// It does not pass them to the transport, whose peer list is newer.
#[test]
fn joiner_ignores_configurations_before_its_addition() {
    let mut group = Group::led_by_a();
    for id in [D, E] {
        grow_by(&mut group, A, id);
    }
    make_change(&mut group, A, vec![Change::Remove { id: B }]);
    let f = MemberId(6);
    make_change(&mut group, A, vec![learner(f, false)]);
    let bootstrap = joining(&group, f);
    // The log arrives in small parts, so the joiner's active configuration is sometimes an old one.
    group.pass = Box::new(move |sent| sent.to != f || !sent.is_raft());
    group.start(f, &bootstrap);
    assert_eq!(*group.last_reported(f).members, bootstrap, "reported in the first turn");
    let log: Vec<_> = group.written.iter().filter(|((id, _), _)| *id == A).collect();
    let log: Vec<_> = log.into_iter().map(|(_, entry)| entry.clone()).collect();
    let term = group.status(A).term;
    let mut prev = kvraft_base::Position::ZERO;
    let mut was_behind = false;
    for entry in log {
        let next = entry.position();
        let body = Body::Append { prev, commit: next.index, entries: vec![entry] };
        let message = kvraft_raft::Message { from: A, to: f, term, body };
        group.input_and_settle(f, vec![frame_from(A, &Frame::Raft(vec![message]))]);
        was_behind |= !group.status(f).membership.members.contains(f);
        assert!(group.last_reported(f).members.contains(f), "{:?}", group.last_reported(f));
        prev = next;
    }
    assert!(was_behind);
    group.heal();
    group.advance(SECOND * 3);
    assert!(group.removed.iter().all(|(id, _)| *id == B), "{:?}", group.removed);
    assert_eq!(group.members(f), "(1 3 4 5) learners (6)");
    assert_eq!(group.status(f).role, RoleName::Follower);
}

#[test]
fn joiner_is_passive_until_it_is_added() {
    let mut group = Group::led_by_a();
    let bootstrap = joining(&group, D);
    group.start(D, &bootstrap);
    group.sent.clear();
    group.advance(SECOND * 5);
    assert!(group.sent.iter().all(|sent| sent.from != D));
}

/// Only the leader accepts transfer requests, and the error for an ineligible target names it.
#[test]
fn only_the_leader_transfers_leadership() {
    let mut group = Group::led_by_a();
    let transfer = |to| ClientRequest::Transfer { to };
    let elsewhere = group.request(B, transfer(Some(B)));
    let refused = group.reply(elsewhere);
    let not_here = Refusal::NotLeader { leader: Some(A) };
    assert!(matches!(refused, Some(Outcome::Transferred(Err(why))) if *why == not_here));
    let stranger = group.request(A, transfer(Some(E)));
    let refused = group.reply(stranger);
    let no_voter = Refusal::Transfer(TransferError::NotAVoter(E));
    assert!(matches!(refused, Some(Outcome::Transferred(Err(why))) if *why == no_voter));
    let ticket = group.request(A, transfer(Some(C)));
    group.settle();
    group.advance(Duration::from_millis(50));
    assert!(matches!(group.reply(ticket), Some(Outcome::Transferred(Ok(C)))));
    assert!(group.follows(A, C) && group.follows(B, C));
    let done = |event: &Event| matches!(event, Event::TransferDone { to: C });
    assert!(group.events.iter().any(|(id, event)| *id == A && done(event)));
}

/// A change that reached a former leader, or was never sent, is forwarded again. Each attempt is
/// sent once.
#[test]
fn a_refused_change_waits_for_the_next_leader() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| !sent.is_raft());
    group.advance(SECOND);
    assert!(!group.leads(A) && group.follows(B, A));
    let ticket = group.change_and_settle(B, vec![learner(D, false)]);
    assert!(group.reply(ticket).is_none(), "{:?}", group.reply(ticket));
    group.heal();
    group.advance(SECOND * 3);
    assert_eq!(changed(&group, ticket).unwrap().members.to_string(), "(1 2 3) learners (4)");
}

/// Responses for another incarnation or attempt, or from another server, are ignored. A
/// `ChangeDone` response never makes a command succeed.
#[test]
fn mismatched_change_responses_are_ignored() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| sent.to != A);
    let change = group.change(B, vec![learner(D, false)]);
    let put = group.put(B);
    group.settle();
    let attempts: Vec<Attempt> =
        group.sent.iter().filter_map(|sent| sent.frame.attempt()).collect();
    let [change_attempt, put_attempt] = attempts[..] else { panic!("{attempts:?}") };
    let members = Members::new([A, B, C]).unwrap();
    let done = |attempt| Frame::ChangeDone { attempt, index: Index(9), members: members.clone() };
    let strange = [
        (A, Attempt { incarnation: incarnation(C), ..change_attempt }),
        (A, Attempt { number: 77, ..change_attempt }),
        (C, change_attempt),
    ];
    for (from, attempt) in strange {
        group.input(B, vec![frame_from(from, &done(attempt))]);
    }
    assert!(group.reply(change).is_none());
    group.input(B, vec![frame_from(A, &done(put_attempt))]);
    assert!(group.is_unknown(put));
    group.input(B, vec![frame_from(A, &done(change_attempt))]);
    assert_eq!(changed(&group, change).unwrap().index, Index(9));
}

/// A change that could not be sent fails as busy if the queue was full, and is retried if the
/// connection was closed.
#[test]
fn an_undelivered_change_has_had_no_effect() {
    let mut group = Group::led_by_a();
    let tickets = [(D, NotSent::Full), (E, NotSent::Closed)].map(|(id, error)| {
        group.send_error = Some(error);
        group.change(B, vec![learner(id, false)])
    });
    group.send_error = None;
    group.settle();
    assert_eq!(group.failure(tickets[0]), Some(Failure::Busy));
    group.advance(Duration::from_millis(50));
    changed(&group, tickets[1]).unwrap();
}

#[test]
fn disconnects_of_non_members_are_not_tracked() {
    let mut group = Group::led_by_a();
    group.input(B, vec![NodeIn::Disconnected(C), NodeIn::Disconnected(E)]);
    assert_eq!(*group.nodes[&B].unreachable(), [C].into());
    make_change(&mut group, A, vec![Change::Remove { id: C }]);
    group.settle();
    assert_eq!(*group.nodes[&B].unreachable(), [].into());
}

/// A frame with more changes than the limit is rejected during decoding, because comparing them
/// pairwise would be slow.
#[test]
fn a_frame_of_too_many_changes_is_refused() {
    let attempt = Attempt { incarnation: 1, ticket: Ticket(2), number: 3 };
    let decode = |count: u64| {
        let changes = (1..=count).map(|id| Change::Remove { id: MemberId(id) }).collect();
        Frame::decode(Frame::ForwardChange { attempt, changes }.encode())
    };
    assert!(decode(30).is_ok());
    let error = decode(31).map(drop).unwrap_err();
    assert!(matches!(error, DecodeError::TooLarge { value: 31, limit: 30, .. }), "{error}");
}

/// Starts a change on A that stays uncommitted, because `needed` receives no entries.
fn with_pending_change(changes: Vec<Change>, needed: MemberId) -> Group {
    let mut group = Group::led_by_a();
    group.pass = Box::new(move |sent| {
        sent.to != needed || !has_message(sent, |body| matches!(body, Body::Append { .. }))
    });
    group.change_and_settle(A, changes);
    assert!(!group.status(B).membership.committed);
    group
}

#[track_caller]
fn assert_table_stall_transfers_leadership(group: &mut Group, to: MemberId) {
    group.input(A, vec![NodeIn::CheckpointStarted { index: Index(1), size_bytes: 0 }]);
    group.advance(SECOND * 12);
    assert!(group.events.contains(&(A, Event::TransferBegun { to })));
    assert!(group.leads(to));
}

#[test]
fn only_a_stall_transfers_leadership_to_an_outgoing_voter() {
    let add = Change::AddVoter { id: D, info: MemberInfo::default() };
    let changes = vec![add, Change::Remove { id: B }, Change::Remove { id: C }];
    let mut group = with_pending_change(changes, D);
    let bootstrap = joining(&group, D);
    group.start(D, &bootstrap);
    let ticket = group.request(A, ClientRequest::Transfer { to: Some(B) });
    let refusal = Refusal::from(TransferError::NotAVoter(B));
    assert!(matches!(group.reply(ticket), Some(Outcome::Transferred(Err(it))) if *it == refusal));
    assert_table_stall_transfers_leadership(&mut group, B);
}

#[test]
fn stalled_leader_transfers_leadership_during_its_removal() {
    let mut group = with_pending_change(vec![Change::Remove { id: A }], C);
    assert_table_stall_transfers_leadership(&mut group, B);
}

#[test]
fn leader_may_request_repairs_during_its_removal() {
    let mut group = with_pending_change(vec![Change::Remove { id: A }], C);
    group.table.clear();
    let request = Frame::Integrity("request".into());
    group.input(B, vec![frame_from(A, &request), frame_from(E, &request)]);
    assert!(matches!(group.table[..], [TableIn::Repair(RepairIn::Message { from: A, .. })]));
}
