//! A bounded log of recent key changes.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use kvraft_proto::kvraft::v1::{Change, ChangesRequest};

/// A change and the client that made it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Changed {
    pub(crate) key: Bytes,
    pub(crate) range_end: Bytes,
    pub(crate) is_delete: bool,
    pub(crate) revision: i64,
    pub(crate) time_ms: u64,
    pub(crate) client: Arc<str>,
    pub(crate) user: Bytes,
}

pub(super) struct Changes {
    /// Ordered oldest first.
    known: VecDeque<Changed>,
    size_bytes: usize,
    size_bytes_max: usize,
}

impl Changes {
    pub(super) fn new(size_bytes_max: usize) -> Self {
        Self { known: VecDeque::new(), size_bytes: 0, size_bytes_max }
    }

    /// Adds a change, evicting the oldest if the size limit is exceeded.
    pub(super) fn add(&mut self, change: Changed) {
        self.size_bytes += size_bytes(&change);
        self.known.push_back(change);
        while self.size_bytes > self.size_bytes_max {
            let Some(oldest) = self.known.pop_front() else { return };
            self.size_bytes -= size_bytes(&oldest);
        }
    }

    /// Returns the changes that overlap the wanted range, newest first.
    pub(super) fn find(&self, wanted: &ChangesRequest, limit: usize) -> Vec<Change> {
        let is_wanted = |change: &&Changed| {
            begins_before(&change.key, &wanted.key, &wanted.range_end)
                && begins_before(&wanted.key, &change.key, &change.range_end)
        };
        self.known.iter().rev().filter(is_wanted).take(limit).map(change_to_proto).collect()
    }
}

fn change_to_proto(change: &Changed) -> Change {
    Change {
        key: change.key.clone(),
        range_end: change.range_end.clone(),
        is_delete: change.is_delete,
        revision: change.revision,
        time_ms: change.time_ms,
        client: change.client.as_ref().to_owned(),
        user: String::from_utf8_lossy(&change.user).into_owned(),
    }
}

fn size_bytes(change: &Changed) -> usize {
    size_of::<Changed>() + change.key.len() + change.range_end.len() + change.user.len()
}

/// Whether a key is before the end of a range, by etcd's rules for `range_end`.
fn begins_before(key: &[u8], begin: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key <= begin,
        [0] => true,
        end => key < end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(key: &str, range_end: &str) -> Changed {
        let key = key.as_bytes().to_vec().into();
        let range_end = range_end.as_bytes().to_vec();
        Changed { key, range_end: range_end.into(), ..Changed::default() }
    }

    #[test]
    fn changes_in_a_range_are_found_newest_first() {
        let mut changes = Changes::new(10_000);
        for (key, end) in [("a", ""), ("b", "d"), ("c", ""), ("d", ""), ("c", "\0")] {
            changes.add(change(key, end));
        }
        let found = |key: &str, end: &str, limit| -> Vec<String> {
            let Changed { key, range_end, .. } = change(key, end);
            let wanted = ChangesRequest { key, range_end, limit: 0 };
            let found = changes.find(&wanted, limit);
            found.iter().map(|one| String::from_utf8_lossy(&one.key).into_owned()).collect()
        };
        assert_eq!(found("c", "", 9), ["c", "c", "b"]);
        assert_eq!(found("d", "", 9), ["c", "d"]);
        assert_eq!(found("a", "c", 9), ["b", "a"]);
        assert_eq!(found("\0", "\0", 2), ["c", "d"]);
        assert_eq!(found("aa", "", 9), [""; 0]);
    }

    #[test]
    fn oldest_changes_are_evicted() {
        let mut changes = Changes::new(10 * size_bytes(&change("0", "")));
        (0..50).for_each(|number| changes.add(change(&(number % 10).to_string(), "")));
        assert_eq!(changes.known.len(), 10);
        assert!(changes.size_bytes <= changes.size_bytes_max);
    }
}
