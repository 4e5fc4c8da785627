//! A naive model of the whole API, which predicts every response and watch event from the log.
//!
//! It never forgets anything: it keeps every version of every key, and the small rest of the state
//! after each entry. A read that a server answered at any index can thus be checked later. The cost
//! is that each change of the API's behaviour is written twice.
//!
//! Invariant: the model shares with `kv` only plain values and their encoding, never logic. A
//! mistake that all replicas share therefore differs from it.

mod accounts;
mod keys;
mod queries;
mod sessions;
mod transactions;
mod validation;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use kvraft_base::{ClientId, Entry, EntryKind, Index, LeaseId, Revision};
use kvraft_kv::{
    Alarm, Command, CompactResponse, Event as WatchEvent, KeyValue, Request, RequestError,
    Requester, Response,
};

use self::{accounts::Access, keys::Keys, sessions::Sessions};

pub(crate) use accounts::Accounts;
pub(crate) use keys::{is_watched, is_within};
pub(crate) use validation::adds_data;

/// The response to a request that went through the log.
pub(crate) type WriteResult = Result<Response, RequestError>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    /// The entry that granted the lease. It distinguishes leases that reuse an id.
    pub(crate) granted: Index,
    pub(crate) ttl_s: i64,
    /// The remaining time that a leader has last recorded.
    pub(crate) left_ms: u64,
}

/// The state after one entry, except for keys and sessions.
#[derive(Clone, Debug)]
pub(crate) struct State {
    pub(crate) revision: i64,
    /// The revision of the last compaction, or -1.
    pub(crate) compacted: i64,
    pub(crate) version: u32,
    pub(crate) key_count: u64,
    pub(crate) txn_ops_max: usize,
    pub(crate) leases: Arc<BTreeMap<LeaseId, Lease>>,
    pub(crate) accounts: Arc<Accounts>,
    /// The limit of each prefix with a quota.
    pub(crate) quotas: Arc<BTreeMap<Bytes, u64>>,
    pub(crate) alarms: Arc<BTreeSet<Alarm>>,
}

/// A command in the log, and its outcome.
#[derive(Debug)]
pub(crate) struct Effect {
    pub(crate) command: Command,
    pub(crate) result: WriteResult,
    /// Whether the result is the stored one of an earlier attempt.
    pub(crate) is_duplicate: bool,
}

impl Effect {
    /// Whether this entry is the one at which a put, a deletion or a transaction that may write
    /// took effect.
    pub(crate) fn writes_keys(&self) -> bool {
        let is_write = matches!(
            self.result,
            Ok(Response::Put(_) | Response::DeleteRange(_) | Response::Txn(_))
        );
        let is_read = matches!(&self.command.request, Request::Txn(txn) if txn.is_readonly());
        is_write && !is_read && !self.is_duplicate
    }
}

#[derive(Debug)]
pub(crate) struct Model {
    keys: Keys,
    sessions: Sessions,
    /// The state after each entry. Slot 0 holds the initial state.
    states: Vec<State>,
    effects: BTreeMap<Index, Effect>,
}

impl Default for Model {
    fn default() -> Self {
        let initial = State {
            revision: 1,
            compacted: -1,
            version: 1,
            key_count: 0,
            txn_ops_max: 128,
            leases: Arc::default(),
            accounts: Arc::default(),
            quotas: Arc::default(),
            alarms: Arc::default(),
        };
        Self {
            keys: Keys::default(),
            sessions: Sessions::default(),
            states: vec![initial],
            effects: BTreeMap::new(),
        }
    }
}

impl Model {
    /// The state after the entry at `index`, or `None` if that is not committed.
    pub(crate) fn at(&self, index: Index) -> Option<&State> {
        self.states.get(usize::try_from(index.0).ok()?)
    }

    pub(crate) fn newest(&self) -> &State {
        self.states.last().expect("the initial state is never removed")
    }

