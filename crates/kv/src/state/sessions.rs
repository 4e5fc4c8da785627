//! Client sessions, which give retried operations exactly-once semantics.
//!
//! A client opens a session through the log and numbers its operations. Each result is stored until
//! the client acknowledges it, so a retry of an executed operation returns the original result
//! (Raft §8; the dissertation's §6.3).
//!
//! Invariants:
//! - an unknown or expired session is rejected and never revived: its id is the index of the entry
//!   that opened it, and indexes are never reused;
//! - a result is dropped only when it is acknowledged or its session ends. When a session's window
//!   of unacknowledged results is full, new operations are rejected without being executed;
//! - while authentication is enabled, only the user who opened a session can use it, because its
//!   results contain data that this user may read;
//! - sessions expire by the replicated clock, which only commands advance, so every member expires
//!   them at the same entry.
//!
//! Sessions expire early if a leader's wall clock jumps ahead during its term or, before cluster
//! version 2, if its clock is ahead at all. Their operations are then rejected, never executed
//! twice.
//!
//! Rows in [`TableId::Sessions`], with big-endian keys: `client` → the session, `client op` → a
//! result.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_base::{
    ClientId, Damage, DecodeError, Index, OpId, Reader, Records, TableId, Writer, checksum, mix,
};
use serde::{Deserialize, Serialize};

use crate::{
    api::{
        command::SessionOp,
        request_error::RequestError,
        response::Response,
        response_codec::{decode_result, encode_result},
    },
    state::overlay::Overlay,
    types::{
        codec::unknown,
        damage::{lost, undecodable},
        rev_key::big_endian,
    },
};

/// The minimum session TTL, in milliseconds. Shorter TTLs are raised to it.
pub const SESSION_TTL_MS_MIN: u64 = 1_000;
/// The maximum session TTL, in milliseconds: one day. Longer TTLs are lowered to it.
pub(crate) const SESSION_TTL_MS_MAX: u64 = 24 * 60 * 60 * 1_000;
/// The default session TTL, in milliseconds.
pub(crate) const SESSION_TTL_MS_DEFAULT: u64 = 5 * 60 * 1_000;
/// The maximum number of sessions. A new session is rejected instead of evicting another.
pub(crate) const SESSION_COUNT_MAX: usize = 10_000;
/// The limit on one session's unacknowledged results, in bytes. It is checked before a result is
/// added.
pub(crate) const SESSION_RESULTS_SIZE_BYTES_MAX: u64 = 1024 * 1024;
/// The limit on the results of all sessions, in bytes. Every snapshot includes them.
pub(crate) const RESULTS_SIZE_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// The maximum size of a stored result. For a larger one, only the fact of its execution is stored.
pub const RESULT_SIZE_BYTES_MAX: usize = 1024 * 1024;
/// The overhead charged per result: its key, and its bookkeeping in memory and in the table.
const RESULT_OVERHEAD_BYTES: u64 = 64;
/// The maximum number of expired sessions removed per entry, which bounds an entry's latency.
const EXPIRE_COUNT_MAX: usize = 16;

/// The size and checksum of an unacknowledged result. Its bytes are in the table, or queued for it
/// in the `Overlay`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredResult {
    size_bytes: u32,
    checksum: u32,
}

impl StoredResult {
    fn of(row: &[u8]) -> Self {
        let size_bytes = u32::try_from(row.len()).expect("results are bounded");
        Self { size_bytes, checksum: checksum(row) }
    }

    fn cost(self) -> u64 {
        u64::from(self.size_bytes) + RESULT_OVERHEAD_BYTES
    }

    fn digest(self, client: ClientId, op: OpId) -> u64 {
        let row = u64::from(self.size_bytes) << 32 | u64::from(self.checksum);
        mix(mix(mix(client.0) ^ op.0) ^ row)
    }
}

/// Aggregate counters over all sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Totals {
    /// The number of sessions, including expired ones that have not been removed.
    pub(crate) session_count: usize,
    /// The number of unacknowledged results in all sessions.
    pub(crate) result_count: usize,
    /// The total size of all unacknowledged results, in bytes.
    pub(crate) results_size_bytes: u64,
    /// An order-independent digest of all sessions and results.
    pub(crate) digest: u64,
}

