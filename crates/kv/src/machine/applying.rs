//! Applies log entries in order. A large entry is applied in slices: steps that each do a bounded
//! amount of work.
//!
//! Slicing is necessary because the applying thread also sends heartbeats, and one entry may delete
//! or compact millions of records.
//!
//! Invariants:
//! - an entry's effects and response do not depend on how it was sliced;
//! - an entry becomes visible only when it is complete. Between slices, the applied position,
//!   revision, totals and changes queued for the table are those from before the entry;
//! - a slice that fails to read a record can be repeated;
//! - a crash between slices leaves no trace: the whole entry is reapplied to the last checkpoint.

use bytes::Bytes;
use kvraft_base::{Damage, Entry, EntryKind, Index, LeaseId, Members, Position, Reader, Records};

use crate::{
    api::{
        auth::Requester,
        command::{Command, Header, Origin, SessionOp},
        request::{CompactRequest, DeleteRangeRequest, PutRequest, Request, RequestOp},
        request_error::RequestError,
        response::{CompactResponse, Response, ResponseOp},
    },
    index::{History, removed::CompactedRecords},
    machine::{
        deletion_limit::DeletionLimit,
        kv::{Applied, Kv, Summary},
        quotas::QuotaChange,
        revocation::Revocation,
        txn::{RevisionWriter, TxnExecution},
    },
    read::{pair_loader::InlineAllowance, view::ReadError},
    state::{auth::Operation, sessions::OpState},
    types::{
        damage::undecodable,
        rev_key::RevKey,
        version::{StateError, VERSION_STORAGE},
        work_budget::WorkBudget,
    },
};

type Outcome = Result<Response, RequestError>;

/// The progress of applying an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The budget is exhausted. The caller must pass the same entry again.
    Unfinished,
    /// The entry is fully applied. `None` for no-ops and configurations, which have no waiting
    /// client.
    Done(Option<Applied>),
}

/// A partially applied command.
#[derive(Clone, Debug)]
pub(crate) struct EntryInProgress {
    position: Position,
    origin: Origin,
    /// The client session and operation id under which the result is stored for retries.
    session: Option<SessionOp>,
    duplicate: bool,
    work: Work,
}

/// The remaining work of a command.
#[derive(Clone, Debug)]
enum Work {
    Put(PutRequest),
    /// An unstarted deletion, which may become a range tombstone.
    Delete(DeleteRangeRequest, Option<DeletionLimit>),
    Txn(TxnExecution),
    Compact(Compaction),
    Revoke(Revocation, Response),
    Quota(QuotaChange),
    Finished(Outcome),
}

impl Kv {
    /// Applies the next entry in full. See [`Kv::apply_within`].
    ///
    /// # Errors
    /// As [`Kv::apply_within`].
    ///
    /// # Panics
    /// As [`Kv::apply_within`].
    pub fn apply(
        &mut self,
        records: &dyn Records,
        entry: &Entry,
    ) -> Result<Option<Applied>, StateError> {
        let mut budget = WorkBudget::UNLIMITED;
        let progress = self.apply_within(records, entry, &mut budget)?;
        self.expand_deletion(records, &mut budget)?;
        match progress {
            Progress::Done(applied) => Ok(applied),
            Progress::Unfinished => unreachable!("an unlimited budget is never exhausted"),
        }
    }

    /// Starts or continues applying the next entry, until it is done or the budget is exhausted.
    /// Always makes at least one step. A large deletion may leave work for [`Kv::expand_deletion`].
    ///
    /// # Errors
    /// [`StateError::Damage`] if a required record is missing or corrupt in the table. The call can
    /// be repeated once that record is repaired. After damage to any other row, `self` must be
    /// dropped. [`StateError::Unsupported`] if the entry raises the cluster version to one that
    /// this build does not support. Nothing is changed in that case.
    ///
    /// # Panics
    /// If entries are not contiguous, or a different entry is passed before the current one is
    /// done.
    pub fn apply_within(
        &mut self,
        records: &dyn Records,
        entry: &Entry,
        budget: &mut WorkBudget,
    ) -> Result<Progress, StateError> {
        let mut applying = match self.applying.take() {
            Some(applying) => applying,
            None => {
                let before = self.meta.applied;
                assert!(before.index.next() == entry.index, "entries are applied in order");
                assert!(before.term <= entry.term, "terms never decrease along the log");
                budget.spend_changes(1);
                match entry.kind {
                    EntryKind::Noop => return Ok(self.finish(entry, None, None)),
                    EntryKind::Config => return Ok(self.apply_members(entry)?),
                    EntryKind::Command => self.begin_command(records, entry)?,
                }
            }
        };
        assert!(applying.position == entry.position(), "the previous entry is unfinished");
        let result = match self.advance_work(records, entry.index, &mut applying, budget) {
            Ok(Some(result)) => result,
            unfinished => {
                // Keep the progress after damage too, so that the slice can be repeated.
                self.applying = Some(applying);
                return Ok(unfinished.map(|_| Progress::Unfinished)?);
            }
        };
        if let Some(op) = applying.session {
            self.sessions.keep(entry.index, op, &result, &mut self.overlay);
        }
        let EntryInProgress { position, origin, duplicate, .. } = applying;
        Ok(self.finish(entry, None, Some(Applied { origin, position, result, duplicate })))
    }

