//! A naive reference model that keeps a copy of the whole store for every revision.
//!
//! Random commands go to both the model and the state machine, with checkpoints and crashes in
//! between. All responses must agree.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{ClientId, EntryKind, LeaseId, OpId, Prng, Revision, checksum, checksum_append};
use proptest::prelude::*;

use super::{
    harness::{Machine, session},
    random,
    script::{parse_query, parse_request},
};
use crate::{
    Answer, CompactResponse, Compare, CompareResult, CompareTarget, DeleteRangeRequest,
    DeleteRangeResponse, HashKvResponse, KeyValue, LeaseTime, PutRequest, PutResponse, Query,
    RangeRequest, RangeResponse, Request, RequestError, RequestOp, Response, ResponseOp, SessionOp,
    SortOrder, SortTarget, TxnRequest, TxnResponse,
    state::sessions::{SESSION_TTL_MS_DEFAULT, SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN},
};

type Pairs = BTreeMap<Bytes, KeyValue>;
type Outcome = Result<Response, RequestError>;

/// One row of etcd's backend: main, sub, tombstone, key, row.
type Row = (i64, i64, bool, Bytes, Bytes);

#[derive(Clone, Debug, Default)]
struct Session {
    ttl_ms: u64,
    expires_ms: u64,
    acked: OpId,
    results: BTreeMap<OpId, Outcome>,
}

#[derive(Clone, Debug)]
struct Model {
    /// The store at every revision, compacted or not.
    stores: BTreeMap<i64, Pairs>,
    rows: Vec<Row>,
    compacted: i64,
    clock_ms: u64,
    version: u32,
    /// The time of the command being executed.
    time_ms: u64,
    /// The leader's clock: the latest `time_ms` of any command since the cluster reached version 2.
    /// One value is enough, because the model's leader never changes.
    leader_ms: Option<u64>,
    sessions: BTreeMap<ClientId, Session>,
    leases: BTreeMap<LeaseId, LeaseTime>,
}

/// A transaction in progress: its view of the store, and the rows that it wrote.
struct Work {
    main: i64,
    pairs: Pairs,
    rows: Vec<Row>,
}

impl Work {
    fn revision(&self) -> i64 {
        self.main - i64::from(self.rows.is_empty())
    }

    fn put(&mut self, put: &PutRequest) -> PutResponse {
        let before = self.pairs.get(&put.key).cloned();
        let old = before.clone().unwrap_or_default();
        let is_new = before.is_none();
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: if is_new { Revision(self.main) } else { old.create_revision },
            mod_revision: Revision(self.main),
            version: old.version + 1,
            value: if put.ignore_value { old.value } else { put.value.clone() },
            lease: if put.ignore_lease { old.lease } else { put.lease },
        };
        let sub = self.rows.len() as i64;
        self.rows.push((self.main, sub, false, put.key.clone(), kv.encode()));
        self.pairs.insert(put.key.clone(), kv);
        let prev_kv = if put.prev_kv { before } else { None };
        PutResponse { revision: Revision(self.main), prev_kv, deferred: None }
    }

    fn delete_if(&mut self, is_gone: impl Fn(&KeyValue) -> bool) -> Pairs {
        let gone: Pairs = self.pairs.clone().into_iter().filter(|(_, kv)| is_gone(kv)).collect();
        for key in gone.keys() {
            self.pairs.remove(key);
            let row = KeyValue { key: key.clone(), ..KeyValue::default() }.encode();
            self.rows.push((self.main, self.rows.len() as i64, true, key.clone(), row));
        }
        gone
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let inside = |key: &Bytes| is_inside(key, &delete.key, &delete.range_end);
        let gone = self.delete_if(|kv| inside(&kv.key));
        DeleteRangeResponse {
            revision: Revision(self.revision()),
            deleted: gone.len() as i64,
            prev_kvs: if delete.prev_kv { gone.into_values().collect() } else { Vec::new() },
            deferred: None,
        }
    }
}

fn is_inside(key: &Bytes, first: &Bytes, end: &Bytes) -> bool {
    match end.as_ref() {
        [] => key == first,
        [0] => first <= key,
        _ => first <= key && key < end,
    }
}

impl Model {
    fn new() -> Self {
        Self {
            stores: BTreeMap::from([(1, Pairs::new())]),
            rows: Vec::new(),
            compacted: -1,
            clock_ms: 0,
            version: 1,
            time_ms: 0,
            leader_ms: None,
            sessions: BTreeMap::new(),
            leases: BTreeMap::new(),
        }
    }

