//! Client sessions, which make a retried write take effect once.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{ClientId, OpId, Term};
use kvraft_kv::{RequestError, SessionOp};

use super::WriteResult;

#[derive(Debug)]
struct Session {
    /// The user that opened the session. Empty if authentication was disabled.
    owner: Bytes,
    ttl_ms: u64,
    expires_ms: u64,
    acked: OpId,
    results: BTreeMap<OpId, WriteResult>,
}

#[derive(Debug, Default)]
pub(super) struct Sessions {
    open: BTreeMap<ClientId, Session>,
    /// The replicated clock, by which sessions expire.
    now_ms: u64,
    /// The term of the last leader that supplied a timestamp, and that leader's highest timestamp.
    /// `None` before cluster version 2.
    leader: Option<(Term, u64)>,
}

impl Sessions {
    pub(super) fn newest(&self) -> Option<ClientId> {
        self.open.keys().next_back().copied()
    }

    pub(super) fn advance_clock(&mut self, term: Term, time_ms: u64) {
        match self.leader {
            // Before cluster version 2, the clock is the highest timestamp from any server.
            None => self.now_ms = self.now_ms.max(time_ms),
            // Advance by the time elapsed between two timestamps of one leader, and never go back.
            Some((of, before)) if of == term => {
                self.now_ms += time_ms.saturating_sub(before);
                self.leader = Some((term, time_ms.max(before)));
            }
            Some(_) => self.leader = Some((term, time_ms)),
        }
        self.open.retain(|_, session| self.now_ms < session.expires_ms);
    }

    pub(super) fn on_version(&mut self, version: u32, term: Term, time_ms: u64) {
        if version >= 2 && self.leader.is_none() {
            self.leader = Some((term, time_ms));
        }
    }

    /// `user` is `None` while authentication is disabled.
    pub(super) fn open(&mut self, client: ClientId, ttl_ms: u64, user: Option<&Bytes>) {
        let ttl_ms = if ttl_ms == 0 { 300_000 } else { ttl_ms.clamp(1_000, 86_400_000) };
        let owner = user.cloned().unwrap_or_default();
        let expires_ms = self.now_ms + ttl_ms;
        self.open.insert(
            client,
            Session { owner, ttl_ms, expires_ms, acked: OpId::default(), results: BTreeMap::new() },
        );
    }

    /// A session that was opened before authentication was enabled belongs to no user.
    fn find(
        &mut self,
        client: ClientId,
        user: Option<&Bytes>,
    ) -> Result<&mut Session, RequestError> {
        let is_own =
            |it: &&mut Session| user.is_none_or(|user| !user.is_empty() && *user == it.owner);
        self.open.get_mut(&client).filter(is_own).ok_or(RequestError::SessionUnknown)
    }

    pub(super) fn close(
        &mut self,
        client: ClientId,
        user: Option<&Bytes>,
    ) -> Result<(), RequestError> {
        self.find(client, user)?;
        self.open.remove(&client);
        Ok(())
    }

    /// Extends the session, and returns the stored result if the operation was executed before.
    pub(super) fn admit(
        &mut self,
        SessionOp { client, op, acked }: SessionOp,
        user: Option<&Bytes>,
    ) -> Result<Option<WriteResult>, RequestError> {
        let now_ms = self.now_ms;
        let session = self.find(client, user)?;
        session.expires_ms = now_ms + session.ttl_ms;
        session.acked = session.acked.max(acked);
        if op <= session.acked {
            return Err(RequestError::OpAcknowledged { client, op });
        }
        Ok(session.results.get(&op).cloned())
    }

    pub(super) fn store(&mut self, done: SessionOp, result: WriteResult) {
        if let Some(session) = self.open.get_mut(&done.client) {
            session.results.insert(done.op, result);
        }
    }
}