impl Totals {
    fn add_result(&mut self, client: ClientId, op: OpId, kept: StoredResult) {
        self.result_count += 1;
        self.results_size_bytes += kept.cost();
        self.digest = self.digest.wrapping_add(kept.digest(client, op));
    }

    fn remove_result(&mut self, client: ClientId, op: OpId, kept: StoredResult) {
        self.result_count -= 1;
        self.results_size_bytes -= kept.cost();
        self.digest = self.digest.wrapping_sub(kept.digest(client, op));
    }

    fn add_session(&mut self, client: ClientId, session: &Session) {
        self.session_count += 1;
        self.digest = self.digest.wrapping_add(session.digest(client));
    }

    fn remove_session(&mut self, client: ClientId, session: &Session) {
        self.session_count -= 1;
        self.digest = self.digest.wrapping_sub(session.digest(client));
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Session {
    /// The user who opened the session. Empty if authentication was disabled then.
    owner: Bytes,
    ttl_ms: u64,
    /// The expiry time on the replicated clock. Invariant: the same as in `Sessions::expiries`.
    expires_ms: u64,
    /// All operations up to and including this one are acknowledged. Never decreases.
    acked: OpId,
    /// Unacknowledged results. Invariant: all above `acked`.
    results: BTreeMap<OpId, StoredResult>,
    /// The total size of `results`, including `RESULT_OVERHEAD_BYTES` for each.
    results_size_bytes: u64,
    /// Whether this replaces a lost session in a salvage. Any user then counts as its owner.
    #[serde(skip)]
    is_placeholder: bool,
}

/// Whether an operation was already executed.
#[derive(Debug)]
pub(crate) enum OpState {
    /// The operation has not been executed.
    New,
    /// The operation was executed, and its result is stored.
    Done(StoredResult),
}

/// All sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sessions {
    sessions: BTreeMap<ClientId, Session>,
    expiries: BTreeSet<(u64, ClientId)>,
    totals: Totals,
}

impl Sessions {
    /// Opens a session. Its id is `index`, the index of the entry that opens it.
    pub(crate) fn open(
        &mut self,
        index: Index,
        ttl_ms: u64,
        owner: Option<&Bytes>,
        clock_ms: u64,
        overlay: &mut Overlay,
    ) -> Result<ClientId, RequestError> {
        if self.sessions.len() >= SESSION_COUNT_MAX {
            return Err(RequestError::TooManySessions);
        }
        let ttl_ms = match ttl_ms {
            0 => SESSION_TTL_MS_DEFAULT,
            ttl_ms => ttl_ms.clamp(SESSION_TTL_MS_MIN, SESSION_TTL_MS_MAX),
        };
        let client = ClientId(index.0);
        let session = Session {
            owner: owner.map_or_else(Bytes::new, |owner| Bytes::copy_from_slice(owner)),
            ttl_ms,
            expires_ms: clock_ms.saturating_add(ttl_ms),
            acked: OpId::ZERO,
            results: BTreeMap::new(),
            results_size_bytes: 0,
            is_placeholder: false,
        };
        session.write(index, client, overlay);
        let before = self.insert(client, session);
        assert!(before.is_none(), "session ids are unique");
        Ok(client)
    }

    /// Adds a session that does not expire, for a salvage. Writes no row.
    pub(crate) fn add_placeholder(&mut self, client: ClientId) {
        let session = Session {
            is_placeholder: true,
            ttl_ms: u64::MAX,
            expires_ms: u64::MAX,
            ..Session::default()
        };
        self.insert(client, session);
    }

    fn insert(&mut self, client: ClientId, session: Session) -> Option<Session> {
        self.expiries.insert((session.expires_ms, client));
        self.totals.add_session(client, &session);
        self.sessions.insert(client, session)
    }

    /// Whether the table has the row of this session.
    pub(crate) fn is_stored(records: &dyn Records, client: ClientId) -> Result<bool, Damage> {
        Ok(records.read(TableId::Sessions, &session_key(client))?.is_some())
    }

    pub(crate) fn close(
        &mut self,
        index: Index,
        client: ClientId,
        user: Option<&Bytes>,
        clock_ms: u64,
        overlay: &mut Overlay,
    ) -> Result<(), RequestError> {
        let is_open = self.sessions.get(&client).is_some_and(|s| s.is_open(user, clock_ms));
        if !is_open {
            return Err(RequestError::SessionUnknown);
        }
        self.remove(index, client, overlay);
        Ok(())
    }