    /// Continues a command. Returns its result once it is done.
    fn advance_work(
        &mut self,
        records: &dyn Records,
        at: Index,
        applying: &mut EntryInProgress,
        budget: &mut WorkBudget,
    ) -> Result<Option<Outcome>, Damage> {
        // A session's result is replicated state, so it must not depend on a local option.
        let allowance = match applying.session {
            Some(_) => InlineAllowance::default(),
            None => InlineAllowance(self.read_options.inline_size_bytes_max),
        };
        Ok(match &mut applying.work {
            Work::Finished(result) => {
                // The placeholder is never read, because the entry ends here.
                Some(std::mem::replace(result, Err(RequestError::Undecodable)))
            }
            Work::Put(put) => {
                let done =
                    RevisionWriter::begin(self, records).put_standalone(put, allowance, budget);
                Some(ReadError::split(done.map(Response::Put))?)
            }
            Work::Delete(delete, limit) => {
                match self.delete_with_range_tombstone(records, at, delete, limit.as_ref())? {
                    Some(response) => Some(Ok(Response::DeleteRange(response))),
                    None => {
                        let op = RequestOp::DeleteRange(delete.clone());
                        applying.work = Work::Txn(TxnExecution::new(op, limit.take()));
                        self.advance_work(records, at, applying, budget)?
                    }
                }
            }
            Work::Txn(execution) => {
                ReadError::split(execution.advance(self, records, allowance, budget))?
                    .transpose()
                    .map(into_outcome)
            }
            Work::Compact(compacting) => compacting.advance(self, at, budget).map(Ok),
            Work::Revoke(revoking, response) => {
                let done = revoking.advance(self, records, at, budget)?;
                done.map(|revision| Ok(response.with_revision(revision)))
            }
            Work::Quota(change) => change.advance(self, records, at, budget)?,
        })
    }

    /// Whether an entry is partially applied.
    #[must_use]
    pub fn is_applying(&self) -> bool {
        self.applying.is_some()
    }

    /// The keys that a partially applied transaction has yet to attach to this lease.
    pub(crate) fn keys_to_attach(&self, lease: LeaseId) -> Vec<&Bytes> {
        match self.applying.as_ref().map(|applying| &applying.work) {
            Some(Work::Txn(txn)) => txn.keys_to_attach(lease),
            _ => Vec::new(),
        }
    }

    /// The revision of the compaction in progress, if any.
    pub(crate) fn compacting(&self) -> Option<i64> {
        match &self.applying.as_ref()?.work {
            Work::Compact(compacting) => Some(compacting.revision),
            Work::Put(_)
            | Work::Delete(..)
            | Work::Txn(_)
            | Work::Revoke(..)
            | Work::Quota(_)
            | Work::Finished(_) => None,
        }
    }

    fn apply_members(&mut self, entry: &Entry) -> Result<Progress, Damage> {
        let decoded = Members::decode(entry.payload.clone());
        let what = || format!("configuration at {}", entry.position());
        self.members = Some(decoded.map_err(|error| undecodable(what(), &error))?);
        Ok(self.finish(entry, Some(entry.payload.clone()), None))
    }

    /// Completes the entry and makes its effects visible.
    fn finish(
        &mut self,
        entry: &Entry,
        members: Option<Bytes>,
        applied: Option<Applied>,
    ) -> Progress {
        let before = self.summary.meta.revision;
        assert!(self.meta.revision - before <= 1, "an entry creates at most one revision");
        self.meta.applied = entry.position();

        // The entry that raises the version starts the running digest from the retained records.
        let added = self.index.take_added_digest();
        if self.summary.meta.cluster_version >= VERSION_STORAGE {
            self.meta.changes_digest = self.meta.changes_digest.wrapping_add(added);
        } else if self.meta.cluster_version >= VERSION_STORAGE {
            self.meta.changes_digest = self.index.totals().digest;
        }
        self.request_index_work();
        self.quotas.commit(entry.index, &mut self.overlay);
        self.metadata_log.record(entry.index, self.revision(), self.overlay.open_ops());
        self.metadata_log.shrink_to(self.read_options.metadata_size_bytes_max);
        self.overlay.seal(self.meta, members);
        self.summary = Summary::of(self.meta, &self.index, &self.sessions, &self.leases);
        Progress::Done(applied)
    }

