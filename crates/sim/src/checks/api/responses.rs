//! Compares every response of every server with the model, as the server sends it.
//!
//! Invariants:
//! - a write gets the model's result for its entry. It is in the log at most once, and never if it
//!   was reported as failed;
//! - a read gets the model's answer at the index that the server names. For a linearizable read,
//!   that answer reflects everything that was committed when the request arrived.

use std::{collections::BTreeMap, fmt::Debug};

use kvraft_base::{EntryKind, Index, Instant, MemberId, Ticket};
use kvraft_history::OpName;
use kvraft_kv::{
    Action, AlarmKind, Answer, Command, LeaseTime, Query, RESULT_SIZE_BYTES_MAX, Request,
    RequestError, Response, ResponseOp,
};
use kvraft_replica::{ClientRequest, LeaseRequest, Outcome, Reply};

use super::history::{check_order, describe_named};
use crate::{
    checks::{liveness::progress::round_time, storage::contents::contrast},
    model::{Effect, WriteResult},
    types::{Counter, Rule, Violation},
    wording::{brief, debug_text, plain},
    world::{Findings, Notice, Observer, Stage, World},
};

/// The bytes that a pair adds to a page besides its encoding.
const PAIR_OVERHEAD_BYTES: usize = 128;

/// A request that has reached a server.
#[derive(Debug)]
struct Received {
    request: ClientRequest,
    operation: Option<OpName>,
    /// The end of the committed log on arrival.
    floor: Index,
    /// The request's entry, once it is committed.
    entry: Option<Index>,
    is_answered: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Responses {
    received: BTreeMap<(MemberId, Ticket), Received>,
    /// The index at which each operation of the history took effect.
    executed: BTreeMap<OpName, Index>,
    /// The first wrong read of the history, and the time at which its client has the response. Only
    /// then can the history show which write it has missed.
    wrong_read: Option<(OpName, Violation, Instant)>,
}

impl Observer for Responses {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Request { id, ticket, request, operation } => {
                let request = request.clone();
                let floor = world.ledger.end();
                let received =
                    Received { request, operation, floor, entry: None, is_answered: false };
                self.received.insert((id, ticket), received);
            }
            Notice::Committed(index) => self.on_committed(world, index, out),
            Notice::Tick | Notice::Stage(Stage::Verdict) => {
                let is_due = |(.., at): &mut (_, _, Instant)| {
                    *at <= world.now || world.stage == Stage::Verdict
                };
                if let Some((name, violation, _)) = self.wrong_read.take_if(is_due) {
                    check_order(&world.history, out);
                    out.blame(violation, [name]);
                }
            }
            // An unknown outcome may be followed by a definite one, because `Node` and
            // `MachineLane` respond independently.
            Notice::Reply(_, Reply { outcome: Outcome::Unknown(_), .. }) => {}
            Notice::Reply(id, reply) if world.stage < Stage::Divergence => {
                self.on_reply(world, id, reply, out)
            }
            _ => {}
        }
    }
}

impl Responses {
    fn on_committed(&mut self, world: &World, index: Index, out: &mut Findings) {
        let Some(effect) = world.ledger.model.effect(index) else {
            if world.ledger.committed_entry(index).is_some_and(|it| it.kind == EntryKind::Command) {
                out.fail(Rule::Recovery, format!("cannot decode entry {index}"));
            }
            return;
        };
        count(effect, out);
        let Command { origin, request, .. } = &effect.command;
        let received = self.received.get_mut(&(origin.member, origin.ticket));
        let is_sent = |it: &&mut Received| match &it.request {
            ClientRequest::Propose(sent) => {
                Command::decode(sent.clone()).is_ok_and(|it| it.request == *request)
            }
            _ => false,
        };
        let Some(received) = received.filter(is_sent) else {
            let is_of_leader = match request {
                Request::RaiseVersion { .. }
                | Request::TendLeases { .. }
                | Request::SetLimits(_) => true,
                Request::SetAlarm { alarm, .. } => {
                    alarm.kind == AlarmKind::Corrupt && world.stage >= Stage::Divergence
                }
                _ => false,
            };
            if !is_of_leader {
                out.fail(
                    Rule::Linearizable,
                    format!("entry {index} has {}, but no client sent it", plain(&origin)),
                );
            }
            return;
        };
        let name = received.operation;
        let what = || describe(world, received.operation, request);
        if let Some(first) = received.entry {
            let detail =
                format!("one attempt of {} is in the log at {first} and at {index}", what());
            out.blame(Violation::new(Rule::ExactlyOnce, detail), name);
        } else if received.is_answered {
            let detail = format!(
                "{}: an attempt was reported as failed, but is committed at {index}",
                what()
            );
            out.blame(Violation::new(Rule::FailedIsHonest, detail), name);
        } else if let Some(name) = name
            && effect.writes_keys()
            && let Some(first) = self.executed.insert(name, index)
        {
            let detail =
                format!("{} was applied twice, as entry {first} and entry {index}", what());
            out.blame(Violation::new(Rule::ExactlyOnce, detail), [name]);
        }
        received.entry = Some(index);
    }

