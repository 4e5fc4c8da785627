//! Query execution in slices (steps of bounded work), so that a huge query does not stall other
//! work.
//!
//! A slice ends when its [`WorkBudget`] is spent. The state may change between slices.
//!
//! Invariants:
//! - a query sees one revision: the store's revision at its first slice. Records are immutable and
//!   newer ones are skipped, so later slices see the same state;
//! - only a compaction beyond that revision can remove unread data. The query then restarts at the
//!   current revision, or is rejected as if it had just arrived. A hash restarts after any
//!   compaction, because its rule depends on the compaction revision;
//! - a query buffers at most [`ANSWER_SIZE_BYTES_MAX`];
//! - a partially applied entry is invisible: its changes have a newer revision, and records that a
//!   compaction is about to remove are not read.

use bytes::Bytes;
use kvraft_base::{Damage, Index, Records, Revision};

use crate::{
    api::{
        auth::{Action, Requester},
        deferred::PairBatch,
        request::{Compare, CompareTarget, Query, RangeRequest, RequestOp},
        request_error::RequestError,
        response::{Answer, LeaseAnswer, RangeResponse, ResponseOp, TxnResponse},
    },
    machine::{events::EventCursor, kv::Kv},
    read::{
        hash::HashCursor,
        keys_size::KeysSizeCursor,
        pair_loader::{self, InlineAllowance},
        range_cursor::{CompareCursor, RangeCursor},
        view::{ReadError, View},
    },
    state::auth::Operation,
    types::work_budget::WorkBudget,
};

/// Bound on the memory that one request uses to select and sort its pairs. Values count only if the
/// request sorts by them.
pub(crate) const ANSWER_SIZE_BYTES_MAX: usize = 256 << 20;

/// A query and its progress.
#[derive(Clone, Debug)]
pub struct ReadCursor {
    /// The requester.
    by: Requester,
    query: Box<Query>,
    /// The applied index when the query started.
    index: Index,
    progress: Option<Progress>,
}

/// A query's partial results.
#[derive(Clone, Debug)]
struct Progress {
    /// The store's revision and compaction revision when the query started.
    revision: i64,
    compacted: i64,
    /// The branch that a transaction took. `None` for a plain range.
    succeeded: Option<bool>,
    /// The responses to a transaction's completed ranges, and their total size.
    done: Vec<RangeResponse>,
    done_size_bytes: usize,
    allowance: InlineAllowance,
    stage: Stage,
}

#[derive(Clone, Debug)]
enum Stage {
    /// The comparisons of a transaction, before its branch is known.
    Compare(CompareCursor),
    Range(RangeCursor),
    /// The encoded pairs that a `Query::Pairs` has read so far.
    Pairs(Vec<Bytes>),
    /// A `Query::Pairs` for the events of a watch response.
    Events(EventCursor),
    Hash(HashCursor),
    KeysSize(KeysSizeCursor),
    /// All ranges are done.
    Done,
}

impl ReadCursor {
    /// Creates an unstarted query.
    #[must_use]
    pub fn new(query: impl Into<Box<Query>>) -> Self {
        let mut by = Requester::default();
        let mut query: Box<Query> = query.into();
        while let Query::OnBehalfOf { by: requester, query: inner } = *query {
            by = requester;
            query = inner;
        }
        Self { by, query, index: Index::ZERO, progress: None }
    }

    /// The applied index when the query started, which identifies the state that its response
    /// reflects.
    #[must_use]
    pub fn index(&self) -> Index {
        self.index
    }

    /// Discards partial results after the state was replaced.
    pub fn restart(&mut self) {
        self.progress = None;
    }