    /// Decodes a command, advances the clock, and checks its session and permissions.
    fn begin_command(
        &mut self,
        records: &dyn Records,
        entry: &Entry,
    ) -> Result<EntryInProgress, StateError> {
        let position = entry.position();
        // Treat commands of a later cluster version as undecodable on all servers, as older builds
        // do.
        let command = Command::decode(entry.payload.clone()).ok();
        let version = self.meta.cluster_version;
        let command = command.filter(|command| command.version_min() <= version);
        let Some(command) = command else {
            let header = Header::decode(&mut Reader::new(entry.payload.clone()));
            let origin = header.map(|header| header.origin).unwrap_or_default();
            let work = Work::Finished(Err(RequestError::Undecodable));
            return Ok(EntryInProgress { position, origin, session: None, duplicate: false, work });
        };

        // Stop before any change if this build does not support the new version.
        if let Request::RaiseVersion { version } = command.request
            && self.meta.cluster_version < version
        {
            self.versions.check(version)?;
        }
        self.meta.advance_clock(entry.term, command.time_ms);
        self.sessions.expire(entry.index, self.meta.clock_ms, &mut self.overlay);
        let origin = command.origin;
        let finished = |result, duplicate| {
            let work = Work::Finished(result);
            Ok(EntryInProgress { position, origin, session: None, duplicate, work })
        };
        let by = Requester { user: command.user.clone(), auth_revision: command.auth_revision };
        let owner = self.auth.status().enabled.then_some(&by.user);
        if let Some(op) = command.session {
            let clock_ms = self.meta.clock_ms;
            match self.sessions.admit(entry.index, op, owner, clock_ms, &mut self.overlay) {
                Err(rejected) => return finished(Err(rejected), false),
                Ok(OpState::Done(kept)) => {
                    return finished(self.sessions.result(&self.overlay, records, op, kept)?, true);
                }
                Ok(OpState::New) => {}
            }
        }
        if let Err(rejected) =
            self.auth.permit(&self.leases, &by, Operation::Request(&command.request))
        {
            // Do not store the result, so that the client can retry the operation after
            // authenticating again.
            return finished(Err(rejected), false);
        }
        let session = command.session;
        let work = self.execute(entry, command);
        Ok(EntryInProgress { position, origin, session, duplicate: false, work })
    }

    /// Executes a command that reads nothing from the table. For any other, returns the work that
    /// remains to be done.
    fn execute(&mut self, entry: &Entry, command: Command) -> Work {
        let checked = command.request.check(self.limits.txn_ops_max);
        if let Err(rejected) = checked.and_then(|()| self.alarms.check(&command.request)) {
            return Work::Finished(Err(rejected));
        }
        let at = entry.index;
        let clock_ms = self.meta.clock_ms;
        let revision = self.revision();
        let owner = self.auth.status().enabled.then_some(&command.user);
        let limit = command.deletion_bytes_max.map(DeletionLimit::new);
        let result = match command.request {
            Request::Put(put) => return Work::Put(put),
            Request::DeleteRange(delete) => return Work::Delete(delete, limit),
            Request::Txn(txn) => return Work::Txn(TxnExecution::new(RequestOp::Txn(txn), limit)),
            Request::Compact(compact) => match self.admit_compaction(&compact) {
                // With the index on the disk, only record the compaction revision. The `Indexer`
                // finds the compacted records later.
                Ok(compacting) if self.is_index_on_disk() => {
                    self.set_compacted(compacting.revision);
                    Ok(Response::Compact(CompactResponse { revision }))
                }
                Ok(compacting) => return Work::Compact(compacting),
                Err(rejected) => Err(rejected),
            },
            Request::GrantLease { lease, ttl_s } => {
                let granted = self.leases.grant(at, lease, ttl_s, &mut self.overlay);
                granted.map(|ttl_s| Response::LeaseGranted { revision, lease, ttl_s })
            }
            Request::RevokeLease { lease } => return self.revoke(lease, limit),
            Request::TendLeases { left, ended } => {
                return self.tend_leases(at, &left, ended, limit);
            }
            Request::OpenSession { ttl_ms } => self
                .sessions
                .open(at, ttl_ms, owner, clock_ms, &mut self.overlay)
                .map(|client| Response::SessionOpened { revision, client }),
            Request::CloseSession { client } => self
                .sessions
                .close(at, client, owner, clock_ms, &mut self.overlay)
                .map(|()| Response::SessionClosed { revision }),
            Request::Auth(request) => {
                let done = self.auth.apply(at, request, &mut self.overlay);
                done.map(|()| Response::Auth { revision })
            }
            Request::RaiseVersion { version } => {
                self.meta.raise(version, entry.term, command.time_ms);
                let version = self.meta.cluster_version;
                Ok(Response::VersionRaised { revision, version })
            }
            Request::SetLimits(limits) => {
                limits.store(at, &mut self.overlay);
                let has_changed = std::mem::replace(&mut self.limits, limits) != limits;
                Ok(Response::Set { revision, has_changed })
            }
            Request::SetQuota { prefix, size_bytes_max } => {
                return Work::Quota(QuotaChange::new(prefix, size_bytes_max));
            }
            Request::SetAlarm { alarm, is_raised } => self
                .alarms
                .set(at, alarm, is_raised, &mut self.overlay)
                .map(|was_raised| Response::Set { revision, has_changed: was_raised != is_raised }),
        };
        Work::Finished(result)
    }