    fn on_reply(&mut self, world: &World, id: MemberId, reply: &Reply, out: &mut Findings) {
        let Some(received) = self.received.get_mut(&(id, reply.ticket)) else {
            return out.fail(
                Rule::ExactlyOnce,
                format!("server {id} responds to no request: {}", brief(reply)),
            );
        };
        if std::mem::replace(&mut received.is_answered, true) {
            return out.fail(
                Rule::ExactlyOnce,
                format!("server {id} responded twice to ticket {}", reply.ticket),
            );
        }
        let effect = received.entry.and_then(|index| world.ledger.model.effect(index));
        let checked = match (&reply.outcome, &received.request, effect) {
            (Outcome::Done(result), _, Some(effect)) => {
                check_write(world, received, effect, result)
            }
            (Outcome::Done(result), _, None) => Err((
                Rule::Linearizable,
                format!("acknowledges an uncommitted write: {}", brief(result)),
            )),
            (Outcome::Failed(failure), _, Some(effect)) => {
                let what = describe(world, received.operation, &effect.command.request);
                Err((
                    Rule::FailedIsHonest,
                    format!("reports {what} as failed, but it is committed: {failure}"),
                ))
            }
            (Outcome::Answered(answer), ClientRequest::Query { query, linearizable }, _) => {
                let floor = if *linearizable { received.floor } else { Index::ZERO };
                let check_at =
                    |index| check_read(world, received.operation, query, (floor, index), answer);
                match check_at(reply.index) {
                    Err(_) if may_see_next_entry(world, id, query) => check_at(reply.index.next()),
                    checked => checked,
                }
            }
            (Outcome::Lease(time), ClientRequest::Lease(request), _) => {
                check_lease(world, received.floor, *request, *time)
            }
            _ => return,
        };
        out.counts.add(Counter::ResponseChecked, 1);
        if let Outcome::Done(Err(error)) | Outcome::Answered(Err(error)) = &reply.outcome {
            out.counts.add(Counter::Denied, u64::from(is_denial(error)));
        }
        let Err((check, detail)) = checked else { return };
        let detail = format!("server {id} {detail}");
        let violation = Violation::new(Rule::ResponsesMatchTheModel, detail).under(check);
        match (check, received.operation, &reply.outcome) {
            (Rule::Linearizable, Some(name), Outcome::Answered(_)) => {
                self.wrong_read
                    .get_or_insert_with(|| (name, violation, world.now + round_time(world)));
            }
            _ => out.blame(violation, received.operation),
        }
    }
}

/// A keep-alive's permission check does not wait for a partially applied entry. That entry is
/// committed, so the check may take effect after it.
fn may_see_next_entry(world: &World, id: MemberId, query: &Query) -> bool {
    let Query::OnBehalfOf { query, .. } = query else { return false };
    matches!(**query, Query::CheckAccess(Action::KeepAlive { .. }))
        && world.servers.lanes(id).is_some_and(|lanes| lanes.machine.kv().is_applying())
}

fn count(effect: &Effect, out: &mut Findings) {
    out.counts.add(Counter::Duplicates, u64::from(effect.is_duplicate));
    out.counts.add(Counter::Expired, u64::from(effect.result == Err(RequestError::SessionUnknown)));
    let is_nested = |it: &ResponseOp| matches!(it, ResponseOp::Txn(_));
    let counter = match &effect.result {
        Ok(Response::Txn(txn)) if txn.responses.iter().any(is_nested) => {
            Counter::NestedTransactionExecuted
        }
        Ok(Response::LeaseRevoked { .. }) => Counter::LeaseRevoked,
        Err(RequestError::NoSpace | RequestError::Corrupt) => Counter::RefusedUnderAlarm,
        Err(RequestError::QuotaExceeded { .. }) => Counter::RefusedForQuota,
        Err(RequestError::TooManyOps) => Counter::RefusedForOperations,
        Err(RequestError::NoSpaceToDelete) => Counter::DeletionRefused,
        _ => return,
    };
    out.counts.add(counter, 1);
}

fn describe(world: &World, name: Option<OpName>, request: &impl Debug) -> String {
    name.map_or_else(|| brief(request), |name| describe_named(&world.history, name))
}

/// A violated check, and what the server did.
type Mismatch = (Rule, String);