    /// Removes a bounded number of expired sessions, oldest first. Expired sessions that remain are
    /// still rejected.
    pub(crate) fn expire(&mut self, index: Index, clock_ms: u64, overlay: &mut Overlay) {
        for _ in 0..EXPIRE_COUNT_MAX {
            match self.expiries.first() {
                Some(&(expires_ms, client)) if expires_ms <= clock_ms => {
                    self.remove(index, client, overlay);
                }
                _ => return,
            }
        }
    }

    fn remove(&mut self, index: Index, client: ClientId, overlay: &mut Overlay) {
        let session = self.sessions.remove(&client).expect("only sessions that exist are removed");
        let was_queued = self.expiries.remove(&(session.expires_ms, client));
        assert!(was_queued, "every session is in the expiry queue");
        self.totals.remove_session(client, &session);
        for (op, kept) in &session.results {
            self.totals.remove_result(client, *op, *kept);
            overlay.delete(index, TableId::Sessions, result_key(client, *op));
        }
        overlay.delete(index, TableId::Sessions, session_key(client));
    }

    /// Decides whether an operation must be executed, extends its session, and drops acknowledged
    /// results. `user` is the requester if authentication is enabled.
    pub(crate) fn admit(
        &mut self,
        index: Index,
        wanted: SessionOp,
        user: Option<&Bytes>,
        clock_ms: u64,
        overlay: &mut Overlay,
    ) -> Result<OpState, RequestError> {
        let SessionOp { client, op, acked } = wanted;
        let totals = &mut self.totals;
        let session = self.sessions.get_mut(&client).filter(|s| s.is_open(user, clock_ms));
        let session = session.ok_or(RequestError::SessionUnknown)?;

        // The digest covers the expiry and `acked`, so the session leaves the totals while they
        // change.
        totals.remove_session(client, session);
        self.expiries.remove(&(session.expires_ms, client));
        session.expires_ms = clock_ms.saturating_add(session.ttl_ms);
        self.expiries.insert((session.expires_ms, client));
        session.release(index, client, acked, totals, overlay);
        totals.add_session(client, session);
        session.write(index, client, overlay);
        if op <= session.acked {
            return Err(RequestError::OpAcknowledged { client, op });
        }
        if let Some(kept) = session.results.get(&op) {
            return Ok(OpState::Done(*kept));
        }
        if session.results_size_bytes >= SESSION_RESULTS_SIZE_BYTES_MAX {
            return Err(RequestError::WindowFull { client });
        }
        if totals.results_size_bytes >= RESULTS_SIZE_BYTES_MAX {
            return Err(RequestError::ResultsFull);
        }
        Ok(OpState::New)
    }

    /// Stores the result of an operation that was admitted as new. Does nothing if the operation
    /// closed its own session.
    pub(crate) fn keep(
        &mut self,
        index: Index,
        done: SessionOp,
        result: &Result<Response, RequestError>,
        overlay: &mut Overlay,
    ) {
        let SessionOp { client, op, .. } = done;
        let Some(session) = self.sessions.get_mut(&client) else { return };
        // A response with deferred pairs is always too large to store.
        let is_huge = result.as_ref().is_ok_and(Response::has_deferred);
        let row = (!is_huge).then(|| encode_result(result));
        let row = row.filter(|row| row.len() <= RESULT_SIZE_BYTES_MAX);
        let row =
            row.unwrap_or_else(|| encode_result(&Err(RequestError::ResultDropped { client, op })));
        let kept = StoredResult::of(&row);
        assert!(session.acked < op, "only unacknowledged results are kept");
        let before = session.results.insert(op, kept);
        assert!(before.is_none(), "an operation is executed only once");
        session.results_size_bytes += kept.cost();
        self.totals.add_result(client, op, kept);
        overlay.put(index, TableId::Sessions, result_key(client, op), row);
    }

    /// Reads a stored result.
    pub(crate) fn result(
        &self,
        overlay: &Overlay,
        records: &dyn Records,
        done: SessionOp,
        kept: StoredResult,
    ) -> Result<Result<Response, RequestError>, Damage> {
        let what = || format!("result of operation {} of session {}", done.op, done.client);
        let key = result_key(done.client, done.op);
        let row = overlay.read(records, TableId::Sessions, &key)?;
        let row = row.ok_or_else(|| lost(what(), "missing"))?;
        if StoredResult::of(&row) != kept {
            return Err(lost(what(), "checksum mismatch"));
        }
        decode_result(row).map_err(|error| undecodable(what(), &error))
    }

