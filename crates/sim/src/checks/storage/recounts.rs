//! Compares counters and size estimates with a recount. A wrong counter changes a decision only
//! near a limit, which few runs reach.

use kvraft_kv::{Compare, CompareTarget, Query, RangeRequest, Request, RequestOp, TxnRequest};
use kvraft_replica::{ClientRequest, LaneId, policy::fairness::Job};

use crate::{
    types::Rule,
    wording::plain,
    world::{Findings, Notice, Observer, World},
};

pub(crate) struct Recounts;

impl Observer for Recounts {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let result = match *notice {
            Notice::Stepped { id, lane: LaneId::Watch, .. } => {
                let Some(lanes) = world.servers.lanes(id) else { return };
                compare(lanes.watch.recount()).map_err(|detail| format!("server {id}: {detail}"))
            }
            Notice::Request { request: ClientRequest::Query { query, .. }, .. } => {
                compare(query_size(query).map(|it| ("a query's size", query.size_bytes(), it)))
            }
            Notice::Committed(index) => world
                .ledger
                .model
                .effect(index)
                .map_or(Ok(()), |it| check_cost(&it.command.request)),
            _ => return,
        };
        out.require(Rule::CountersMatchARecount, result);
    }
}

/// Checks counters, each given as its name, its value and its recount.
pub(crate) fn compare<T: PartialEq + std::fmt::Debug>(
    counters: impl IntoIterator<Item = (&'static str, T, T)>,
) -> Result<(), String> {
    let wrong = counters.into_iter().find(|(_, value, recount)| value != recount);
    wrong.map_or(Ok(()), |(name, value, recount)| {
        Err(format!("{name} is {}, but a recount gives {}", plain(&value), plain(&recount)))
    })
}

/// The heap memory of a query that reads keys.
fn query_size(query: &Query) -> Option<usize> {
    let of_range = |it: &RangeRequest| it.key.len() + it.range_end.len();
    let of_compare = |it: &Compare| {
        let value = if let CompareTarget::Value(value) = &it.target { value.len() } else { 0 };
        Some(size_of_val(it) + it.key.len() + it.range_end.len() + value)
    };
    let of_op = |op: &RequestOp| match op {
        RequestOp::Range(range) => Some(size_of_val(op) + of_range(range)),
        _ => None,
    };
    match query {
        Query::OnBehalfOf { by, query } => Some(by.user.len() + query_size(query)?),
        Query::Range(range) | Query::RangePage(range) => Some(of_range(range)),
        Query::Txn(txn) => {
            let ops = txn.success.iter().chain(&txn.failure).map(of_op);
            txn.compare.iter().map(of_compare).chain(ops).sum()
        }
        _ => None,
    }
}

/// Checks that nesting hides no operations from the fair scheduler.
fn check_cost(request: &Request) -> Result<(), String> {
    let Request::Txn(txn) = request else { return Ok(()) };
    let mut flat = TxnRequest::default();
    let mut nested = vec![txn];
    while let Some(txn) = nested.pop() {
        for op in txn.success.iter().chain(&txn.failure) {
            flat.success.push(RequestOp::Range(RangeRequest::default()));
            if let RequestOp::Txn(inner) = op {
                nested.push(inner);
            }
        }
    }
    let cost = |request: &Request| Job::of_write(request, 0).map(|job| job.cost);
    compare([("a transaction's cost", cost(request), cost(&Request::Txn(flat)))])
}
