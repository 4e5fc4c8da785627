//! A queue of keys under one prefix, on which locks and elections are built.
//!
//! The layout matches etcd's client libraries, so their locks and this server's can share a queue:
//! each lease has the key `prefix/lease`, and the key that was created first wins.
//!
//! Invariant: a key is deleted only when its holder releases it, its lease ends, or the last
//! request that waits on it is cancelled or fails. That last case never deletes a key that was
//! already reported to a client as the winner.

mod known_entries;
mod observer;
mod requests;

use bytes::Bytes;
use kvraft_base::{LeaseId, Revision};
use kvraft_kv::{
    CompareTarget, RangeRequest, RangeResponse, ResponseOp, TxnRequest, TxnResponse, WatchRequest,
};

pub use self::{
    known_entries::KnownQueues,
    observer::{LeaderObserver, LeaderWatch, leader_request},
};
use self::{
    known_entries::{Entry, Predecessor},
    requests::{delete_if, enter, first_of, get, prefix_of, rewrite},
};

/// The next action of a [`QueueCall`].
#[derive(Clone, Debug)]
pub enum QueueStep {
    /// Commit this transaction, and call [`QueueCall::on_committed`].
    Commit(TxnRequest),
    /// Read this range, and call [`QueueCall::on_read`].
    Read {
        /// The range.
        range: RangeRequest,
        /// If false, the read must still reflect the transactions of this call.
        linearizable: bool,
    },
    /// Wait until this watcher has an event or is cancelled. Ending the wait early is safe.
    Wait(WatchRequest),
    /// The call has succeeded at this revision. `None` means that its key was deleted.
    Done(Option<Revision>),
}

/// A response that does not match its request.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the response does not match the request")]
pub struct UnexpectedResponse;

#[derive(Debug)]
enum Phase {
    /// Writes the key with this value.
    Entering(Bytes),
    /// The key is written, and was or was not first at that revision.
    Entered {
        is_first: bool,
    },
    /// Looks for a predecessor among the known entries.
    Queued,
    Scanning,
    /// Reads whether this predecessor still exists.
    Probing(Entry),
    /// This predecessor existed at this revision.
    Blocked(Bytes, Revision),
    /// No predecessor is left. Reads whether the call's own key still exists.
    Confirming,
    /// Writes the key again, with this value or with its current one.
    Rewriting(Option<Bytes>),
    /// Reads the create revision of the key to delete.
    Unlocking,
    Leaving,
    Done(Option<Revision>),
}

/// One call of the lock or election service. The caller carries out [`Self::next_step`] until the
/// call is done, fails or is cancelled, and then calls [`Self::finish`].
///
/// All calls with the same name and lease share a key. Each writes it when it starts. Cleanup
/// deletes the key only if the call is still its last writer, so an earlier call cannot delete a
/// later call's key.
#[derive(Debug)]
pub struct QueueCall {
    phase: Phase,
    prefix: Bytes,
    key: Bytes,
    lease: LeaseId,
    created: Revision,
    /// The revision at which this call wrote the key.
    written: Revision,
    /// Whether ending the call now removes the key from the queue.
    is_temporary: bool,
    /// Whether [`KnownQueues`] counts this call as a waiter.
    has_joined: bool,
}

impl QueueCall {
    fn new(phase: Phase, key: Bytes, created: Revision) -> Self {
        let prefix = Bytes::new();
        let lease = LeaseId::NONE;
        let written = Revision(0);
        Self { phase, prefix, key, lease, created, written, is_temporary: false, has_joined: false }
    }

    /// Joins a queue, and waits to be first. The caller completes the first step even if the call
    /// is cancelled, so that [`Self::finish`] can remove the key.
    #[must_use]
    pub fn acquire(name: &[u8], lease: LeaseId, value: Bytes) -> Self {
        let prefix = prefix_of(name);
        let key = Bytes::from([prefix.as_ref(), format!("{lease:x}").as_bytes()].concat());
        Self { prefix, lease, ..Self::new(Phase::Entering(value), key, Revision(0)) }
    }

    /// Deletes a key, regardless of its holder.
    #[must_use]
    pub fn unlock(key: Bytes) -> Self {
        Self::new(Phase::Unlocking, key, Revision(0))
    }

    /// Deletes a key, unless it has been recreated.
    #[must_use]
    pub fn resign(key: Bytes, created: Revision) -> Self {
        Self::new(Phase::Leaving, key, created)
    }

    /// Changes a key's value, unless it has been recreated. Without a lease, the key keeps its own.
    #[must_use]
    pub fn proclaim(key: Bytes, created: Revision, lease: LeaseId, value: Bytes) -> Self {
        Self { lease, ..Self::new(Phase::Rewriting(Some(value)), key, created) }
    }

    /// The call's key, and its create revision once that is known.
    #[must_use]
    pub fn entry(&self) -> (Bytes, Revision) {
        (self.key.clone(), self.created)
    }

