//! Removes client data from requests, so that recordings can be shared.
//!
//! Every byte of a value is replaced with `x`, and optionally every byte of a key. The request's
//! kind, numeric fields and all lengths are preserved.
//!
//! Invariants:
//! - no length changes;
//! - the fixed part of a command's envelope is preserved, and an undecodable payload stays
//!   undecodable, so code that reads only the envelope behaves the same;
//! - equal bytes are redacted to equal bytes, wherever they occur.
//!
//! The state machine's behaviour is not preserved, because value comparisons give different
//! results.

use bytes::{Bytes, BytesMut};
use kvraft_base::Reader;

use crate::api::{
    auth::Action,
    command::{Command, ENVELOPE_SIZE_BYTES, Header},
    request::{Compare, CompareTarget, Query, RangeRequest, Request, RequestOp, TxnRequest},
};

/// The replacement for each redacted byte.
const BLANK: u8 = b'x';

/// The replacement for each byte of an undecodable payload, which keeps it undecodable.
const GARBAGE: u8 = 0xff;

/// The scope of a redaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redaction {
    /// Values, including those in comparisons, and all user and role data.
    Values,
    /// Everything in `Values`, and keys.
    KeysAndValues,
}

impl Redaction {
    /// Redacts the command in an entry's payload.
    #[must_use]
    pub fn command(self, payload: &Bytes) -> Bytes {
        let Ok(mut command) = Command::decode(payload.clone()) else {
            return without_body(payload);
        };
        blank(&mut command.user);
        match &mut command.request {
            Request::Put(put) => {
                self.key(&mut put.key);
                blank(&mut put.value);
            }
            Request::DeleteRange(delete) => self.span(&mut delete.key, &mut delete.range_end),
            Request::Txn(txn) => self.txn(txn),
            Request::SetQuota { prefix, .. } => self.key(prefix),
            Request::Auth(request) => request.texts_mut().into_iter().for_each(blank),
            Request::Compact(_)
            | Request::OpenSession { .. }
            | Request::CloseSession { .. }
            | Request::GrantLease { .. }
            | Request::RevokeLease { .. }
            | Request::TendLeases { .. }
            | Request::SetLimits(_)
            | Request::SetAlarm { .. }
            | Request::RaiseVersion { .. } => {}
        }
        let redacted = command.encode();
        // If the original encoding differs from this build's, erase the whole body.
        if redacted.len() == payload.len() { redacted } else { without_body(payload) }
    }

    /// Redacts a query in place.
    pub fn query(self, query: &mut Query) {
        match query {
            Query::Range(range) | Query::RangePage(range) => self.range(range),
            Query::KeysSize(delete) => self.span(&mut delete.key, &mut delete.range_end),
            Query::Txn(txn) => self.txn(txn),
            Query::Auth(query) => query.name_mut().into_iter().for_each(blank),
            Query::CheckAccess(Action::Watch(spans)) => {
                spans.iter_mut().for_each(|(key, end)| self.span(key, end));
            }
            Query::OnBehalfOf { by, query } => {
                blank(&mut by.user);
                self.query(query);
            }
            Query::Pairs(_)
            | Query::HashKv { .. }
            | Query::Hash
            | Query::Lease { .. }
            | Query::Leases
            | Query::Quotas
            | Query::Metadata { .. }
            | Query::CheckAccess(Action::Any | Action::Admin | Action::KeepAlive { .. }) => {}
        }
    }

    /// Redacts a transaction recursively. The decoder limits the depth.
    fn txn(self, txn: &mut TxnRequest) {
        let TxnRequest { compare, success, failure } = txn;
        compare.iter_mut().for_each(|compare| self.compare(compare));
        for op in success.iter_mut().chain(failure) {
            match op {
                RequestOp::Range(range) => self.range(range),
                RequestOp::Put(put) => {
                    self.key(&mut put.key);
                    blank(&mut put.value);
                }
                RequestOp::DeleteRange(delete) => self.span(&mut delete.key, &mut delete.range_end),
                RequestOp::Txn(inner) => self.txn(inner),
            }
        }
    }

    fn compare(self, compare: &mut Compare) {
        self.span(&mut compare.key, &mut compare.range_end);
        match &mut compare.target {
            CompareTarget::Value(value) => blank(value),
            CompareTarget::Version(_)
            | CompareTarget::Create(_)
            | CompareTarget::Mod(_)
            | CompareTarget::Lease(_) => {}
        }
    }

    fn range(self, range: &mut RangeRequest) {
        self.span(&mut range.key, &mut range.range_end);
    }

    /// Redacts a range. The open-ended marker `"\0"` is not a client's key and is preserved.
    fn span(self, key: &mut Bytes, range_end: &mut Bytes) {
        self.key(key);
        if range_end.as_ref() != [0] {
            self.key(range_end);
        }
    }

    fn key(self, key: &mut Bytes) {
        match self {
            Self::Values => {}
            Self::KeysAndValues => blank(key),
        }
    }
}

fn blank(bytes: &mut Bytes) {
    *bytes = vec![BLANK; bytes.len()].into();
}

/// Overwrites everything after a valid envelope, because undecodable bytes could contain anything.
fn without_body(payload: &Bytes) -> Bytes {
    let has_envelope = Header::decode(&mut Reader::new(payload.clone())).is_ok();
    let kept = if has_envelope { ENVELOPE_SIZE_BYTES } else { 0 };
    let mut bytes = BytesMut::from(payload.as_ref());
    bytes[kept..].fill(GARBAGE);
    bytes.freeze()
}
