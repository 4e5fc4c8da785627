//! Execution of an entry's puts, deletes and transactions, all at one main revision.
//!
//! Deletes and transactions run in slices (steps of bounded work). They have three stages: choose
//! the branches, validate their operations, and execute the operations in order.
//!
//! Invariants:
//! - all comparisons, including those of nested transactions, are evaluated before any change;
//! - every rejection happens before any change;
//! - the main revision increases by one if anything changed, and is otherwise unchanged. Each
//!   change takes the next sub-revision;
//! - the revision increases in the last slice, so readers never see the changes of earlier slices.

use std::collections::VecDeque;

use bytes::Bytes;
use kvraft_base::{Damage, LeaseId, Records, Revision};

use crate::{
    api::{
        deferred::PairRef,
        request::{
            DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, SortTarget, TxnRequest,
        },
        request_error::RequestError,
        response::{DeleteRangeResponse, PutResponse, ResponseOp, TxnResponse},
    },
    index::{Found, Generation},
    machine::{deletion_limit::DeletionLimit, kv::Kv, read_cursor::ANSWER_SIZE_BYTES_MAX},
    read::{
        pair_loader::{InlineAllowance, PairLoader},
        range_cursor::{CompareCursor, PAIR_OVERHEAD_BYTES, RangeCursor, pair_size},
        view::{ReadError, View},
    },
    types::{
        key_value::KeyValue,
        span::{Span, successor},
        version::{VERSION_LIMITS, VERSION_TXN_CHECKS},
        work_budget::WorkBudget,
    },
};

/// Records that are read only while the response is sent count toward [`ANSWER_SIZE_BYTES_MAX`]
/// with an eighth of their size. They use no memory, but the response must fit into a 2 GiB gRPC
/// message, which is eight times that limit.
const STREAMED_WEIGHT_DIVISOR: usize = 8;

/// A transaction in progress. A delete runs as a transaction with one operation.
#[derive(Clone, Debug)]
pub(crate) struct TxnExecution {
    stage: Stage,
    /// The operations of the chosen branches in execution order, with nested transactions
    /// flattened.
    steps: Vec<Step>,
    /// The index of the current step.
    step_index: usize,
    /// The number of changes so far.
    count: u32,
    /// The limit on the deletes, until they have been checked against it.
    limit: Option<Box<DeletionLimit>>,
}

#[derive(Clone, Debug)]
enum Step {
    /// An operation other than a transaction.
    Do(RequestOp),
    /// The end of a transaction. Its response wraps the last `count` responses.
    End { succeeded: bool, count: usize },
}

impl Step {
    fn put(&self) -> Option<&PutRequest> {
        if let Self::Do(RequestOp::Put(put)) = self { Some(put) } else { None }
    }
}

#[derive(Clone, Debug)]
enum Stage {
    PickBranches(BranchPicker),
    Check(StepChecker),
    Execute(Box<StepProgress>),
}

/// Chooses the branches of a transaction and its nested transactions, in depth-first order.
#[derive(Clone, Debug)]
struct BranchPicker {
    /// A stack of the steps not yet visited.
    todo: Vec<Step>,
    comparing: Option<(TxnRequest, CompareCursor)>,
}

impl BranchPicker {
    /// Continues choosing branches. Returns true when `steps` is complete.
    fn advance(
        &mut self,
        view: &View<'_>,
        steps: &mut Vec<Step>,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        loop {
            if let Some((txn, comparing)) = &mut self.comparing {
                let Some(succeeded) = comparing.advance(view, txn, budget)? else {
                    return Ok(false);
                };
                let branch = if succeeded { &mut txn.success } else { &mut txn.failure };
                let branch = std::mem::take(branch);
                // Push in reverse, so that the operations are popped in order, before their end.
                self.todo.push(Step::End { succeeded, count: branch.len() });
                self.todo.extend(branch.into_iter().rev().map(Step::Do));
                self.comparing = None;
            }
            match self.todo.pop() {
                Some(Step::Do(RequestOp::Txn(txn))) => {
                    self.comparing = Some((txn, CompareCursor::default()));
                }
                Some(step) => steps.push(step),
                None => return Ok(true),
            }
        }
    }
}