    /// Loads one row from the table. Rows come in key order, so a session precedes its results.
    pub(crate) fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let mut reader = Reader::new(Bytes::copy_from_slice(key));
        let client = ClientId(big_endian(&reader.take("session client", 8)?));
        if reader.remaining() == 0 {
            self.insert(client, Session::decode(value)?);
            return Ok(());
        }
        let op = OpId(big_endian(&reader.take("session op", 8)?));
        reader.finish()?;
        let orphan = unknown("session of a result", client.0);
        let session = self.sessions.get_mut(&client).ok_or(orphan)?;
        if op <= session.acked {
            return Err(unknown("op of a result", op.0));
        }
        let kept = StoredResult::of(value);
        session.results.insert(op, kept);
        session.results_size_bytes += kept.cost();
        self.totals.add_result(client, op, kept);
        Ok(())
    }

    pub(crate) fn totals(&self) -> Totals {
        self.totals
    }
}

impl Session {
    /// Whether the session is unexpired and belongs to `user`, which is `None` while authentication
    /// is disabled. A session opened before authentication was enabled belongs to no user.
    fn is_open(&self, user: Option<&Bytes>, clock_ms: u64) -> bool {
        let is_owner = |user: &Bytes| !user.is_empty() && *user == self.owner;
        clock_ms < self.expires_ms && (self.is_placeholder || user.is_none_or(is_owner))
    }

    /// The digest of the session, excluding its results.
    fn digest(&self, client: ClientId) -> u64 {
        let parts = [client.0, self.ttl_ms, self.expires_ms, self.acked.0];
        let digest = parts.into_iter().fold(0, |digest, part| mix(digest ^ part));
        // Leave an empty owner out of the digest, so that the digest matches that of older builds,
        // whose sessions had no owner.
        if self.owner.is_empty() { digest } else { mix(digest ^ u64::from(checksum(&self.owner))) }
    }

    /// Drops the results that the client has acknowledged.
    fn release(
        &mut self,
        index: Index,
        client: ClientId,
        acked: OpId,
        totals: &mut Totals,
        overlay: &mut Overlay,
    ) {
        self.acked = self.acked.max(acked);
        let mut freed = 0;
        while let Some(first) = self.results.first_entry() {
            if self.acked < *first.key() {
                break;
            }
            let (op, kept) = first.remove_entry();
            freed += kept.cost();
            totals.remove_result(client, op, kept);
            overlay.delete(index, TableId::Sessions, result_key(client, op));
        }
        self.results_size_bytes -= freed;
    }

    fn write(&self, index: Index, client: ClientId, overlay: &mut Overlay) {
        let mut writer = Writer::new();
        let version = if self.owner.is_empty() { VERSION } else { VERSION_OWNED };
        writer.u8(version).u64(self.ttl_ms).u64(self.expires_ms).u64(self.acked.0);
        if version == VERSION_OWNED {
            writer.bytes(&self.owner);
        }
        overlay.put(index, TableId::Sessions, session_key(client), writer.finish());
    }

    fn decode(value: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(Bytes::copy_from_slice(value));
        let version = reader.u8("session version")?;
        if !matches!(version, VERSION | VERSION_OWNED) {
            return Err(unknown("session version", version));
        }
        let mut session = Self {
            owner: Bytes::new(),
            ttl_ms: reader.u64("session ttl")?,
            expires_ms: reader.u64("session expiry")?,
            acked: OpId(reader.u64("session acked")?),
            results: BTreeMap::new(),
            results_size_bytes: 0,
            is_placeholder: false,
        };
        if version == VERSION_OWNED {
            session.owner = reader.bytes("session owner")?;
        }
        reader.finish()?;
        Ok(session)
    }
}

fn session_key(client: ClientId) -> Bytes {
    Bytes::copy_from_slice(&client.0.to_be_bytes())
}

fn result_key(client: ClientId, op: OpId) -> Bytes {
    let mut writer = Writer::with_capacity(16);
    writer.raw(&client.0.to_be_bytes()).raw(&op.0.to_be_bytes());
    writer.finish()
}

const VERSION: u8 = 1;
/// The row version of a session with an owner, which adds one field.
const VERSION_OWNED: u8 = 2;
