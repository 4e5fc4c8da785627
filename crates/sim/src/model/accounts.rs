//! A reference model of users and roles, which change while clients send requests.
//!
//! The model authorizes each request independently, from the log alone. No request may be served at
//! an index at which its user lacked permission, and none may be denied if the user had it.
//!
//! Invariant: the model shares only plain values with the state machine that it checks.
//!
//! Not covered: passwords and tokens, which the server's API layer handles, and the permissions of
//! watchers.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_history::{Action, Operation};
use kvraft_kv::{AuthRequest, PermissionKind, RequestError, Requester};

/// The name of the superuser and of its role.
const ROOT: &[u8] = b"root";

/// Users and roles, as derived from the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Accounts {
    is_on: bool,
    /// The number of changes to users and roles.
    change_count: u64,
    /// The roles of each user.
    users: BTreeMap<Bytes, BTreeSet<Bytes>>,
    /// The permissions of each role, by start key and range end.
    roles: BTreeMap<Bytes, BTreeMap<(Bytes, Bytes), PermissionKind>>,
}

/// A key range that a request reads or writes. Without `end`, a single key.
struct RangeAccess<'a> {
    is_write: bool,
    key: &'a Bytes,
    end: Option<&'a Bytes>,
}

impl Accounts {
    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    /// The session owner for a request by user `by`. `None` if authentication is disabled, in which
    /// case any user may use the session.
    pub(crate) fn owner<'a>(&self, by: &'a Bytes) -> Option<&'a Bytes> {
        self.is_on.then_some(by)
    }

    /// Applies a change. An invalid change has no effect.
    pub(crate) fn apply(&mut self, request: &AuthRequest) {
        let has_changed = match request {
            AuthRequest::Enable { .. } => {
                self.is_on |= self.users.get(ROOT).is_some_and(|roles| roles.contains(ROOT));
                false
            }
            AuthRequest::Disable => std::mem::take(&mut self.is_on),
            AuthRequest::AddUser { name, .. } => {
                let is_new = !self.users.contains_key(name);
                self.users.entry(name.clone()).or_default();
                is_new
            }
            AuthRequest::AddRole { name } => {
                let is_new = !self.roles.contains_key(name);
                self.roles.entry(name.clone()).or_default();
                is_new
            }
            AuthRequest::GrantRole { user, role } => {
                let is_known = role == ROOT || self.roles.contains_key(role);
                let roles = self.users.get_mut(user).filter(|_| is_known);
                roles.is_some_and(|roles| roles.insert(role.clone()))
            }
            AuthRequest::RevokeRole { user, role } => {
                self.users.get_mut(user).is_some_and(|roles| roles.remove(role))
            }
            AuthRequest::GrantPermission { role, permission } => {
                let granted = self.roles.get_mut(role).zip(permission.as_ref());
                granted.is_some_and(|(role, it)| {
                    role.insert((it.key.clone(), it.range_end.clone()), it.kind);
                    true
                })
            }
            AuthRequest::RevokePermission { role, key, range_end } => {
                let range = (key.clone(), range_end.clone());
                self.roles.get_mut(role).is_some_and(|role| role.remove(&range).is_some())
            }
            AuthRequest::DeleteUser { .. }
            | AuthRequest::DeleteRole { .. }
            | AuthRequest::ChangePassword { .. } => {
                unreachable!("the simulated administrator never sends {request:?}")
            }
        };
        self.change_count += u64::from(has_changed);
    }

    /// Whether the requester is currently authorized for the operation.
    pub(crate) fn allow(&self, by: &Requester, operation: &Operation) -> bool {
        if !self.is_on {
            return true;
        }
        let Some(roles) = self.users.get(&by.user) else { return false };
        if let Operation::Compact { .. } = operation {
            return roles.contains(ROOT);
        }
        // Auth revisions start at 1, so the current one is `change_count + 1`. The requester must
        // have authenticated since the last change.
        let is_known = self.change_count < by.auth_revision;
        let may = |need: &RangeAccess<'_>| roles.contains(ROOT) || self.covers(roles, need);
        is_known && accesses_of(operation).iter().all(may)
    }

    pub(crate) fn may_open_session(&self, user: &Bytes) -> bool {
        !self.is_on || self.users.contains_key(user)
    }

    /// Whether the roles' permissions cover the whole range. A gap can only begin at the range's
    /// first key or where a permission ends, so only those keys are checked.
    fn covers(&self, roles: &BTreeSet<Bytes>, need: &RangeAccess<'_>) -> bool {
        let missing = if need.is_write { PermissionKind::Read } else { PermissionKind::Write };
        let granted = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let granted = granted.filter(|(_, kind)| **kind != missing).map(|(range, _)| range);
        let ranges: Vec<(&Bytes, Bytes)> =
            granted.map(|(key, end)| (key, end_of(key, Some(end)))).collect();
        let end = end_of(need.key, need.end);
        let is_in = |key: &Bytes| ranges.iter().any(|(first, end)| *first <= key && key < end);
        let ends = ranges.iter().map(|(_, end)| end);
        is_in(need.key) && ends.filter(|it| need.key < *it && **it < end).all(is_in)
    }
}

/// The exclusive end of a range. For a single key, this is the next possible key.
fn end_of(key: &Bytes, end: Option<&Bytes>) -> Bytes {
    let end = end.filter(|end| !end.is_empty()).cloned();
    end.unwrap_or_else(|| [key.as_ref(), b"\0"].concat().into())
}

fn accesses_of<'a>(operation: &'a Operation) -> Vec<RangeAccess<'a>> {
    let read = |key, end| RangeAccess { is_write: false, key, end };
    let of_action = |action: &'a Action| match action {
        Action::Put { key, .. } => RangeAccess { is_write: true, key, end: None },
        Action::Delete { key, end } => RangeAccess { is_write: true, key, end: end.as_ref() },
        Action::Range { key, end } => read(key, end.as_ref()),
    };
    match operation {
        Operation::One(action) | Operation::Serializable(action) => vec![of_action(action)],
        Operation::Past { key, end, .. } => vec![read(key, end.as_ref())],
        Operation::Compact { .. } => Vec::new(),
        // Compared keys need read permission, because the branch taken reveals their state.
        Operation::Txn { conditions, then, otherwise } => {
            let compared = conditions.iter().map(|condition| read(&condition.key, None));
            compared.chain(then.iter().chain(otherwise).map(of_action)).collect()
        }
    }
}

/// Whether the error is an authentication or permission failure.
pub(crate) fn is_denial(refused: &RequestError) -> bool {
    matches!(
        refused,
        RequestError::PermissionDenied
            | RequestError::UserEmpty
            | RequestError::UserNotFound
            | RequestError::AuthRevisionOld
    )
}
