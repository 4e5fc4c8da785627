//! Checks the responses of the lock and election services against the model's keys.
//!
//! Invariants:
//! - a call wins only at a revision, during the call, at which its key is the queue's oldest;
//! - the services never delete the key of a holder that has not released it;
//! - a cancelled call leaves no key behind that only it has written;
//! - an observer sees only leaders, and each proclamation of the leader that it follows.
//!
//! The workload checks that every waiter wakes up.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvraft_base::{Index, LeaseId, Revision};
use kvraft_kv::{KeyValue, Request, Response};

use crate::{
    model::Model,
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, Notice, Observer, World},
};

/// The keys of the queue.
const RANGE: (&[u8], &[u8]) = (b"queue/", b"queue0");

/// An event of a call or a client. A create revision identifies an entry of the queue, and `began`
/// is the cluster's revision at the start of the call.
#[derive(Debug)]
pub(crate) enum QueueReport {
    Won {
        key: Bytes,
        created: Revision,
        began: Revision,
        at: Revision,
    },
    /// A call reports that its entry was deleted.
    Lost(Revision),
    Proclaimed {
        created: Revision,
        value: Bytes,
        at: Revision,
    },
    /// An `Unlock` or `Resign` has succeeded. `created` is 0 if it has found no key.
    Released {
        key: Bytes,
        created: Revision,
        began: Revision,
    },
    /// A call and its cleanup have ended. Holds the revision of its write, if it had no result.
    Abandoned(Option<Revision>),
    /// A client begins to rely on an entry.
    Holding(Revision),
    /// A client stops relying on an entry.
    Releasing(Revision),
    /// An observer receives an update, from a watch event or from a read.
    Observed {
        leader: KeyValue,
        at: Revision,
        is_event: bool,
    },
}

impl QueueReport {
    /// The name of the lock and of the election.
    pub(crate) const NAME: &[u8] = b"queue";
}

#[derive(Debug, Default)]
pub(crate) struct LockQueues {
    held: BTreeSet<Revision>,
    /// The entries that the services have deleted.
    deleted: BTreeSet<Revision>,
    observed: KeyValue,
}

impl Observer for LockQueues {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let model = &world.ledger.model;
        let mut problem = None;
        match (notice, notice.report()) {
            (Notice::Committed(index), _) => self.deleted.extend(deleted_entry(model, *index)),
            (_, Some(report)) if self.is_consistent(model, report, out) => {}
            (_, Some(report)) => problem = Some(format!("the log contradicts {}", plain(&report))),
            _ => return,
        }
        let stolen = self.held.intersection(&self.deleted).next();
        let stolen =
            stolen.map(|it| format!("the key of revision {it} is deleted while it is held"));
        if let Some(detail) = problem.or(stolen) {
            out.fail(Rule::LocksAreExclusive, detail);
        }
    }
}

/// The entry that a transaction of the services has deleted. Only they compare keys of the queue.
fn deleted_entry(model: &Model, index: Index) -> Option<Revision> {
    let effect = model.effect(index)?;
    let (Request::Txn(txn), Ok(Response::Txn(_))) = (&effect.command.request, &effect.result)
    else {
        return None;
    };
    txn.compare.first().filter(|it| it.key.starts_with(RANGE.0))?;
    let before = model.at(Index(index.0 - 1))?.revision;
    let deletion = model.events(before + 1, i64::MAX).find(|it| it.is_delete)?;
    deletion.prev_kv.as_ref().map(|it| it.create_revision)
}

impl LockQueues {
    fn is_consistent(&mut self, model: &Model, report: &QueueReport, out: &mut Findings) -> bool {
        let queue = |at: Revision| model.pairs(RANGE.0, RANGE.1, at.0).into_iter();
        let first = |at: &Revision| queue(*at).min_by_key(|it| it.create_revision);
        let mut current = queue(Revision(i64::MAX));
        match report {
            QueueReport::Won { key, created, began, at } => {
                out.counts.add(
                    Counter::LockAcquiredAfterWaiting,
                    u64::from(first(created).is_some_and(|it| it.key != key)),
                );
                began < at
                    && first(at).is_some_and(|it| it.key == key && it.create_revision == *created)
            }
            QueueReport::Released { key, created: Revision(0), began } => {
                current.all(|it| it.key != key || it.create_revision > *began)
            }
            QueueReport::Lost(created) | QueueReport::Released { created, .. } => {
                current.all(|it| it.create_revision != *created)
            }
            QueueReport::Proclaimed { created, value, at } => first(at).is_some_and(|it| {
                it.create_revision == *created && it.value == value && it.lease != LeaseId::NONE
            }),
            QueueReport::Abandoned(written) => {
                out.counts.add(Counter::LockCallAbandoned, written.is_some().into());
                current.all(|it| it.version > 1 || Some(it.mod_revision) != *written)
            }
            QueueReport::Holding(created) => self.held.insert(*created),
            QueueReport::Releasing(created) => self.held.remove(created),
            QueueReport::Observed { leader, at, is_event } => {
                let last = std::mem::replace(&mut self.observed, leader.clone());
                let is_next = (leader.create_revision, leader.version)
                    == (last.create_revision, last.version + 1);
                match is_event {
                    true => is_next && first(&leader.mod_revision) == Some(leader),
                    false => first(at) == Some(leader),
                }
            }
        }
    }
}