fn check_write(
    world: &World,
    received: &Received,
    effect: &Effect,
    found: &WriteResult,
) -> Result<(), Mismatch> {
    let expected = &effect.result;
    let request = &effect.command.request;
    let is_right = match (found, expected) {
        // The model does not predict which part of a deletion would fit.
        (
            Err(RequestError::DeletionTooLarge { .. } | RequestError::RevocationTooLarge { .. }),
            Err(RequestError::NoSpaceToDelete),
        ) => true,
        // A session does not store a very large result.
        (Err(RequestError::ResultDropped { .. }), Ok(response)) => {
            effect.is_duplicate && debug_text(response).len() > RESULT_SIZE_BYTES_MAX
        }
        _ => found == expected,
    };
    if is_right {
        return Ok(());
    }
    let errors = [found.as_ref().err(), expected.as_ref().err()];
    let check = match request {
        _ if effect.is_duplicate => Rule::ExactlyOnce,
        Request::GrantLease { .. } | Request::RevokeLease { .. } => {
            nearest(errors, Rule::LeaseLivesItsTime)
        }
        Request::Auth(_) => Rule::RightsHold,
        _ => nearest(errors, Rule::Linearizable),
    };
    let what = describe(world, received.operation, request);
    let index = received.entry.unwrap_or_default();
    Err((check, format!("answers {what} at index {index} {}", contrast(found, expected))))
}

/// Checks a read that was served at `index`, and must reflect the entries up to `floor`.
fn check_read(
    world: &World,
    name: Option<OpName>,
    query: &Query,
    (floor, index): (Index, Index),
    found: &Result<Answer, RequestError>,
) -> Result<(), Mismatch> {
    let model = &world.ledger.model;
    let what = || describe(world, name, query);
    // Deferred pairs are checked as a part of their response.
    if matches!(query, Query::OnBehalfOf { query, .. } if matches!(**query, Query::Pairs(_))) {
        return Ok(());
    }
    let Some(state) = model.at(index) else {
        return Err((
            Rule::Linearizable,
            format!("serves {} at the uncommitted index {index}", what()),
        ));
    };
    if index < floor
        && model.at(floor).is_some_and(|it| model.answer(it, query) != model.answer(state, query))
    {
        let detail = format!(
            "answers {} from its data as of entry {index}, although entry {floor} was committed \
             before the request arrived",
            what()
        );
        return Err((Rule::Linearizable, detail));
    }
    let mut expected = model.answer(state, query);
    if let (Query::OnBehalfOf { query, .. }, Ok(Answer::Range(found)), Ok(Answer::Range(all))) =
        (query, found, &mut expected)
        && matches!(**query, Query::RangePage(_))
    {
        // A page counts only the keys that it visits, and also ends at a size in bytes.
        all.count = all.count.min(found.count);
        let size_bytes: usize =
            found.kvs.iter().map(|it| PAIR_OVERHEAD_BYTES + it.encode().len()).sum();
        if size_bytes >= world.open_options(MemberId(1), 0).machine.reads.page_size_bytes {
            all.kvs.truncate(found.kvs.len());
            all.more = true;
        }
    }
    if let (Ok(Answer::Metadata(found)), Ok(Answer::Metadata(expected))) = (found, &mut expected) {
        expected.index = index;
        expected.content = found.content.clone();
    }
    if *found == expected {
        return Ok(());
    }
    let check = nearest([found.as_ref().err(), expected.as_ref().err()], Rule::Linearizable);
    Err((check, format!("answers {} at index {index} {}", what(), contrast(found, &expected))))
}

/// Checks that a lease had the reported TTL at some index from `floor` on. A keep-alive may fail for
/// a lease that is about to expire, so `LeaseTimes` checks those failures.
fn check_lease(
    world: &World,
    floor: Index,
    request: LeaseRequest,
    found: Option<LeaseTime>,
) -> Result<(), Mismatch> {
    let states =
        (floor.0..=world.ledger.end().0).filter_map(|index| world.ledger.model.at(Index(index)));
    let mut ttls_s = states.map(|state| state.leases.get(&request.lease).map(|it| it.ttl_s));
    if (request.renew && found.is_none()) || ttls_s.any(|it| it == found.map(|time| time.ttl_s)) {
        return Ok(());
    }
    Err((
        Rule::LeaseLivesItsTime,
        format!(
            "answers {} with {}, which matches no state since index {floor}",
            plain(&request),
            plain(&found)
        ),
    ))
}

/// The check that a difference in these errors violates.
fn nearest(errors: [Option<&RequestError>; 2], otherwise: Rule) -> Rule {
    let of_error = |error: &RequestError| match error {
        _ if is_denial(error) => Some(Rule::RightsHold),
        RequestError::QuotaExceeded { .. } => Some(Rule::QuotasHold),
        RequestError::SessionUnknown | RequestError::OpAcknowledged { .. } => {
            Some(Rule::ExactlyOnce)
        }
        _ => None,
    };
    errors.into_iter().flatten().find_map(of_error).unwrap_or(otherwise)
}

/// Whether the error is an authentication or permission failure.
fn is_denial(error: &RequestError) -> bool {
    use RequestError as E;
    matches!(error, E::PermissionDenied | E::UserEmpty | E::UserNotFound | E::AuthRevisionOld)
}