    /// Whether the query completes quickly and buffers almost nothing.
    #[must_use]
    pub fn is_small(&self) -> bool {
        match &*self.query {
            Query::Range(range) | Query::RangePage(range) => range.range_end.is_empty(),
            Query::Lease { .. }
            | Query::Leases
            | Query::Quotas
            | Query::Metadata { .. }
            | Query::Auth(_)
            | Query::CheckAccess(_) => true,
            Query::Pairs(_) | Query::KeysSize(_) => false,
            Query::Txn(_) | Query::HashKv { .. } | Query::Hash | Query::OnBehalfOf { .. } => false,
        }
    }

    /// The approximate number of bytes buffered.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let Some(progress) = &self.progress else { return 0 };
        let stage_size_bytes = match &progress.stage {
            Stage::Range(range) => range.size_bytes(),
            Stage::Pairs(rows) => rows.iter().map(Bytes::len).sum(),
            Stage::Events(events) => events.size_bytes(),
            Stage::Compare(_) | Stage::Hash(_) | Stage::KeysSize(_) | Stage::Done => 0,
        };
        stage_size_bytes + progress.done_size_bytes
    }

    /// The query's range, or the range at `index` in the branch that a transaction took.
    fn range(&self, succeeded: Option<bool>, index: usize) -> Option<&RangeRequest> {
        match &*self.query {
            Query::Range(range) | Query::RangePage(range) => (index == 0).then_some(range),
            Query::Txn(txn) => txn.ranges(succeeded?).nth(index),
            _ => None,
        }
    }

    fn check_size(&self) -> Result<(), RequestError> {
        if self.size_bytes() > ANSWER_SIZE_BYTES_MAX {
            return Err(RequestError::AnswerTooLarge);
        }
        Ok(())
    }
}

impl Query {
    /// The approximate memory size of the query while it is pending.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let range_size = |range: &RangeRequest| range.key.len() + range.range_end.len();
        match self {
            Self::Range(range) | Self::RangePage(range) => range_size(range),
            Self::KeysSize(delete) => delete.key.len() + delete.range_end.len(),
            Self::Txn(txn) => {
                let compares = txn.compare.iter().map(|compare| {
                    let value = match &compare.target {
                        CompareTarget::Value(value) => value.len(),
                        _ => 0,
                    };
                    size_of::<Compare>() + compare.key.len() + compare.range_end.len() + value
                });
                let ops = txn.success.iter().chain(&txn.failure).map(|op| {
                    let bytes =
                        if let RequestOp::Range(range) = op { range_size(range) } else { 0 };
                    size_of::<RequestOp>() + bytes
                });
                compares.chain(ops).sum()
            }
            Self::CheckAccess(Action::Watch(spans)) => spans
                .iter()
                .map(|(key, end)| size_of::<(Bytes, Bytes)>() + key.len() + end.len())
                .sum(),
            Self::Pairs(batch) => batch.size_bytes(),
            Self::OnBehalfOf { by, query } => by.user.len() + query.size_bytes(),
            Self::HashKv { .. }
            | Self::Hash
            | Self::Lease { .. }
            | Self::Leases
            | Self::Quotas
            | Self::Metadata { .. }
            | Self::Auth(_)
            | Self::CheckAccess(_) => 0,
        }
    }
}

impl Kv {
    /// Executes a query against the current state, without slicing.
    ///
    /// # Errors
    /// [`Damage`] if a required record is missing or corrupt in the table.
    pub fn query(
        &self,
        records: &dyn Records,
        query: &Query,
    ) -> Result<Result<Answer, RequestError>, Damage> {
        let mut reading = ReadCursor::new(query.clone());
        let answer = self.read_within(records, &mut reading, &mut WorkBudget::UNLIMITED.clone())?;
        Ok(answer.expect("an unlimited budget is never exhausted"))
    }