    fn revoke(&self, lease: LeaseId, limit: Option<DeletionLimit>) -> Work {
        if !self.leases.contains(lease) {
            return Work::Finished(Err(RequestError::LeaseNotFound));
        }
        if let Some(mut limit) = limit
            && let Err(rejected) = limit.add_lease(&self.leases, lease)
        {
            return Work::Finished(Err(rejected));
        }
        let response = Response::LeaseRevoked { revision: self.revision(), lease };
        Work::Revoke(Revocation::new(vec![lease]), response)
    }

    /// Records the remaining time of leases and revokes expired ones. An expired lease whose keys
    /// exceed the limit stays. The response lists it, so that the leader proposes its expiry again.
    fn tend_leases(
        &mut self,
        at: Index,
        left: &[(LeaseId, u64)],
        mut ended: Vec<LeaseId>,
        limit: Option<DeletionLimit>,
    ) -> Work {
        for (lease, left_ms) in left {
            self.leases.set_left(at, *lease, *left_ms, &mut self.overlay);
        }
        let leases = left.iter().map(|(lease, _)| *lease).chain(ended.iter().copied()).collect();
        if let Some(mut limit) = limit {
            ended.retain(|lease| limit.add_lease(&self.leases, *lease).is_ok());
        }
        let response = Response::LeasesTended { revision: self.revision(), leases };
        Work::Revoke(Revocation::new(ended), response)
    }

    fn admit_compaction(&self, compact: &CompactRequest) -> Result<Compaction, RequestError> {
        let revision = compact.revision.0;
        if revision <= self.meta.compacted {
            return Err(RequestError::Compacted);
        }
        if self.meta.revision < revision {
            return Err(RequestError::FutureRevision);
        }
        Ok(Compaction { revision, after: None, removed: Vec::new() })
    }
}

fn into_outcome(result: Result<ResponseOp, RequestError>) -> Outcome {
    result.map(|response| match response {
        ResponseOp::DeleteRange(response) => Response::DeleteRange(response),
        ResponseOp::Txn(response) => Response::Txn(response),
        ResponseOp::Range(_) | ResponseOp::Put(_) => {
            unreachable!("only deletes and transactions run incrementally")
        }
    })
}

/// A compaction of an index in memory. It visits every key and collects the records that it drops.
#[derive(Clone, Debug)]
struct Compaction {
    revision: i64,
    /// The last key visited.
    after: Option<Box<[u8]>>,
    removed: Vec<Vec<RevKey>>,
}

impl Compaction {
    fn advance(&mut self, kv: &mut Kv, at: Index, budget: &mut WorkBudget) -> Option<Response> {
        let after = self.after.take();
        let mut removed = Vec::new();
        let history = &mut kv.watched_history;
        let watched = history.from.unwrap_or(i64::MAX)..=self.revision;
        let keep_predecessors =
            |changes: &History| history.predecessors.extend(changes.predecessors(&watched));
        let memtable = &mut kv.index.active;
        self.after =
            memtable.compact(self.revision, after, budget, &mut removed, keep_predecessors);
        if !removed.is_empty() {
            self.removed.push(removed);
        }
        if self.after.is_some() {
            return None;
        }
        kv.set_compacted(self.revision);
        if !self.removed.is_empty() {
            let records = std::mem::take(&mut self.removed);
            kv.removed.push(CompactedRecords {
                loaded: kv.loaded,
                at,
                records,
                pins: kv.pins.rotate(),
            });
        }
        Some(Response::Compact(CompactResponse { revision: kv.revision() }))
    }
}