/// Validates each step and checks the size of the response. Every member builds the response, so
/// without a limit one request could make them all run out of memory.
#[derive(Clone, Debug)]
struct StepChecker {
    /// The remaining allowance for the response's pairs, in bytes.
    left: usize,
    /// The key at which the current step continues, and the pairs found so far.
    from: Vec<u8>,
    read: PairsRead,
}

impl StepChecker {
    /// Validates one operation of the transaction. Returns false if the budget runs out first.
    fn check(
        &mut self,
        view: &View<'_>,
        step: &Step,
        budget: &mut WorkBudget,
    ) -> Result<bool, ReadError> {
        match step {
            Step::Do(RequestOp::Range(range)) => {
                view.check_revision(range.revision)?;
                self.reserve_answer(view, range, budget)
            }
            Step::Do(RequestOp::Put(put)) => {
                if view.cluster_version < VERSION_TXN_CHECKS {
                    put.check_exists(view, budget)?;
                }
                put.check_state(view, budget)?;
                Ok(true)
            }
            Step::Do(RequestOp::DeleteRange(delete)) => {
                // With `prev_kv`, a delete returns as much as a range over the same keys.
                let DeleteRangeRequest { key, range_end, prev_kv } = delete.clone();
                let count_only = !prev_kv;
                let deleted = RangeRequest { key, range_end, count_only, ..Default::default() };
                self.reserve_answer(view, &deleted, budget)
            }
            Step::Do(RequestOp::Txn(_)) => unreachable!("nested transactions are flattened"),
            Step::End { .. } => Ok(true),
        }
    }

    /// Subtracts the response size of a range from `left`. Returns false if the budget runs out
    /// before the end of the range.
    fn reserve_answer(
        &mut self,
        view: &View<'_>,
        range: &RangeRequest,
        budget: &mut WorkBudget,
    ) -> Result<bool, ReadError> {
        // Before cluster version 6, all visited pairs and their values count toward the response
        // size limit, even if they are not returned.
        let (kept_max, has_values) = match view.cluster_version {
            ..VERSION_TXN_CHECKS => (usize::MAX, true),
            VERSION_TXN_CHECKS.. => (range.kept_max(), range.needs_values()),
        };
        let is_streamed = view.cluster_version >= VERSION_LIMITS
            && range.sort_target != SortTarget::Value
            && !range.keys_only;
        let span = Span::new(&range.key, &range.range_end);
        let revision = if range.revision.0 <= 0 { view.revision } else { range.revision.0 };
        if range.count_only {
            return Ok(true);
        }
        let mut walk = view.walk(span, &std::mem::take(&mut self.from), revision, budget)?;
        while self.read.count < range.read_max()
            && let Some((key, found)) = walk.next_key()?
        {
            budget.spend_key();
            if let Some(Found { change, .. }) = found {
                let record_size = usize::try_from(change.size_bytes).unwrap_or(usize::MAX);
                let size = if has_values { record_size } else { key.len() };
                self.read.add(if is_streamed { size / STREAMED_WEIGHT_DIVISOR } else { size });
                if self.left < self.read.size_bytes_max(kept_max) {
                    return Err(RequestError::AnswerTooLarge.into());
                }
            }
            if budget.is_spent() {
                self.from = successor(key);
                return Ok(false);
            }
        }
        self.left -= std::mem::take(&mut self.read).size_bytes_max(kept_max);
        Ok(true)
    }
}

/// The count and sizes of the pairs that one operation has visited.
#[derive(Clone, Copy, Debug, Default)]
struct PairsRead {
    count: usize,
    size_bytes: usize,
    largest_size_bytes: usize,
}

impl PairsRead {
    fn add(&mut self, size_bytes: usize) {
        let size_bytes = size_bytes.saturating_add(PAIR_OVERHEAD_BYTES);
        self.count += 1;
        self.size_bytes = self.size_bytes.saturating_add(size_bytes);
        self.largest_size_bytes = self.largest_size_bytes.max(size_bytes);
    }

