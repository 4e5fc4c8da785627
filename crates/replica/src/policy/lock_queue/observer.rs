//! Tracks the leader of an election and its proclamations.
//!
//! Invariant: an update is reported only under the users and roles with which its key was read.

use std::collections::VecDeque;

use bytes::Bytes;
use kvraft_base::Revision;
use kvraft_kv::{
    AuthStatus, KeyValue, RangeRequest, RangeResponse, WatchRequest, WatchResponse, decode_events,
};

use super::requests::{all_of, first_of, prefix_of};

/// The request that reads the leader of an election.
#[must_use]
pub fn leader_request(name: &[u8]) -> RangeRequest {
    first_of(&prefix_of(name))
}

/// The watcher that follows a read of the leader.
#[derive(Clone, Debug)]
pub enum LeaderWatch {
    /// Pass this watcher's responses to [`LeaderObserver::on_response`].
    Leader(WatchRequest),
    /// Wait until this watcher has an event or is cancelled, and read again.
    Candidates(WatchRequest),
}

/// The state of one `Observe` stream.
#[derive(Debug)]
pub struct LeaderObserver {
    prefix: Bytes,
    /// The auth status before the leader's key was read.
    auth: Option<AuthStatus>,
    updates: VecDeque<(Revision, KeyValue)>,
}

impl LeaderObserver {
    /// Creates an observer, which must first read the leader.
    #[must_use]
    pub fn new(name: &[u8]) -> Self {
        Self { prefix: prefix_of(name), auth: None, updates: VecDeque::new() }
    }

    /// Takes the next update for the client. The caller takes all of them before it adds input.
    pub fn pop_update(&mut self) -> Option<(Revision, KeyValue)> {
        self.updates.pop_front()
    }

    /// Returns the range to read linearizably, with the client's permissions.
    pub fn begin_read(&mut self, auth: AuthStatus) -> RangeRequest {
        self.auth = Some(auth);
        first_of(&self.prefix)
    }

    /// Completes that read.
    pub fn on_read(&mut self, mut found: RangeResponse) -> LeaderWatch {
        let later = WatchRequest { start_revision: found.revision.0 + 1, ..Default::default() };
        let Some(leader) = found.kvs.pop() else {
            let RangeRequest { key, range_end, .. } = all_of(&self.prefix);
            let request = WatchRequest { key, range_end, no_delete: true, ..later };
            return LeaderWatch::Candidates(request);
        };
        let key = leader.key.clone();
        self.updates.push_back((found.revision, leader));
        LeaderWatch::Leader(WatchRequest { key, ..later })
    }

    /// Handles a response of the watcher on the leader's key. Returns false if the caller must
    /// close that watcher, and read again.
    pub fn on_response(&mut self, response: &WatchResponse, auth: AuthStatus) -> bool {
        if self.auth != Some(auth) {
            return false; // Reading the key again rechecks the permission.
        }
        let events = match &response.deferred {
            Some(deferred) => deferred.loaded(),
            None => Some(response.events.clone()),
        };
        let Some(events) = events else {
            return false; // The hub has not kept this part of a large revision.
        };
        for event in decode_events(&events).expect("this server encoded the events") {
            if event.is_delete {
                return false;
            }
            self.updates.push_back((Revision(response.revision), event.kv));
        }
        !response.canceled
    }
}