    fn revision(&self) -> i64 {
        *self.stores.last_key_value().unwrap().0
    }

    fn newest(&self) -> &Pairs {
        &self.stores[&self.revision()]
    }

    fn request(
        &mut self,
        index: u64,
        time_ms: u64,
        session: Option<SessionOp>,
        request: &Request,
    ) -> (Outcome, bool) {
        if self.version < 4 && is_lease_request(request) {
            return (Err(RequestError::Undecodable), false);
        }
        match &mut self.leader_ms {
            None => self.clock_ms = self.clock_ms.max(time_ms),
            Some(before) => {
                self.clock_ms += time_ms.saturating_sub(*before);
                *before = time_ms.max(*before);
            }
        }
        self.time_ms = time_ms;
        let clock_ms = self.clock_ms;
        self.sessions.retain(|_, session| clock_ms < session.expires_ms);
        let Some(SessionOp { client, op, acked }) = session else {
            return (self.execute(index, request), false);
        };
        let Some(session) = self.sessions.get_mut(&client) else {
            return (Err(RequestError::SessionUnknown), false);
        };
        session.expires_ms = clock_ms + session.ttl_ms;
        session.acked = session.acked.max(acked);
        let acked = session.acked;
        session.results.retain(|op, _| acked < *op);
        if op <= acked {
            return (Err(RequestError::OpAcknowledged { client, op }), false);
        }
        if let Some(result) = session.results.get(&op) {
            return (result.clone(), true);
        }
        let result = self.execute(index, request);
        if let Some(session) = self.sessions.get_mut(&client) {
            session.results.insert(op, result.clone());
        }
        (result, false)
    }

    fn execute(&mut self, index: u64, request: &Request) -> Outcome {
        request.check(kvraft_base::limits::TXN_OPS_MAX)?;
        let revision = Revision(self.revision());
        match request {
            Request::Put(put) => {
                self.check_lease(put)?;
                self.check_put(put)?;
                Ok(Response::Put(self.change(|work| work.put(put))))
            }
            Request::DeleteRange(delete) => {
                Ok(Response::DeleteRange(self.change(|work| work.delete(delete))))
            }
            Request::Txn(txn) => {
                let before = self.clone();
                before.check_txn(txn)?;
                let response = self.change(|work| before.txn(txn, work));
                let revision = Revision(self.revision());
                Ok(Response::Txn(TxnResponse { revision, ..response }))
            }
            Request::Compact(compact) if compact.revision.0 <= self.compacted => {
                Err(RequestError::Compacted)
            }
            Request::Compact(compact) if revision < compact.revision => {
                Err(RequestError::FutureRevision)
            }
            Request::Compact(compact) => {
                self.compacted = compact.revision.0;
                self.rows = self.rows_after(self.compacted, true);
                Ok(Response::Compact(CompactResponse { revision }))
            }
            Request::OpenSession { ttl_ms } => {
                let ttl_ms = if *ttl_ms == 0 { SESSION_TTL_MS_DEFAULT } else { *ttl_ms };
                let ttl_ms = ttl_ms.clamp(SESSION_TTL_MS_MIN, SESSION_TTL_MS_MAX);
                let expires_ms = self.clock_ms + ttl_ms;
                let session = Session { ttl_ms, expires_ms, ..Session::default() };
                self.sessions.insert(ClientId(index), session);
                Ok(Response::SessionOpened { revision, client: ClientId(index) })
            }
            Request::CloseSession { client } => match self.sessions.remove(client) {
                Some(_) => Ok(Response::SessionClosed { revision }),
                None => Err(RequestError::SessionUnknown),
            },
            Request::GrantLease { .. }
            | Request::RevokeLease { .. }
            | Request::TendLeases { .. } => self.execute_for_leases(request),
            Request::Auth(_) => unreachable!("auth is tested separately"),
            Request::SetLimits(_) | Request::SetAlarm { .. } | Request::SetQuota { .. } => {
                unreachable!("tested separately")
            }
            Request::RaiseVersion { version } => {
                if self.version < 2 && *version >= 2 {
                    self.leader_ms = Some(self.time_ms);
                }
                self.version = self.version.max(*version);
                Ok(Response::VersionRaised { revision, version: self.version })
            }
        }
    }