    /// An upper bound on the total size of the pairs if at most `kept_max` of them are returned.
    fn size_bytes_max(self, kept_max: usize) -> usize {
        self.size_bytes.min(self.largest_size_bytes.saturating_mul(kept_max))
    }
}

/// The responses so far, and the progress of the current step.
#[derive(Clone, Debug, Default)]
struct StepProgress {
    answers: Vec<ResponseOp>,
    range: Option<RangeCursor>,
    delete: DeleteProgress,
    allowance: InlineAllowance,
}

#[derive(Clone, Debug, Default)]
struct DeleteProgress {
    /// The key at which the delete continues.
    from: Vec<u8>,
    response: DeleteRangeResponse,
    /// The deleted pairs, if the request asks for them.
    previous: VecDeque<PairRef>,
    /// Loads the deleted pairs for the response. Set once the last key is deleted.
    loader: Option<PairLoader>,
}

impl TxnExecution {
    /// The keys that the remaining puts attach to this lease, once the execution has begun.
    pub(crate) fn keys_to_attach(&self, lease: LeaseId) -> Vec<&Bytes> {
        if lease == LeaseId::NONE || !matches!(self.stage, Stage::Execute(_)) {
            return Vec::new();
        }
        let puts = self.steps.iter().skip(self.step_index).filter_map(Step::put);
        puts.filter(|put| put.lease == lease).map(|put| &put.key).collect()
    }

    /// Creates an unstarted delete or transaction.
    pub(crate) fn new(op: RequestOp, limit: Option<DeletionLimit>) -> Self {
        let stage = Stage::PickBranches(BranchPicker { todo: vec![Step::Do(op)], comparing: None });
        Self { stage, steps: Vec::new(), step_index: 0, count: 0, limit: limit.map(Box::new) }
    }

    /// Continues until done, or returns `None` when the budget is spent. A rejected request changes
    /// nothing.
    pub(crate) fn advance(
        &mut self,
        kv: &mut Kv,
        records: &dyn Records,
        allowance: InlineAllowance,
        budget: &mut WorkBudget,
    ) -> Result<Option<ResponseOp>, ReadError> {
        let mut writer = RevisionWriter::begin(kv, records);
        writer.count = self.count;
        if let Stage::PickBranches(picker) = &mut self.stage {
            if !picker.advance(&writer.view(), &mut self.steps, budget)? {
                return Ok(None);
            }
            self.stage = Stage::Check(StepChecker {
                left: ANSWER_SIZE_BYTES_MAX,
                from: Vec::new(),
                read: PairsRead::default(),
            });
        }

        // Check all deletes against the limit, and then rewind for the other checks.
        if let Some(limit) = &mut self.limit {
            while let Some(step) = self.steps.get(self.step_index) {
                if let Step::Do(RequestOp::DeleteRange(delete)) = step
                    && !limit.add_range(&writer.view(), delete, budget)?
                {
                    return Ok(None);
                }
                self.step_index += 1;
            }
            self.step_index = 0;
            self.limit = None;
        }
        if let Stage::Check(checker) = &mut self.stage {
            while let Some(step) = self.steps.get(self.step_index) {
                if !checker.check(&writer.view(), step, budget)? {
                    return Ok(None);
                }
                self.step_index += 1;
            }
            writer.kv.check_quotas(records, self.steps.iter().filter_map(Step::put), budget)?;
            self.step_index = 0;
            self.stage = Stage::Execute(Box::new(StepProgress { allowance, ..Default::default() }));
        }
        let Stage::Execute(progress) = &mut self.stage else {
            unreachable!("the earlier stages are complete");
        };
        while let Some(step) = self.steps.get(self.step_index) {
            let outcome = writer.step(step, progress, budget);
            // Save the count even after an error, because the slice can be repeated.
            self.count = writer.count;
            let is_done = outcome?;
            if !is_done {
                return Ok(None);
            }
            self.step_index += 1;
            if budget.is_spent() && self.step_index < self.steps.len() {
                return Ok(None);
            }
        }
        let revision = writer.commit();
        let mut response = progress.answers.pop().expect("every step adds a response");
        if let ResponseOp::Txn(txn) = &mut response {
            txn.revision = revision;
        }
        Ok(Some(response))
    }
}