    /// Whether a query can proceed now. While a compaction is being applied, only ranges that it
    /// does not affect can proceed. Other queries wait for it to finish.
    #[must_use]
    pub fn can_read(&self, reading: &ReadCursor) -> bool {
        match *reading.query {
            // Wait while an entry is partially applied, because it may be revoking leases.
            Query::Lease { .. } | Query::Leases | Query::Metadata { .. } => {
                return !self.is_applying();
            }
            // Permission checks never wait: auth changes are never partially applied, and lease
            // keep-alives, which need this check, must not be delayed.
            Query::CheckAccess(_) => return true,
            // A compaction cannot affect deferred pairs or events, because they are pinned.
            Query::Pairs(_) => return true,
            // A hash needs all records of a deletion.
            Query::Hash | Query::HashKv { .. } if self.is_expanding() => return false,
            _ => {}
        }
        let Some(revision) = self.compacting() else { return true };
        let (Query::Range(range) | Query::RangePage(range)) = &*reading.query else { return false };
        let progress = reading.progress.as_ref();
        progress.map_or(range.revision.0 <= 0, |progress| progress.outlives(revision))
    }

    /// Continues a query until it completes, or returns `None` when the budget is spent. Always
    /// makes at least one step. Call only if [`Kv::can_read`] is true.
    ///
    /// # Errors
    /// [`Damage`] if a required record is missing or corrupt in the table.
    pub fn read_within(
        &self,
        records: &dyn Records,
        reading: &mut ReadCursor,
        budget: &mut WorkBudget,
    ) -> Result<Option<Result<Answer, RequestError>>, Damage> {
        let is_overtaken =
            reading.progress.as_ref().is_some_and(|it| it.compacted != self.meta.compacted);
        match ReadError::split(self.advance(records, reading, budget))? {
            // Start over, because a transaction may now take its other branch.
            Err(RequestError::Compacted) if is_overtaken => {
                self.read_within(records, reading, budget)
            }
            answer => Ok(answer.transpose()),
        }
    }

    /// Adds the [`TableId::Records`](kvraft_base::TableId::Records) keys that a range or a batch
    /// will read next within the budget. Other queries add none. The keys are only a hint for
    /// prefetching, so neither permissions nor the revision are checked.
    ///
    /// # Errors
    /// [`Damage`] if the index is missing or corrupt in the table.
    pub fn upcoming_records(
        &self,
        records: &dyn Records,
        reading: &ReadCursor,
        budget: &mut WorkBudget,
        keys: &mut Vec<Bytes>,
    ) -> Result<(), Damage> {
        if let Query::Pairs(batch) = &*reading.query {
            let read_count = match &reading.progress {
                Some(Progress { stage: Stage::Pairs(rows), .. }) => rows.len(),
                _ => 0,
            };
            pair_loader::upcoming_records(&batch.pairs[read_count..], budget, keys);
            return Ok(());
        }
        let (Query::Range(request) | Query::RangePage(request)) = &*reading.query else {
            return Ok(());
        };
        let not_started = RangeCursor::at(match request.revision.0 {
            revision @ 1.. => revision,
            _ => self.meta.revision,
        });
        let range = match &reading.progress {
            Some(Progress { stage: Stage::Range(range), .. }) => range,
            _ => &not_started,
        };
        range.upcoming_records(&self.view_at(records, range.at), request, budget, keys)
    }

    fn permit_query(&self, by: &Requester, query: &Query) -> Result<(), RequestError> {
        self.auth.permit(&self.leases, by, Operation::Query(query))?;
        let Query::CheckAccess(Action::KeepAlive { lease }) = *query else { return Ok(()) };
        // A transaction may have detached the lease's old keys, and not yet attached the new ones.
        // With those, the verdict is the one from before or after the entry.
        self.auth.permit(&self.leases, by, Operation::Writes(&self.keys_to_attach(lease)))
    }