    fn execute_for_leases(&mut self, request: &Request) -> Outcome {
        let revision = Revision(self.revision());
        match request {
            Request::GrantLease { lease, .. } if *lease == LeaseId::NONE => {
                Err(RequestError::LeaseNotFound)
            }
            Request::GrantLease { lease, .. } if self.leases.contains_key(lease) => {
                Err(RequestError::LeaseExists)
            }
            &Request::GrantLease { lease, ttl_s } => {
                let ttl_s = ttl_s.max(1);
                self.leases.insert(lease, LeaseTime::full(ttl_s));
                Ok(Response::LeaseGranted { revision, lease, ttl_s })
            }
            &Request::RevokeLease { lease } if !self.leases.contains_key(&lease) => {
                Err(RequestError::LeaseNotFound)
            }
            &Request::RevokeLease { lease } => {
                let revision = self.end_leases(&[lease]);
                Ok(Response::LeaseRevoked { revision, lease })
            }
            Request::TendLeases { left, ended } => {
                for (lease, left_ms) in left {
                    if let Some(time) = self.leases.get_mut(lease) {
                        time.left_ms = *left_ms.min(&LeaseTime::full(time.ttl_s).left_ms);
                    }
                }
                let revision = self.end_leases(ended);
                let leases = left.iter().map(|(lease, _)| lease).chain(ended).copied().collect();
                Ok(Response::LeasesTended { revision, leases })
            }
            other => panic!("{other:?} is not about leases"),
        }
    }

    fn change<T>(&mut self, act: impl FnOnce(&mut Work) -> T) -> T {
        let main = self.revision() + 1;
        let mut work = Work { main, pairs: self.newest().clone(), rows: Vec::new() };
        let result = act(&mut work);
        if !work.rows.is_empty() {
            self.rows.extend(work.rows);
            self.stores.insert(main, work.pairs);
        }
        result
    }

    /// The rows that survive a compaction at `revision`. If `tombstones` is false, tombstones at
    /// that revision are dropped too, as `HashKV` assumes.
    fn rows_after(&self, revision: i64, tombstones: bool) -> Vec<Row> {
        let is_last = |row: &Row| {
            let later = |other: &&Row| other.3 == row.3 && (row.0, row.1) < (other.0, other.1);
            !self.rows.iter().filter(later).any(|other| other.0 <= revision)
        };
        let stays = |row: &&Row| {
            let kept_tombstone = row.0 == revision && tombstones;
            revision < row.0 || (is_last(row) && (!row.2 || kept_tombstone))
        };
        self.rows.iter().filter(stays).cloned().collect()
    }

    fn check_lease(&self, put: &PutRequest) -> Result<(), RequestError> {
        let exists = put.lease == LeaseId::NONE || self.leases.contains_key(&put.lease);
        exists.then_some(()).ok_or(RequestError::LeaseNotFound)
    }

    fn end_leases(&mut self, ended: &[LeaseId]) -> Revision {
        self.change(|work| {
            for lease in ended {
                work.delete_if(|kv| kv.lease == *lease);
            }
        });
        self.leases.retain(|lease, _| !ended.contains(lease));
        Revision(self.revision())
    }

    fn check_put(&self, put: &PutRequest) -> Result<(), RequestError> {
        let must_exist = put.ignore_value || put.ignore_lease;
        match self.newest().contains_key(&put.key) {
            false if must_exist => Err(RequestError::KeyNotFound),
            _ => Ok(()),
        }
    }

