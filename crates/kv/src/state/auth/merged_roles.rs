//! A cache of each user's permitted keys, merged over its roles, so that a permission check does
//! not visit every role.
//!
//! Invariant: the cache affects only the cost of a check. It is not serialized, and it is empty
//! after a clone and after each increment of the auth revision.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;

use super::{Auth, Role, User};

/// A user with at most this many roles is not cached.
const UNCACHED_ROLE_COUNT_MAX: usize = if cfg!(test) { 1 } else { 8 };

/// The limit on the permissions of all cached users, which bounds the memory of the cache and the
/// time to fill it. Checks for further users visit each role.
const PERMISSION_COUNT_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct MergedRoles(Mutex<Cache>);

#[derive(Debug, Default)]
struct Cache {
    /// `None` for a user whose permissions did not fit.
    users: BTreeMap<Bytes, Option<Arc<Role>>>,
    permission_count: usize,
}

impl Auth {
    /// Returns the union of the user's roles, with only `readable` and `writable` set, and caches
    /// it. Returns `None` if the user has few roles or the cache is full.
    pub(super) fn merged_role(&self, name: &[u8], user: &User) -> Option<Arc<Role>> {
        if user.roles.len() <= UNCACHED_ROLE_COUNT_MAX {
            return None;
        }
        let mut cache = self.merged.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = cache.users.get(name) {
            return known.clone();
        }
        let count: usize = self.roles_of(user).map(|role| role.permissions.len()).sum();
        let merged = (cache.permission_count + count <= PERMISSION_COUNT_MAX).then(|| {
            cache.permission_count += count;
            let mut merged = Role::default();
            let permissions = self.roles_of(user).flat_map(|role| &role.permissions);
            permissions.for_each(|((key, range_end), kind)| merged.allow(*kind, key, range_end));
            Arc::new(merged)
        });
        cache.users.insert(Bytes::copy_from_slice(name), merged.clone());
        merged
    }
}

impl Clone for MergedRoles {
    fn clone(&self) -> Self {
        Self::default()
    }
}