    /// Runs one slice of a query. A transaction compares first, and then reads its ranges in order.
    fn advance(
        &self,
        records: &dyn Records,
        reading: &mut ReadCursor,
        budget: &mut WorkBudget,
    ) -> Result<Option<Answer>, ReadError> {
        let progress = reading.progress.take();
        let progress = match progress.filter(|it| it.outlives(self.meta.compacted)) {
            Some(progress) => progress,
            // Start the query, or restart and authorize it again if its revision was compacted.
            None => {
                reading.index = self.meta.applied.index;
                self.permit_query(&reading.by, &reading.query)?;
                if let Some(answer) = self.answer_from_memory(&reading.by, &reading.query)? {
                    return Ok(Some(answer));
                }
                self.begin(records, &reading.query)?
            }
        };
        self.advance_stages(records, reading, progress, budget)
    }

    /// Continues a query that has begun, and stores its progress if the budget runs out.
    fn advance_stages(
        &self,
        records: &dyn Records,
        reading: &mut ReadCursor,
        mut progress: Progress,
        budget: &mut WorkBudget,
    ) -> Result<Option<Answer>, ReadError> {
        let view = self.view_at(records, progress.revision);
        loop {
            match &mut progress.stage {
                Stage::Compare(comparing) => {
                    let Query::Txn(txn) = &*reading.query else {
                        unreachable!("only transactions compare");
                    };
                    if let Some(succeeded) = comparing.advance(&view, txn, budget)? {
                        txn.ranges(succeeded)
                            .try_for_each(|it| view.check_revision(it.revision))?;
                        progress.succeeded = Some(succeeded);
                        progress.stage = begin_range(&view, txn.ranges(succeeded).next())?;
                        continue;
                    }
                }
                Stage::Range(range) => {
                    let request = reading.range(progress.succeeded, progress.done.len());
                    let request = request.expect("the branch contains the current range");
                    if range.advance(&view, request, &mut progress.allowance, budget)? {
                        let range = std::mem::take(range);
                        if progress.succeeded.is_none() {
                            return Ok(Some(Answer::Range(range.finish(&view))));
                        }
                        progress.done_size_bytes += range.size_bytes();
                        progress.done.push(range.finish(&view));
                        let next = reading.range(progress.succeeded, progress.done.len());
                        progress.stage = begin_range(&view, next)?;
                        continue;
                    }
                }
                Stage::Pairs(rows) => {
                    let Query::Pairs(batch) = &*reading.query else {
                        unreachable!("only `Query::Pairs` reads deferred pairs");
                    };
                    if batch.advance(&view, rows, budget)? {
                        return Ok(Some(Answer::Pairs(std::mem::take(rows))));
                    }
                }
                Stage::Events(cursor) => {
                    if let Some(events) = self.read_events(records, cursor, budget)? {
                        return Ok(Some(Answer::Pairs(vec![events])));
                    }
                }
                Stage::Hash(hash) => {
                    if hash.advance(&view, budget)? {
                        return Ok(Some(hash.finish(&view)));
                    }
                }
                Stage::KeysSize(sizes) => {
                    let Query::KeysSize(delete) = &*reading.query else {
                        unreachable!("only `Query::KeysSize` measures keys");
                    };
                    if let Some(size_bytes) = sizes.advance(&view, delete, budget)? {
                        return Ok(Some(Answer::KeysSize(size_bytes)));
                    }
                }
                Stage::Done => return Ok(Some(progress.finish())),
            }
            // The budget is spent, so save the progress for the next slice.
            reading.progress = Some(progress);
            reading.check_size()?;
            return Ok(None);
        }
    }