    fn branch<'a>(&self, txn: &'a TxnRequest) -> (bool, &'a [RequestOp]) {
        let succeeded = txn.compare.iter().all(|compare| self.compare(compare));
        (succeeded, if succeeded { &txn.success } else { &txn.failure })
    }

    fn check_txn(&self, txn: &TxnRequest) -> Result<(), RequestError> {
        for op in self.branch(txn).1 {
            match op {
                RequestOp::Range(range) => match range.revision.0 {
                    0 => {}
                    revision if self.revision() < revision => {
                        return Err(RequestError::FutureRevision);
                    }
                    revision if revision < self.compacted => return Err(RequestError::Compacted),
                    _ => {}
                },
                RequestOp::Put(put) => {
                    if self.version < 6 {
                        self.check_put(put)?;
                    }
                    self.check_lease(put)?;
                    self.check_put(put)?;
                }
                RequestOp::DeleteRange(_) => {}
                RequestOp::Txn(txn) => self.check_txn(txn)?,
            }
        }
        Ok(())
    }

    /// Executes a transaction on `work`. Comparisons read `self`, the store as it was before the
    /// outermost transaction.
    fn txn(&self, txn: &TxnRequest, work: &mut Work) -> TxnResponse {
        let (succeeded, ops) = self.branch(txn);
        let mut responses = Vec::new();
        for op in ops {
            responses.push(match op {
                RequestOp::Range(range) => {
                    let pairs = match range.revision.0 {
                        revision if revision > 0 => &self.stores[&revision],
                        _ => &work.pairs,
                    };
                    ResponseOp::Range(range_of(pairs, range, work.revision()))
                }
                RequestOp::Put(put) => ResponseOp::Put(work.put(put)),
                RequestOp::DeleteRange(delete) => ResponseOp::DeleteRange(work.delete(delete)),
                RequestOp::Txn(inner) => ResponseOp::Txn(self.txn(inner, work)),
            });
        }
        TxnResponse { revision: Revision(0), succeeded, responses }
    }

    fn compare(&self, compare: &Compare) -> bool {
        let inside = |kv: &&KeyValue| is_inside(&kv.key, &compare.key, &compare.range_end);
        let mut kvs: Vec<KeyValue> = self.newest().values().filter(inside).cloned().collect();
        if kvs.is_empty() {
            if matches!(compare.target, CompareTarget::Value(_)) {
                return false;
            }
            kvs.push(KeyValue::default());
        }
        kvs.iter().all(|kv| {
            let (equal, less) = match &compare.target {
                CompareTarget::Version(v) => (kv.version == *v, kv.version < *v),
                CompareTarget::Create(r) => (kv.create_revision == *r, kv.create_revision < *r),
                CompareTarget::Mod(r) => (kv.mod_revision == *r, kv.mod_revision < *r),
                CompareTarget::Value(v) => (kv.value == v, kv.value < v),
                CompareTarget::Lease(l) => (kv.lease == *l, kv.lease < *l),
            };
            match compare.result {
                CompareResult::Equal => equal,
                CompareResult::NotEqual => !equal,
                CompareResult::Less => less,
                CompareResult::Greater => !equal && !less,
            }
        })
    }

    fn range(&self, range: &RangeRequest) -> Result<RangeResponse, RequestError> {
        if range.key.is_empty() {
            return Err(RequestError::EmptyKey);
        }
        let wanted = range.revision.0;
        if self.revision() < wanted {
            return Err(RequestError::FutureRevision);
        }
        let revision = if wanted <= 0 { self.revision() } else { wanted };
        if revision < self.compacted {
            return Err(RequestError::Compacted);
        }
        Ok(range_of(&self.stores[&revision], range, self.revision()))
    }

    fn hash_kv(&self, wanted: i64) -> Result<HashKvResponse, RequestError> {
        if 0 < wanted && wanted < self.compacted {
            return Err(RequestError::Compacted);
        }
        if self.revision() < wanted {
            return Err(RequestError::FutureRevision);
        }
        let revision = if wanted == 0 { self.revision() } else { wanted };
        let kept: Vec<Row> = self.rows_after(revision, false);
        let kept: Vec<&Row> = kept.iter().filter(|row| row.0 <= revision).collect();
        let mut hash = checksum(b"key");
        for row in &self.rows {
            let (main, sub, tombstone, _, value) = row;
            let dropped = *main <= self.compacted && !kept.is_empty() && !kept.contains(&row);
            if revision < *main || dropped || (*main == self.compacted && *tombstone) {
                continue;
            }
            hash = checksum_append(hash, &main.to_be_bytes());
            hash = checksum_append(hash, b"_");
            hash = checksum_append(hash, &sub.to_be_bytes());
            hash = checksum_append(hash, if *tombstone { b"t" } else { b"" });
            hash = checksum_append(hash, value);
        }
        Ok(HashKvResponse {
            revision: Revision(self.revision()),
            hash,
            compact_revision: Revision(self.compacted),
            hash_revision: Revision(revision),
        })
    }
}