impl PutRequest {
    /// Validates the put against the state. As in etcd, the lease is checked first.
    fn check_state(&self, view: &View<'_>, budget: &mut WorkBudget) -> Result<(), ReadError> {
        if self.lease != LeaseId::NONE && !view.leases.contains(self.lease) {
            return Err(RequestError::LeaseNotFound.into());
        }
        self.check_exists(view, budget)
    }

    fn check_exists(&self, view: &View<'_>, budget: &mut WorkBudget) -> Result<(), ReadError> {
        let must_exist = self.ignore_value || self.ignore_lease;
        if must_exist && view.find(&self.key, view.revision, budget)?.is_none() {
            return Err(RequestError::KeyNotFound.into());
        }
        Ok(())
    }
}

/// Writes the changes of one entry, all at one revision, to index, overlay and leases.
pub(crate) struct RevisionWriter<'a> {
    kv: &'a mut Kv,
    records: &'a dyn Records,
    /// The store's revision before the entry.
    begin: i64,
    /// The number of changes so far, which is the next sub-revision.
    count: u32,
}

impl<'a> RevisionWriter<'a> {
    pub(crate) fn begin(kv: &'a mut Kv, records: &'a dyn Records) -> Self {
        let begin = kv.meta.revision;
        Self { kv, records, begin, count: 0 }
    }

    /// The revision that the next operation reads at: the starting revision, plus one if this entry
    /// has changed anything.
    fn revision(&self) -> i64 {
        self.begin + i64::from(self.count > 0)
    }