    /// The outcome of the entry at `index`, if it is a command.
    pub(crate) fn effect(&self, index: Index) -> Option<&Effect> {
        self.effects.get(&index)
    }

    /// The events of the revisions `from..=upto`, with their previous values.
    pub(crate) fn events(&self, from: i64, upto: i64) -> impl Iterator<Item = &WatchEvent> {
        self.keys.events(from, upto)
    }

    /// The number of live keys under a prefix, and the size of their records.
    pub(crate) fn usage(&self, prefix: &[u8], revision: i64) -> (u64, u64) {
        self.keys.usage(prefix, revision)
    }

    /// The pairs of a range at a revision, even if that is compacted.
    pub(crate) fn pairs(&self, key: &[u8], end: &[u8], revision: i64) -> Vec<&KeyValue> {
        self.keys.range(key, end, revision)
    }

    pub(crate) fn newest_session(&self) -> Option<ClientId> {
        self.sessions.newest()
    }

    /// Applies the next committed entry.
    pub(crate) fn apply(&mut self, entry: &Entry) {
        let mut state = self.newest().clone();
        let command = (entry.kind == EntryKind::Command).then(|| entry.payload.clone());
        if let Some(command) = command.and_then(|payload| Command::decode(payload).ok()) {
            let (result, is_duplicate) = self.submit(&mut state, entry, &command);
            self.effects.insert(entry.index, Effect { command, result, is_duplicate });
        }
        for event in self.keys.events(state.revision + 1, i64::MAX) {
            state.key_count += u64::from(!event.is_delete && event.kv.version == 1);
            state.key_count -= u64::from(event.is_delete);
        }
        state.revision = self.keys.revision();
        self.states.push(state);
    }

    fn submit(
        &mut self,
        state: &mut State,
        entry: &Entry,
        command: &Command,
    ) -> (WriteResult, bool) {
        if state.version < validation::version_min(command) {
            return (Err(RequestError::Undecodable), false);
        }
        self.sessions.advance_clock(entry.term, command.time_ms);
        let owner = state.accounts.is_enabled().then_some(&command.user);
        match command.session.map(|op| self.sessions.admit(op, owner)) {
            Some(Err(error)) => return (Err(error), false),
            Some(Ok(Some(stored))) => return (stored, true),
            Some(Ok(None)) | None => {}
        }
        let by = Requester { user: command.user.clone(), auth_revision: command.auth_revision };
        // A denial is not stored, so the client may retry after it has authenticated again.
        if let Err(error) = self.access(state, &by).request(&command.request) {
            return (Err(error), false);
        }
        let result = validation::check(&command.request, state)
            .and_then(|()| self.execute(state, entry, command));
        if let Some(op) = command.session {
            self.sessions.store(op, result.clone());
        }
        (result, false)
    }

