//! Identifies the clients that wait for a lock or an election.

use std::time::Duration;

use bytes::Bytes;

use super::{Claim, Recorder};
use crate::findings::{
    clients::ProcessId,
    keys::{KeyRange, pattern},
    log::Call,
};

/// Maximum number of recent calls, of all clients, that are searched for a sign of waiting.
const RECENT_COUNT_MAX: usize = 200;

/// A client that wants to create a lock's key with its lease.
#[derive(Clone, Debug)]
pub(in crate::proxy) struct Candidate {
    pub(in crate::proxy) process: ProcessId,
    pub(in crate::proxy) key: Bytes,
    pub(in crate::proxy) lease: i64,
    pub(in crate::proxy) since: Duration,
}

impl Recorder {
    fn recent_calls(&self, process: ProcessId) -> impl Iterator<Item = &Call> {
        let recent = self.log.calls.iter().rev().take(RECENT_COUNT_MAX);
        recent.filter(move |call| self.log.processes.is_same_client(process, call.sender.process))
    }

    /// The claims of the lock that `key` competes for, starting with its holder.
    fn contenders(&self, key: &[u8]) -> impl Iterator<Item = &Claim> {
        let name = self.log.lock_name(key);
        self.claims.iter().filter(move |claim| self.log.lock_name(&claim.key) == name)
    }

    /// The process and lease of each other client's claim of the candidate's lock.
    pub(in crate::proxy) fn rivals(&self, candidate: &Candidate) -> Vec<(ProcessId, i64)> {
        let rivals = self.contenders(&candidate.key).filter(|it| it.process != candidate.process);
        rivals.map(|claim| (claim.process, claim.lease)).collect()
    }

    /// Whether a watch of `range` belongs to a lock that the client has requested.
    pub(super) fn is_lock_wait(&self, process: ProcessId, range: &KeyRange) -> bool {
        let name = self.log.lock_name(&range.start);
        let mut requested = self.recent_calls(process).filter_map(|call| call.claim.as_ref());
        requested.any(|(key, _)| self.log.lock_name(key) == name)
            || self.contenders(&range.start).any(|claim| claim.process == process)
    }

    /// The leader's key that a client polls while it renews a lease without keys. Such a candidate
    /// campaigns only once that key is gone.
    pub(in crate::proxy) fn polled_lock(&self, process: ProcessId, lease: i64) -> Option<Bytes> {
        if self.lease_keys.contains_key(&lease) {
            return None;
        }
        let read = self.recent_calls(process).find(|call| !call.reads.is_empty())?;
        let claim = self.claims.iter().find(|claim| read.fetches(&claim.key))?;
        Some(claim.key.clone())
    }

    /// Whether another client holds the lock, and the candidate still wants it.
    pub(in crate::proxy) fn is_waiting(&self, candidate: &Candidate) -> bool {
        let Candidate { process, ref key, lease, since } = *candidate;
        let holder = self.contenders(key).next();
        holder.is_some_and(|it| it.process != process && it.lease != lease)
            && !self.log.calls_of(process, since).any(|call| call.releases(key, lease))
            && !self.has_moved_on(candidate)
    }

    /// Whether the candidate has exited or campaigned with another lease, or recording has stopped.
    pub(in crate::proxy) fn has_moved_on(&self, candidate: &Candidate) -> bool {
        let log = &self.log;
        let family = pattern(log.lock_name(&candidate.key));
        let calls = log.calls_of(candidate.process, candidate.since);
        let mut claims = calls.filter_map(|call| call.claim.as_ref());
        self.stopped.is_some()
            || log.exit(candidate.process).is_some()
            || claims.any(|(key, lease)| {
                *lease != candidate.lease && pattern(log.lock_name(key)) == family
            })
    }
}
