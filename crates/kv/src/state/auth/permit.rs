//! Authorization. All permission checks are in this module.
//!
//! Every entry, query and watcher is checked here. The matches are exhaustive, so a new kind of
//! request cannot be added without a rule.

use std::{cell::OnceCell, sync::Arc};

use bytes::Bytes;
use kvraft_base::LeaseId;

use super::{
    Auth, Role, User,
    ranges::{End, is_covered},
};
use crate::{
    api::{
        auth::{Action, AuthQuery, Requester},
        request::{DeleteRangeRequest, PutRequest, Query, Request, RequestOp, TxnRequest},
        request_error::RequestError,
    },
    state::leases::Leases,
    types::span::Span,
};

/// The operation to authorize.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation<'a> {
    Request(&'a Request),
    Query(&'a Query),
    /// Write access to each of these keys.
    Writes(&'a [&'a Bytes]),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

impl Auth {
    /// Checks that `by` is permitted to perform `operation`.
    pub(crate) fn permit(
        &self,
        leases: &Leases,
        by: &Requester,
        operation: Operation<'_>,
    ) -> Result<(), RequestError> {
        if !self.status.enabled {
            return Ok(());
        }
        let check = AccessCheck { auth: self, leases, by, merged: OnceCell::new() };
        match operation {
            Operation::Request(request) => check.request(request),
            Operation::Query(query) => check.query(query),
            Operation::Writes(keys) => {
                keys.iter().try_for_each(|key| check.span(Access::Write, key, &[]))
            }
        }
    }

    /// Returns, for each range, whether `by` may watch it.
    pub(crate) fn watchable(
        &self,
        leases: &Leases,
        by: &Requester,
        spans: &[(Bytes, Bytes)],
    ) -> Vec<bool> {
        let check = AccessCheck { auth: self, leases, by, merged: OnceCell::new() };
        let may = |(key, end): &(Bytes, Bytes)| check.span(Access::Read, key, end).is_ok();
        spans.iter().map(|span| !self.status.enabled || may(span)).collect()
    }
}

struct AccessCheck<'a> {
    auth: &'a Auth,
    leases: &'a Leases,
    by: &'a Requester,
    /// The result of [`Auth::merged_role`] for the requester.
    merged: OnceCell<Option<Arc<Role>>>,
}