    fn access<'a>(&'a self, state: &'a State, by: &'a Requester) -> Access<'a> {
        Access { keys: &self.keys, state, by }
    }

    fn execute(&mut self, state: &mut State, entry: &Entry, command: &Command) -> WriteResult {
        let revision = Revision(state.revision);
        let owner = state.accounts.is_enabled().then_some(&command.user);
        let set = |has_changed| Response::Set { revision, has_changed };
        Ok(match &command.request {
            Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) => {
                transactions::write(&mut self.keys, state, command)?
            }
            Request::Compact(compact) if compact.revision.0 <= state.compacted => {
                return Err(RequestError::Compacted);
            }
            Request::Compact(compact) if compact.revision > revision => {
                return Err(RequestError::FutureRevision);
            }
            Request::Compact(compact) => {
                state.compacted = compact.revision.0;
                Response::Compact(CompactResponse { revision })
            }
            Request::OpenSession { ttl_ms } => {
                let client = ClientId(entry.index.0);
                self.sessions.open(client, *ttl_ms, owner);
                Response::SessionOpened { revision, client }
            }
            Request::CloseSession { client } => {
                self.sessions.close(*client, owner)?;
                Response::SessionClosed { revision }
            }
            &Request::GrantLease { lease, ttl_s } => grant(state, entry.index, lease, ttl_s)?,
            &Request::RevokeLease { lease } => self.revoke(state, lease, command)?,
            Request::TendLeases { left, ended } => self.tend(state, left, ended, command),
            Request::Auth(request) => {
                Arc::make_mut(&mut state.accounts).apply(request)?;
                Response::Auth { revision }
            }
            &Request::RaiseVersion { version } => {
                self.sessions.on_version(version, entry.term, command.time_ms);
                state.version = state.version.max(version);
                Response::VersionRaised { revision, version: state.version }
            }
            Request::SetLimits(limits) => {
                state.txn_ops_max = limits.txn_ops_max;
                set(true)
            }
            &Request::SetAlarm { alarm, is_raised } => {
                let alarms = Arc::make_mut(&mut state.alarms);
                set(if is_raised { alarms.insert(alarm) } else { alarms.remove(&alarm) })
            }
            Request::SetQuota { prefix, size_bytes_max } => {
                let quotas = Arc::make_mut(&mut state.quotas);
                let before = quotas.remove(prefix);
                quotas.extend(size_bytes_max.map(|limit| (prefix.clone(), limit)));
                set(before != *size_bytes_max)
            }
        })
    }

    fn revoke(&mut self, state: &mut State, lease: LeaseId, command: &Command) -> WriteResult {
        if !state.leases.contains_key(&lease) {
            return Err(RequestError::LeaseNotFound);
        }
        if self.end_leases(state, &[lease], command) == 0 {
            return Err(RequestError::NoSpaceToDelete);
        }
        Ok(Response::LeaseRevoked { revision: Revision(self.keys.revision()), lease })
    }

    fn tend(
        &mut self,
        state: &mut State,
        left: &[(LeaseId, u64)],
        ended: &[LeaseId],
        command: &Command,
    ) -> Response {
        for (id, left_ms) in left {
            if let Some(lease) = Arc::make_mut(&mut state.leases).get_mut(id) {
                lease.left_ms = (*left_ms).min(lease.ttl_s.unsigned_abs() * 1_000);
            }
        }
        self.end_leases(state, ended, command);
        let leases = left.iter().map(|(lease, _)| lease).chain(ended).copied().collect();
        Response::LeasesTended { revision: Revision(self.keys.revision()), leases }
    }

    /// Deletes the leases whose keys fit into the command's limit on disk space, with those keys.
    /// Returns their number.
    fn end_leases(&mut self, state: &mut State, leases: &[LeaseId], command: &Command) -> usize {
        let mut room_bytes = command.deletion_bytes_max.unwrap_or(u64::MAX);
        let mut count = 0;
        for lease in leases {
            let keys = self.keys.of_lease(*lease, state.revision);
            let Some(left) = room_bytes.checked_sub(deletion_cost(keys.iter())) else { continue };
            room_bytes = left;
            count += 1;
            keys.iter().for_each(|key| self.keys.delete(key, state.revision + 1));
            Arc::make_mut(&mut state.leases).remove(lease);
        }
        count
    }
}

fn grant(state: &mut State, granted: Index, lease: LeaseId, ttl_s: i64) -> WriteResult {
    if lease == LeaseId::NONE {
        return Err(RequestError::LeaseNotFound);
    }
    if state.leases.contains_key(&lease) {
        return Err(RequestError::LeaseExists);
    }
    let ttl_s = ttl_s.max(1);
    let left_ms = ttl_s.unsigned_abs() * 1_000;
    Arc::make_mut(&mut state.leases).insert(lease, Lease { granted, ttl_s, left_ms });
    Ok(Response::LeaseGranted { revision: Revision(state.revision), lease, ttl_s })
}

/// The disk space that a leader allows for the tombstones and index entries of these keys.
fn deletion_cost<'a>(keys: impl Iterator<Item = &'a Bytes>) -> u64 {
    keys.map(|key| 48 + 3 * key.len() as u64).sum()
}