    /// Answers a query about leases, users or roles, which are all in memory.
    fn answer_from_memory(
        &self,
        by: &Requester,
        query: &Query,
    ) -> Result<Option<Answer>, RequestError> {
        let revision = self.revision();
        Ok(match query {
            Query::Lease { lease } => Some(Answer::Lease(LeaseAnswer {
                revision,
                ttl_s: self.leases.time(*lease).map(|time| time.ttl_s),
                keys: self.leases.keys(*lease).cloned().collect(),
            })),
            Query::Metadata { after } => Some(Answer::Metadata(self.metadata_update(*after))),
            Query::Quotas => {
                let quotas = self.quotas.iter().map(|(prefix, quota)| (prefix.clone(), quota));
                Some(Answer::Quotas(quotas.collect()))
            }
            Query::Leases => {
                let leases = self.leases.all().map(|(lease, _)| lease).collect();
                Some(Answer::Leases { revision, leases })
            }
            Query::Auth(query) => Some(Answer::Auth { revision, answer: self.auth.answer(query)? }),
            Query::CheckAccess(action) => {
                let spans = if let Action::Watch(spans) = action { spans.as_slice() } else { &[] };
                let watchable = self.auth.watchable(&self.leases, by, spans);
                Some(Answer::Allowed { status: self.auth.status(), watchable })
            }
            Query::Range(_)
            | Query::RangePage(_)
            | Query::KeysSize(_)
            | Query::Pairs(_)
            | Query::Txn(_)
            | Query::HashKv { .. }
            | Query::Hash
            | Query::OnBehalfOf { .. } => None,
        })
    }

    /// Validates a query against the current state and sets up its first range.
    fn begin(&self, records: &dyn Records, query: &Query) -> Result<Progress, ReadError> {
        let view = self.view_at(records, self.meta.revision);
        let stage = match query {
            Query::Range(range) => {
                range.check()?;
                begin_range(&view, Some(range))?
            }
            Query::RangePage(range) => {
                range.check()?;
                Stage::Range(RangeCursor::begin_part(&view, range)?)
            }
            Query::Txn(txn) => {
                txn.check_within(self.limits.txn_ops_max)?;
                if !txn.is_readonly() {
                    return Err(RequestError::NotReadonly.into());
                }
                Stage::Compare(CompareCursor::default())
            }
            Query::HashKv { revision } => Stage::Hash(HashCursor::of_revision(&view, *revision)?),
            Query::Pairs(PairBatch { events: Some(range), .. }) => {
                Stage::Events(EventCursor::new(range))
            }
            Query::Pairs(batch) => Stage::Pairs(Vec::with_capacity(batch.pairs.len())),
            Query::KeysSize(_) => Stage::KeysSize(KeysSizeCursor::default()),
            Query::Hash => Stage::Hash(HashCursor::of_all_records()),
            Query::Lease { .. }
            | Query::Leases
            | Query::Quotas
            | Query::Metadata { .. }
            | Query::Auth(_)
            | Query::CheckAccess(_) => {
                unreachable!("this query needs no cursor")
            }
            Query::OnBehalfOf { .. } => unreachable!("`ReadCursor::new` unwraps `OnBehalfOf`"),
        };
        Ok(Progress {
            revision: self.meta.revision,
            compacted: self.meta.compacted,
            succeeded: None,
            done: Vec::new(),
            done_size_bytes: 0,
            allowance: InlineAllowance(self.read_options.inline_size_bytes_max),
            stage,
        })
    }
}

fn begin_range(view: &View<'_>, request: Option<&RangeRequest>) -> Result<Stage, RequestError> {
    Ok(match request {
        Some(request) => Stage::Range(RangeCursor::begin(view, request)?),
        None => Stage::Done,
    })
}

impl Progress {
    /// Whether the query can continue after a compaction at revision `compacted`.
    fn outlives(&self, compacted: i64) -> bool {
        match &self.stage {
            Stage::Range(range) => compacted <= range.at,
            Stage::Compare(_) | Stage::KeysSize(_) => compacted <= self.revision,
            Stage::Hash(_) => compacted == self.compacted,
            Stage::Pairs(_) | Stage::Events(_) | Stage::Done => true,
        }
    }

    /// Builds a transaction's response.
    fn finish(self) -> Answer {
        Answer::Txn(TxnResponse {
            revision: Revision(self.revision),
            succeeded: self.succeeded.expect("the branch was chosen"),
            responses: self.done.into_iter().map(ResponseOp::Range).collect(),
        })
    }
}