fn range_of(pairs: &Pairs, range: &RangeRequest, revision: i64) -> RangeResponse {
    let inside = |kv: &&KeyValue| is_inside(&kv.key, &range.key, &range.range_end);
    let all: Vec<KeyValue> = pairs.values().filter(inside).cloned().collect();
    let count = all.len() as i64;
    let revision = Revision(revision);
    if range.count_only {
        return RangeResponse { revision, count, ..RangeResponse::default() };
    }
    let within = |value: Revision, min: Revision, max: Revision| {
        (min.0 == 0 || min <= value) && (max.0 == 0 || value <= max)
    };
    let mut kvs = all;
    kvs.retain(|kv| within(kv.mod_revision, range.min_mod_revision, range.max_mod_revision));
    kvs.retain(|kv| {
        within(kv.create_revision, range.min_create_revision, range.max_create_revision)
    });
    let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let more = limit < kvs.len();
    // Without a sort order or filter, only the first `limit + 1` pairs in key order are kept, and
    // only those are sorted by the sort target.
    let filters = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    if range.sort_order == SortOrder::None && filters == [Revision(0); 4] {
        kvs.truncate(limit.saturating_add(1));
    }
    match range.sort_target {
        SortTarget::Key => {}
        SortTarget::Version => kvs.sort_by_key(|kv| sign(kv.version, range)),
        SortTarget::Create => kvs.sort_by_key(|kv| sign(kv.create_revision.0, range)),
        SortTarget::Mod => kvs.sort_by_key(|kv| sign(kv.mod_revision.0, range)),
        SortTarget::Value if range.sort_order == SortOrder::Descend => {
            kvs.sort_by(|one, other| other.value.cmp(&one.value));
        }
        SortTarget::Value => kvs.sort_by(|one, other| one.value.cmp(&other.value)),
    }
    if range.sort_target == SortTarget::Key && range.sort_order == SortOrder::Descend {
        kvs.reverse();
    }
    kvs.truncate(limit);
    if range.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    RangeResponse { revision, kvs, deferred: None, more, count }
}

fn sign(value: i64, range: &RangeRequest) -> i64 {
    if range.sort_order == SortOrder::Descend { -value } else { value }
}

#[derive(Clone, Debug)]
enum Step {
    Request { session: Option<SessionOp>, after_ms: u64, request: Request },
    Range(RangeRequest),
    HashKv(i64),
    Noop,
    Checkpoint(usize),
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    let session = (1..12_u64, 1..12_u64, 0..6_u64).prop_map(|(client, op, behind)| SessionOp {
        client: ClientId(client),
        op: OpId(op),
        acked: OpId(op.saturating_sub(behind + 1)),
    });
    let request = (prop::option::weighted(0.4, session), 0..800_u64, random::request());
    prop_oneof![
        12 => request.prop_map(|(session, after_ms, request)| {
            Step::Request { session, after_ms, request }
        }),
        4 => random::range().prop_map(Step::Range),
        3 => prop_oneof![Just(0), -1..30_i64].prop_map(Step::HashKv),
        1 => Just(Step::Noop),
        3 => (0..2000_usize).prop_map(Step::Checkpoint),
        2 => Just(Step::Crash),
    ]
}

fn run(steps: Vec<Step>) {
    let mut machine = Machine::default();
    let mut model = Model::new();
    for step in steps {
        match step {
            Step::Request { session, after_ms, request } => {
                machine.time_ms += after_ms;
                let applied = machine.request_as(session, request.clone());
                let index = machine.log.len() as u64;
                let expected = model.request(index, machine.time_ms, session, &request);
                assert_eq!((applied.result, applied.duplicate), expected, "{request:?}");
                assert_eq!(machine.kv.revision().0, model.revision());
                assert_eq!(machine.kv.compacted().0, model.compacted);
                let stats = machine.kv.stats();
                assert_eq!(stats.key_count, model.newest().len() as u64);
                assert_eq!(stats.change_count, model.rows.len() as u64);
                let size: usize = model.rows.iter().map(|row| row.4.len()).sum();
                assert_eq!(stats.records_size_bytes, size as u64);
                assert!(machine.kv.leases().eq(model.leases.iter().map(|(id, time)| (*id, *time))));
                (1..4).for_each(|id| check_lease_query(&machine, &model, LeaseId(id)));
            }
            Step::Range(range) => {
                let answer = machine.query(&Query::Range(range.clone()));
                assert_eq!(answer, model.range(&range).map(Answer::Range), "{range:?}");
            }
            Step::HashKv(revision) => {
                let answer = machine.query(&Query::HashKv { revision: Revision(revision) });
                assert_eq!(answer, model.hash_kv(revision).map(Answer::HashKv));
            }
            Step::Noop => assert_eq!(machine.entry(EntryKind::Noop, Bytes::new()), None),
            Step::Checkpoint(size_bytes) => {
                machine.write_checkpoint(size_bytes);
            }
            Step::Crash => machine.crash(),
        }
    }
    checkpoint_all(machine, &model);
}

