//! Stateless request validation. It runs before a request is proposed and again when it is applied,
//! so that a malformed entry in the log is harmless.
//!
//! One deliberate deviation from etcd: when puts are checked against deletes, an open-ended delete
//! (`range_end` of `"\0"`) counts as its full interval. etcd treats it as empty and accepts the
//! transaction. If the key already existed and etcd 3.7.4 compacts at the transaction's revision,
//! it loses the put's record and crashes when the key is next read.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvraft_base::{LeaseId, limits};

use crate::{
    api::{
        quota::check_prefix,
        request::{DeleteRangeRequest, PutRequest, RangeRequest, Request, RequestOp, TxnRequest},
        request_error::RequestError,
    },
    types::{span::Span, span_set::SpanSet},
};

impl Request {
    /// Validates the request; `txn_ops_max` is the cluster's limit on operations.
    ///
    /// # Errors
    /// The error that etcd returns for this request.
    pub fn check(&self, txn_ops_max: usize) -> Result<(), RequestError> {
        match self {
            Self::Put(put) => put.check(),
            Self::DeleteRange(delete) => delete.check(),
            Self::Txn(txn) => txn.check_within(txn_ops_max),
            Self::SetQuota { prefix, .. } => check_prefix(prefix),
            Self::Compact(_)
            | Self::OpenSession { .. }
            | Self::CloseSession { .. }
            | Self::GrantLease { .. }
            | Self::RevokeLease { .. }
            | Self::TendLeases { .. }
            | Self::Auth(_)
            | Self::SetLimits(_)
            | Self::SetAlarm { .. }
            | Self::RaiseVersion { .. } => Ok(()),
        }
    }
}

impl RangeRequest {
    /// Runs the checks that need no state.
    ///
    /// # Errors
    /// [`RequestError::EmptyKey`].
    pub fn check(&self) -> Result<(), RequestError> {
        if self.key.is_empty() { Err(RequestError::EmptyKey) } else { Ok(()) }
    }
}

impl PutRequest {
    fn check(&self) -> Result<(), RequestError> {
        if self.key.is_empty() {
            return Err(RequestError::EmptyKey);
        }
        if self.ignore_value && !self.value.is_empty() {
            return Err(RequestError::ValueProvided);
        }
        if self.ignore_lease && self.lease != LeaseId::NONE {
            return Err(RequestError::LeaseProvided);
        }
        Ok(())
    }
}

impl DeleteRangeRequest {
    fn check(&self) -> Result<(), RequestError> {
        if self.key.is_empty() { Err(RequestError::EmptyKey) } else { Ok(()) }
    }
}

impl TxnRequest {
    /// Validates the transaction against the default limit on operations.
    ///
    /// # Errors
    /// As [`Self::check_within`].
    pub fn check(&self) -> Result<(), RequestError> {
        self.check_within(limits::TXN_OPS_MAX)
    }

    /// Validates the transaction.
    ///
    /// # Errors
    /// The error that etcd returns for an empty key, too many operations, or a key written twice.
    pub fn check_within(&self, ops_max: usize) -> Result<(), RequestError> {
        self.check_ops(ops_max)?;
        for branch in [&self.success, &self.failure] {
            WrittenKeys::of(branch)?;
        }
        Ok(())
    }

    /// Checks the operations recursively. Each nesting level lowers `ops_max` by at least one,
    /// which bounds the depth.
    fn check_ops(&self, ops_max: usize) -> Result<(), RequestError> {
        let count = self.compare.len().max(self.success.len()).max(self.failure.len());
        if count > ops_max {
            return Err(RequestError::TooManyOps);
        }
        if self.compare.iter().any(|compare| compare.key.is_empty()) {
            return Err(RequestError::EmptyKey);
        }
        for op in self.success.iter().chain(&self.failure) {
            match op {
                RequestOp::Range(range) => range.check()?,
                RequestOp::Put(put) => put.check()?,
                RequestOp::DeleteRange(delete) => delete.check()?,
                RequestOp::Txn(txn) => txn.check_ops(ops_max - count)?,
            }
        }
        Ok(())
    }
}

/// The keys that a branch may write, used to reject two writes to a key in one revision.
struct WrittenKeys<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: SpanSet<&'a [u8]>,
}

impl<'a> WrittenKeys<'a> {
    /// Collects the keys that `ops` may write, including those of nested transactions. As in etcd,
    /// a put in a nested transaction is checked against the deletes in `ops` itself and against
    /// those in earlier nested transactions.
    fn of(ops: &'a [RequestOp]) -> Result<Self, RequestError> {
        let mut written = Self { puts: BTreeSet::new(), deletes: SpanSet::default() };
        for op in ops {
            if let RequestOp::DeleteRange(delete) = op {
                written.deletes.insert(Span::new(&delete.key, &delete.range_end).bounds());
            }
        }
        for op in ops {
            if let RequestOp::Txn(txn) = op {
                written.add_nested(Self::of(&txn.success)?, Self::of(&txn.failure)?)?;
            }
        }
        for op in ops {
            if let RequestOp::Put(put) = op {
                written.add_put(&put.key)?;
            }
        }
        Ok(written)
    }

    /// Adds a nested transaction. Only one of its branches runs, so both may write the same keys.
    fn add_nested(&mut self, success: Self, failure: Self) -> Result<(), RequestError> {
        for key in &success.puts {
            self.add_put(key)?;
        }
        for key in failure.puts.difference(&success.puts) {
            self.add_put(key)?;
        }
        self.deletes.extend(success.deletes);
        self.deletes.extend(failure.deletes);
        Ok(())
    }

    fn add_put(&mut self, key: &'a Bytes) -> Result<(), RequestError> {
        if self.deletes.contains(key) || !self.puts.insert(key) {
            return Err(RequestError::DuplicateKey);
        }
        Ok(())
    }
}
