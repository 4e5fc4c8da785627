//! Client operations from request to response, with their linearization points.

use std::{collections::BTreeMap, sync::Arc};

use kvraft_history::{
    Action, Condition, HistoryEvent, OpName, Operation, Outcome, Place, Role,
    words::{STALE, describe_operation, describe_seen, word},
};
use kvraft_trace::run::{NodeId, Operation as Shown, Order, Outcome as ShownOutcome, Point};

use crate::{network::Endpoint, world::World};

/// The operations of a run, in invocation order.
pub(super) fn of(
    world: &World,
    nodes: &BTreeMap<Endpoint, NodeId>,
    committed_at: &[u64],
) -> Vec<Shown> {
    let mut shown: Vec<Shown> = Vec::new();
    let mut numbers: BTreeMap<OpName, usize> = BTreeMap::new();
    let mut places = BTreeMap::new();
    for event in world.history.events() {
        match event {
            HistoryEvent::Invoked { at, name, operation } => {
                let Some(client) = nodes.get(&Endpoint::Client(name.client)) else { continue };
                numbers.insert(*name, shown.len());
                shown.push(invoked(*client, name.op, at.0, operation));
            }
            HistoryEvent::Completed { at, name, outcome } => {
                if let Some(number) = numbers.get(name) {
                    complete(&mut shown[*number], at.0, outcome);
                }
            }
            HistoryEvent::Placed { name, place, .. } => {
                places.entry(*name).or_insert(*place);
            }
        }
    }
    for (name, place) in places {
        if let Some(number) = numbers.get(&name) {
            let operation = &mut shown[*number];
            operation.point = point(operation, place, committed_at);
            operation.order = operation.point.map(|point| match place.role {
                Role::Executed => Order::of_write(point.index),
                Role::Looked => Order::of_read(point.index),
            });
        }
    }
    shown
}

fn invoked(client: NodeId, number: u64, from: u64, operation: &Operation) -> Shown {
    Shown {
        client,
        number,
        text: describe_operation(operation).into(),
        keys: keys(operation),
        from,
        to: None,
        outcome: ShownOutcome::Unknown,
        answer: "".into(),
        point: None,
        order: None,
    }
}

fn complete(shown: &mut Shown, at: u64, outcome: &Outcome) {
    let (outcome, answer) = match outcome {
        Outcome::Ok(seen) => (ShownOutcome::Ok, describe_seen(seen)),
        Outcome::Failed(why) => (ShownOutcome::Failed, why.clone()),
        Outcome::Unknown(why) => (ShownOutcome::Unknown, why.clone()),
    };
    shown.to = Some(at);
    shown.outcome = outcome;
    shown.answer = answer.into();
}

/// The linearization point: the time at which the operation's entry was first known to be
/// committed, clamped between request and response. For a read, the entry is the last one that its
/// server had applied. A write can take effect after its client has given up.
fn point(shown: &Shown, place: Place, committed_at: &[u64]) -> Option<Point> {
    if shown.text.starts_with(STALE) {
        return None; // A serializable read has no linearization point.
    }
    let slot = place.order.checked_sub(1).and_then(|slot| usize::try_from(slot).ok());
    let committed = slot.map_or(Some(0), |slot| committed_at.get(slot).copied())?;
    let answered_at = if shown.outcome == ShownOutcome::Unknown { None } else { shown.to };
    let at = committed.max(shown.from).min(answered_at.unwrap_or(u64::MAX));
    Some(Point { at, index: place.order })
}

/// The distinct keys that an operation names. A range contributes its start key.
fn keys(operation: &Operation) -> Vec<Arc<str>> {
    let (actions, conditions): (Vec<&Action>, &[Condition]) = match operation {
        Operation::One(action) | Operation::Serializable(action) => (vec![action], &[]),
        Operation::Txn { conditions, then, otherwise } => {
            (then.iter().chain(otherwise).collect(), conditions)
        }
        Operation::Past { key, .. } => return vec![word(key).into()],
        Operation::Compact { .. } => return Vec::new(),
    };
    let of_action = |action: &Action| match action {
        Action::Put { key, .. } | Action::Range { key, .. } | Action::Delete { key, .. } => {
            word(key)
        }
    };
    let mut keys: Vec<String> = actions.into_iter().map(of_action).collect();
    keys.extend(conditions.iter().map(|condition| word(&condition.key)));
    keys.sort();
    keys.dedup();
    keys.into_iter().map(Into::into).collect()
}