    fn view(&self) -> View<'_> {
        View { is_applying: true, ..self.kv.view_at(self.records, self.revision()) }
    }

    /// Advances the store's revision if anything changed.
    fn commit(self) -> Revision {
        let revision = self.revision();
        self.kv.meta.revision = revision;
        Revision(revision)
    }

    /// Executes a put outside a transaction.
    pub(crate) fn put_standalone(
        mut self,
        put: &PutRequest,
        mut allowance: InlineAllowance,
        budget: &mut WorkBudget,
    ) -> Result<PutResponse, ReadError> {
        put.check_state(&self.view(), budget)?;
        self.kv.check_quotas(self.records, [put], budget)?;
        let response = self.put(put, &mut allowance, budget)?;
        self.commit();
        Ok(response)
    }

    /// Continues executing one `Step` of the transaction. Returns true when it is done.
    fn step(
        &mut self,
        step: &Step,
        progress: &mut StepProgress,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        let StepProgress { answers, range, delete, allowance } = progress;
        let response = match step {
            Step::Do(RequestOp::Range(request)) => {
                let view = self.view();
                let reading = range.get_or_insert_with(|| {
                    let begun = RangeCursor::begin(&view, request);
                    begun.expect("revisions were checked before any change")
                });
                if !reading.advance(&view, request, allowance, budget)? {
                    return Ok(false);
                }
                ResponseOp::Range(std::mem::take(reading).finish(&view))
            }
            Step::Do(RequestOp::Put(put)) => ResponseOp::Put(self.put(put, allowance, budget)?),
            Step::Do(RequestOp::DeleteRange(request)) => {
                if delete.loader.is_none() && !self.delete(request, delete, budget)? {
                    return Ok(false);
                }
                let view = self.view();
                let previous = std::mem::take(&mut delete.previous);
                let loader = delete
                    .loader
                    .get_or_insert_with(|| PairLoader::new(&view, previous, allowance));
                if !loader.advance(&view, budget)? {
                    return Ok(false);
                }
                let PairLoader { kvs: prev_kvs, deferred, .. } = std::mem::take(loader);
                let response = std::mem::take(delete).response;
                ResponseOp::DeleteRange(DeleteRangeResponse { prev_kvs, deferred, ..response })
            }
            Step::Do(RequestOp::Txn(_)) => unreachable!("nested transactions are flattened"),
            Step::End { succeeded, count } => {
                let responses = answers.split_off(answers.len() - count);
                ResponseOp::Txn(TxnResponse {
                    revision: Revision(0),
                    succeeded: *succeeded,
                    responses,
                })
            }
        };
        *range = None;
        answers.push(response);
        Ok(true)
    }

    fn put(
        &mut self,
        put: &PutRequest,
        allowance: &mut InlineAllowance,
        budget: &mut WorkBudget,
    ) -> Result<PutResponse, Damage> {
        budget.spend_put(put.key.len() + put.value.len());
        let keeps_value_or_lease = put.ignore_value || put.ignore_lease;
        let has_quota = self.kv.quotas.covers(&put.key);
        let mut newest = None;
        if put.prev_kv || keeps_value_or_lease || has_quota {
            newest = self.view().find(&put.key, self.revision(), budget)?.map(|found| found.change);
        }
        // Nothing changes until all reads have succeeded, so that a failed put can be repeated.
        let mut previous = PairLoader::default();
        let mut allowance_left = *allowance;
        if put.prev_kv
            && let Some(change) = newest
        {
            let pairs = [PairRef::record(&change)].into();
            previous = PairLoader::new(&self.view(), pairs, &mut allowance_left);
            previous.advance(&self.view(), budget)?;
        }
        let mut before = None;
        if keeps_value_or_lease && let Some(change) = newest {
            let kv = self.view().record(&change)?;
            budget.spend_record(pair_size(&kv));
            before = Some(kv);
        }
        let kept = || before.as_ref().expect("validation found the key");
        let value = if put.ignore_value { kept().value.clone() } else { put.value.clone() };
        // Not `kept().lease`: in a salvage, that record may reference a revoked lease.
        let lease = if put.ignore_lease { self.kv.leases.of_key(&put.key) } else { put.lease };
        let main = self.begin + 1;
        let Kv { index, overlay, leases, quotas, .. } = &mut *self.kv;
        let size_before = newest.map_or(0, |change| change.size_bytes);
        index.put(self.records, &put.key, budget, |newest| {
            let generation = match newest {
                // A key restored from a backup may already have the maximum version.
                Some(newest) => Generation { version: newest.version.saturating_add(1), ..newest },
                None => Generation { create_revision: main, version: 1 },
            };
            let kv = KeyValue {
                key: put.key.clone(),
                create_revision: Revision(generation.create_revision),
                mod_revision: Revision(main),
                version: generation.version,
                value,
                lease,
            };
            let change = overlay.put_record(main, kv.encode());
            quotas.on_change(&put.key, size_before, change.size_bytes);
            (change, generation)
        })?;
        *allowance = allowance_left;
        leases.attach(&put.key, lease);
        self.count += 1;
        let prev_kv = previous.kvs.pop();
        let deferred = previous.deferred;
        Ok(PutResponse { revision: Revision(main), prev_kv, deferred })
    }

    /// Continues a delete. Returns true after the last key.
    fn delete(
        &mut self,
        delete: &DeleteRangeRequest,
        progress: &mut DeleteProgress,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        let span = Span::new(&delete.key, &delete.range_end);
        let main = self.begin + 1;
        let Kv { index, overlay, leases, quotas, .. } = &mut *self.kv;
        let slice = index.keys_to_delete(self.records, (span, &progress.from), main, budget)?;
        index.delete(slice.iter().map(|(key, _)| key), |key| overlay.delete_record(main, key));
        for (key, before) in slice.iter() {
            if delete.prev_kv {
                progress.previous.push_back(PairRef::record(before));
            }
            progress.response.deleted += 1;
            self.count += 1;
            leases.detach(key);
            quotas.on_change(key, before.size_bytes, 0);
        }
        progress.response.revision = Revision(self.revision());
        let Some(next) = slice.next else { return Ok(true) };
        progress.from = next;
        Ok(false)
    }
}