fn is_lease_request(request: &Request) -> bool {
    matches!(
        request,
        Request::GrantLease { .. } | Request::RevokeLease { .. } | Request::TendLeases { .. }
    )
}

/// Asserts that a lease has the model's TTL, and exactly the keys whose pairs reference it.
fn check_lease_query(machine: &Machine, model: &Model, lease: LeaseId) {
    let Ok(Answer::Lease(answer)) = machine.query(&Query::Lease { lease }) else {
        panic!("a lease query never fails");
    };
    assert_eq!(answer.ttl_s, model.leases.get(&lease).map(|time| time.ttl_s));
    let named = model.newest().values().filter(|kv| kv.lease == lease).map(|kv| &kv.key);
    assert!(answer.keys.iter().eq(named), "keys of lease {lease}");
}

/// Asserts that after a full checkpoint the table holds exactly the model's rows and loads to the
/// same state.
fn checkpoint_all(mut machine: Machine, model: &Model) {
    while machine.write_checkpoint(500) {}
    assert_eq!(machine.kv.overlay_size_bytes(), 0);
    let rows = machine.memory.0.iter().filter(|((t, _), _)| *t == kvraft_base::TableId::Records);
    let rows: Vec<&Bytes> = rows.map(|(_, row)| row).collect();
    let expected: Vec<&Bytes> = model.rows.iter().map(|row| &row.4).collect();
    assert_eq!(rows, expected);
    let live = machine.kv.clone();
    machine.crash();
    assert_eq!(machine.kv.applied(), live.applied());
    assert_eq!(machine.kv.sessions, live.sessions);
    assert_eq!(machine.kv.leases, live.leases);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]

    /// The state machine agrees with the model under any sequence of checkpoints and crashes.
    #[test]
    fn agrees_with_the_model(steps in prop::collection::vec(step(), 1..60)) {
        run(steps);
    }
}

/// A request on three keys and two leases, in script syntax.
fn dense_request(prng: &mut Prng) -> String {
    let key = prng.one_of(&["a", "b", "c"]);
    let value = prng.below(3);
    let lease = prng.between(1, 2);
    match prng.below(16) {
        0..2 => format!("put {key} {value} prev"),
        2..5 => format!("put {key} {value} lease={lease}"),
        5 => format!("put {key} '' {}", prng.one_of(&["ignore_value", "ignore_lease"])),
        6 => format!("del {} prev", prng.one_of(&["''", "a c", "a z"])),
        7 => format!("del {key}"),
        8 => format!("txn if then ( put {key} 1 ) ( txn if value:{key}=1 then ( get a z ) )"),
        9..12 => format!("grant {lease} 10"),
        12 => format!("{} {lease}", prng.one_of(&["revoke", "expire"])),
        _ => format!("compact {}", prng.between(1, 12)),
    }
}

fn dense_step(prng: &mut Prng) -> Step {
    match prng.below(12) {
        0 => Step::Checkpoint(prng.one_of(&[1, usize::MAX])),
        1 => Step::Crash,
        2..6 => {
            let filter = prng.one_of(&["min_mod", "max_mod", "min_create", "max_create"]);
            let option = prng.one_of(&["rev", filter]);
            let limit = prng.one_of(&[-1, 0, 1, 2]);
            let line = format!("get a z limit={limit} {option}={}", prng.below(12));
            let Query::Range(range) = parse_query(&line) else { panic!("{line} is not a range") };
            Step::Range(range)
        }
        _ => {
            let op = prng.between(1, 5);
            let session = if prng.chance(1, 4) { session(1, op, prng.below(op)) } else { None };
            Step::Request { session, after_ms: 0, request: parse_request(&dense_request(prng)) }
        }
    }
}

/// The requests of `step` cover all options, but rarely name a session, lease or past revision that
/// exists. These requests usually do.
#[test]
fn dense_histories_agree_with_the_model() {
    for seed in 0..400 {
        let mut prng = Prng::new(seed);
        let setup = ["open 0", "raise 6"].map(parse_request);
        let setup = setup.map(|request| Step::Request { session: None, after_ms: 0, request });
        let steps = (0..60).map(|_| dense_step(&mut prng));
        run(setup.into_iter().chain(steps).collect());
    }
}