impl AccessCheck<'_> {
    fn request(&self, request: &Request) -> Result<(), RequestError> {
        match request {
            Request::Put(put) => self.put(put),
            Request::DeleteRange(delete) => self.delete(delete),
            Request::Txn(txn) => self.txn(txn),
            Request::Compact(_)
            | Request::Auth(_)
            | Request::SetAlarm { .. }
            | Request::SetQuota { .. } => self.admin(),
            Request::OpenSession { .. }
            | Request::CloseSession { .. }
            | Request::GrantLease { .. } => self.logged_in(),
            Request::RevokeLease { lease } => {
                self.logged_in()?;
                self.lease(Access::Write, *lease)
            }
            // These need no permission check, because only the leader proposes them. `set_time`
            // rejects them if they come from a client.
            Request::TendLeases { .. } | Request::RaiseVersion { .. } | Request::SetLimits(_) => {
                Ok(())
            }
        }
    }

    fn query(&self, query: &Query) -> Result<(), RequestError> {
        match query {
            Query::Range(range) | Query::RangePage(range) => {
                self.span(Access::Read, &range.key, &range.range_end)
            }
            Query::Txn(txn) => self.txn(txn),
            // Only the server sends this query. The client request that selected these pairs was
            // already authorized.
            Query::Pairs(_) => self.admin(),
            Query::HashKv { .. }
            | Query::Hash
            | Query::KeysSize(_)
            | Query::Metadata { .. }
            | Query::Quotas => self.admin(),
            Query::Lease { lease } => {
                self.logged_in()?;
                self.lease(Access::Read, *lease)
            }
            Query::Leases => {
                self.logged_in()?;
                self.keys(Access::Read, |from| self.leases.attached_from(from))
            }
            Query::Auth(query) => self.auth_query(query),
            // As in etcd, any client with a certificate may read server status, even if it is not a
            // user.
            Query::CheckAccess(Action::Any) if self.by.user.is_empty() => {
                Err(RequestError::UserEmpty)
            }
            Query::CheckAccess(Action::Any) => Ok(()),
            Query::CheckAccess(Action::Admin) => self.admin(),
            // The response reports for each range whether it is permitted.
            Query::CheckAccess(Action::Watch(_)) => self.up_to_date_user().map(drop),
            Query::CheckAccess(Action::KeepAlive { lease }) => {
                self.logged_in()?;
                self.lease(Access::Write, *lease)
            }
            Query::OnBehalfOf { .. } => unreachable!("`ReadCursor::new` unwraps `OnBehalfOf`"),
        }
    }

    fn auth_query(&self, query: &AuthQuery) -> Result<(), RequestError> {
        // Besides root, a user may read its own account and its own roles.
        let admin_or_own = |is_own: &dyn Fn(&User) -> bool| match self.admin() {
            Err(RequestError::PermissionDenied)
                if self.auth.users.get(&self.by.user).is_some_and(is_own) =>
            {
                Ok(())
            }
            result => result,
        };
        match query {
            AuthQuery::Status => Ok(()),
            AuthQuery::Users | AuthQuery::Roles => self.admin(),
            AuthQuery::User { name } => admin_or_own(&|_| *name == self.by.user),
            AuthQuery::Role { name } => admin_or_own(&|user| user.roles.contains(name)),
            AuthQuery::Login { .. } if *self.by == Requester::server() => Ok(()),
            AuthQuery::Login { .. } => Err(RequestError::PermissionDenied),
        }
    }

    fn put(&self, put: &PutRequest) -> Result<(), RequestError> {
        self.span(Access::Write, &put.key, &[])?;
        // Require write access to all keys that are already attached to the lease. Without this
        // check, a user could attach a key to another user's lease and so keep that lease's other
        // keys alive.
        self.lease(Access::Write, put.lease)?;
        if put.prev_kv { self.span(Access::Read, &put.key, &[]) } else { Ok(()) }
    }

    fn delete(&self, delete: &DeleteRangeRequest) -> Result<(), RequestError> {
        let DeleteRangeRequest { key, range_end, prev_kv } = delete;
        self.span(Access::Write, key, range_end)?;
        if *prev_kv { self.span(Access::Read, key, range_end) } else { Ok(()) }
    }

    /// Checks both branches at every depth, because the branch taken reveals information about the
    /// keys. The decoder limits the recursion depth.
    fn txn(&self, txn: &TxnRequest) -> Result<(), RequestError> {
        for compare in &txn.compare {
            self.span(Access::Read, &compare.key, &compare.range_end)?;
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
            RequestOp::Range(range) => self.span(Access::Read, &range.key, &range.range_end),
            RequestOp::Put(put) => self.put(put),
            RequestOp::DeleteRange(delete) => self.delete(delete),
            RequestOp::Txn(txn) => self.txn(txn),
        })
    }

    /// Requires an existing user.
    fn logged_in(&self) -> Result<(), RequestError> {
        match self.by.user.as_ref() {
            [] => Err(RequestError::UserEmpty),
            name if self.auth.users.contains_key(name) => Ok(()),
            _ => Err(RequestError::PermissionDenied),
        }
    }

    /// Requires the root role. As in etcd, an old auth revision is accepted here, because only the
    /// user's current roles matter.
    fn admin(&self) -> Result<(), RequestError> {
        match self.by.user.as_ref() {
            [] => Err(RequestError::UserEmpty),
            name => match self.auth.users.get(name) {
                None => Err(RequestError::UserNotFound),
                Some(user) if user.is_root() => Ok(()),
                Some(_) => Err(RequestError::PermissionDenied),
            },
        }
    }

    /// The requesting user, if it was authenticated at the current auth revision.
    fn up_to_date_user(&self) -> Result<&User, RequestError> {
        let Requester { user, auth_revision } = self.by;
        if user.is_empty() {
            return Err(RequestError::UserEmpty);
        }
        if *auth_revision < self.auth.status.revision {
            return Err(RequestError::AuthRevisionOld);
        }
        self.auth.users.get(user).ok_or(RequestError::PermissionDenied)
    }

    /// Requires access to every key of a range.
    fn span(&self, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), RequestError> {
        let user = self.up_to_date_user()?;
        let permitted_end = |key: &[u8]| self.permitted_end(user, access, key);
        let is_permitted = user.is_root() || is_covered(permitted_end, &Span::new(key, range_end));
        if is_permitted { Ok(()) } else { Err(RequestError::PermissionDenied) }
    }

    /// Checks all keys attached to a lease. An unknown lease has no keys.
    fn lease(&self, access: Access, lease: LeaseId) -> Result<(), RequestError> {
        self.keys(access, |from| self.leases.key_from(lease, from))
    }

    /// Checks access to a set of keys. `next` returns the set's first key at or after a given key.
    /// The cost is proportional to the number of ranges in the user's roles, not of keys.
    fn keys<'k>(
        &self,
        access: Access,
        next: impl Fn(&[u8]) -> Option<&'k Bytes>,
    ) -> Result<(), RequestError> {
        let mut from: &[u8] = &[];
        while let Some(key) = next(from) {
            let user = self.up_to_date_user()?;
            if user.is_root() {
                return Ok(());
            }
            match self.permitted_end(user, access, key) {
                None => return Err(RequestError::PermissionDenied),
                Some(End::Open) => return Ok(()),
                Some(End::Before(end)) => from = end,
            }
        }
        Ok(())
    }

    /// The furthest end of a permitted range that contains `key`, over all of the user's roles.
    fn permitted_end<'u>(&'u self, user: &'u User, access: Access, key: &[u8]) -> Option<End<'u>> {
        let end_in = |role: &'u Role| match access {
            Access::Read => role.readable.end_of(key),
            Access::Write => role.writable.end_of(key),
        };
        match self.merged.get_or_init(|| self.auth.merged_role(&self.by.user, user)) {
            Some(merged) => end_in(merged),
            None => self.auth.roles_of(user).filter_map(end_in).max(),
        }
    }
}