    /// Decides on the next action, after the previous one has completed.
    pub fn next_step(&mut self, queues: &mut KnownQueues) -> QueueStep {
        let read_local = |range| QueueStep::Read {
            range: RangeRequest { keys_only: true, ..range },
            linearizable: false,
        };
        self.advance(queues);
        let Self { prefix, key, lease, created, .. } = &*self;
        match &self.phase {
            Phase::Entering(value) => QueueStep::Commit(enter(prefix, key, *lease, value.clone())),
            Phase::Scanning => {
                read_local(RangeRequest { limit: queues.scan_count_max, ..first_of(prefix) })
            }
            Phase::Probing((_, predecessor)) => read_local(get(predecessor)),
            Phase::Blocked(predecessor, revision) => {
                let key = predecessor.clone();
                let start_revision = revision.0 + 1;
                self.phase = Phase::Queued;
                let deletions = WatchRequest { no_put: true, ..WatchRequest::default() };
                QueueStep::Wait(WatchRequest { key, start_revision, ..deletions })
            }
            Phase::Confirming | Phase::Unlocking => {
                QueueStep::Read { range: get(key), linearizable: true }
            }
            Phase::Rewriting(value) => {
                QueueStep::Commit(rewrite(key, *created, *lease, value.clone()))
            }
            Phase::Leaving => QueueStep::Commit(delete_if(key, CompareTarget::Create(*created))),
            &Phase::Done(revision) => {
                self.is_temporary = false;
                QueueStep::Done(revision)
            }
            Phase::Entered { .. } | Phase::Queued => unreachable!("`advance` leaves these phases"),
        }
    }

    /// Advances past the phases that need no action from the caller.
    fn advance(&mut self, queues: &mut KnownQueues) {
        match self.phase {
            Phase::Entered { is_first: true } => self.phase = Phase::Done(Some(self.written)),
            Phase::Entered { is_first: false } => {
                queues.join(&self.prefix, (self.created, self.key.clone()));
                self.phase = Phase::Queued;
                self.is_temporary = true;
                self.has_joined = true;
            }
            _ => {}
        }
        if let Phase::Queued = self.phase {
            self.phase = match queues.get(&self.prefix).predecessor(self.created) {
                Predecessor::Entry(entry) => Phase::Probing(entry),
                Predecessor::Unknown => Phase::Scanning,
                Predecessor::None => Phase::Confirming,
            };
        }
    }

    /// Completes a [`QueueStep::Commit`].
    ///
    /// # Errors
    /// [`UnexpectedResponse`] if `done` is not the response to that step.
    pub fn on_committed(&mut self, done: &TxnResponse) -> Result<(), UnexpectedResponse> {
        self.phase = match (&self.phase, &done.responses[..]) {
            (Phase::Entering(_), [ResponseOp::Put(put), ResponseOp::Txn(nested)]) => {
                let [ResponseOp::Range(found)] = &nested.responses[..] else {
                    return Err(UnexpectedResponse);
                };
                self.written = done.revision;
                self.created = put.prev_kv.as_ref().map_or(done.revision, |kv| kv.create_revision);
                // Do not clean up a key that already existed: it may belong to another call that is
                // waiting or has won.
                self.is_temporary = put.prev_kv.is_none();
                let is_oldest = found.kvs.first().is_some_and(|first| first.key == self.key);
                Phase::Entered { is_first: found.count == 1 || is_oldest }
            }
            (Phase::Rewriting(_), _) => Phase::Done(done.succeeded.then_some(done.revision)),
            (Phase::Leaving, _) => Phase::Done(Some(done.revision)),
            _ => return Err(UnexpectedResponse),
        };
        Ok(())
    }

    /// Completes a [`QueueStep::Read`].
    ///
    /// # Errors
    /// [`UnexpectedResponse`] if the call has not requested a read.
    pub fn on_read(
        &mut self,
        found: &RangeResponse,
        queues: &mut KnownQueues,
    ) -> Result<(), UnexpectedResponse> {
        self.phase = match (&self.phase, found.kvs.first()) {
            (Phase::Scanning, _) => {
                queues.get(&self.prefix).on_scanned(found);
                Phase::Queued
            }
            (Phase::Probing((created, key)), Some(kv)) if kv.create_revision == *created => {
                Phase::Blocked(key.clone(), found.revision)
            }
            (Phase::Probing(entry), _) => {
                queues.get(&self.prefix).on_deleted(entry);
                Phase::Queued
            }
            (Phase::Confirming, Some(own)) if own.mod_revision == self.written => {
                Phase::Done(Some(found.revision))
            }
            // A later call with this lease is also waiting. Become the key's last writer, so that
            // the later call's cleanup cannot delete the key.
            (Phase::Confirming, Some(own)) if own.create_revision == self.created => {
                Phase::Rewriting(None)
            }
            (Phase::Confirming, _) => Phase::Done(None),
            // Delete only this generation of the key: by the time the delete is applied, the client
            // may hold the lock again.
            (Phase::Unlocking, Some(held)) => {
                self.created = held.create_revision;
                Phase::Leaving
            }
            (Phase::Unlocking, None) => Phase::Done(Some(found.revision)),
            _ => return Err(UnexpectedResponse),
        };
        Ok(())
    }

    /// Ends the call. The caller commits the returned cleanup with the server's own permissions. It
    /// retries after a transient error, because the key would block the queue until its lease ends.
    pub fn finish(&mut self, queues: &mut KnownQueues) -> Option<TxnRequest> {
        self.phase = Phase::Done(None);
        if std::mem::take(&mut self.has_joined) {
            queues.leave(&self.prefix);
        }
        let is_last_writer = CompareTarget::Mod(self.written);
        std::mem::take(&mut self.is_temporary).then(|| delete_if(&self.key, is_last_writer))
    }
}
