//! A bounded log of recent key changes.

use std::collections::VecDeque;

use bytes::Bytes;
use kvraft_proto::kvraft::v1::{Change, ChangesRequest};

/// An entry counts twice, because its queue grows by doubling.
const ENTRY_COST_BYTES: usize = 2 * size_of::<Entry>();

/// A key or range that a request has changed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Changed {
    pub(crate) key: Bytes,
    pub(crate) range_end: Bytes,
    pub(crate) is_delete: bool,
}

/// The facts that all changes of one request share.
pub(crate) struct Write<'a> {
    pub(crate) revision: i64,
    pub(crate) time_ms: u64,
    pub(crate) client: &'a str,
    pub(crate) user: &'a [u8],
}

pub(super) struct Changes {
    /// Ordered oldest first.
    entries: VecDeque<Entry>,
    /// The texts of all entries, in the same order. One buffer saves allocations in every write.
    texts: VecDeque<u8>,
    /// The limit for the contents of both queues. Neither shrinks, so their capacities can add up
    /// to twice the limit if the size of the keys changes.
    size_bytes_max: usize,
}

struct Entry {
    /// The sizes of the key, the range's end, the client and the user.
    text_sizes: [usize; 4],
    is_delete: bool,
    revision: i64,
    time_ms: u64,
}

impl Changes {
    pub(super) fn new(size_bytes_max: usize) -> Self {
        Self { entries: VecDeque::new(), texts: VecDeque::new(), size_bytes_max }
    }

    /// Adds a change, evicting the oldest if the size limit is exceeded.
    pub(super) fn add(&mut self, write: &Write<'_>, change: &Changed) {
        let texts: [&[u8]; 4] =
            [&change.key, &change.range_end, write.client.as_bytes(), write.user];
        let entry = Entry {
            text_sizes: texts.map(<[u8]>::len),
            is_delete: change.is_delete,
            revision: write.revision,
            time_ms: write.time_ms,
        };
        // Evict first, because the buffers never shrink.
        while self.size_bytes() + ENTRY_COST_BYTES + entry.text_size() > self.size_bytes_max {
            let Some(oldest) = self.entries.pop_front() else { return };
            self.texts.drain(..oldest.text_size());
        }
        let needed = self.texts.len() + entry.text_size();
        if needed > self.texts.capacity() {
            let capacity = needed.next_power_of_two().min(self.size_bytes_max);
            self.texts.reserve_exact(capacity - self.texts.len());
        }
        for text in texts {
            self.texts.extend(text);
        }
        self.entries.push_back(entry);
    }

    fn size_bytes(&self) -> usize {
        self.entries.len() * ENTRY_COST_BYTES + self.texts.len()
    }

    /// Returns the changes that overlap the wanted range, newest first.
    pub(super) fn find(&mut self, wanted: &ChangesRequest, limit: usize) -> Vec<Change> {
        let mut older: &[u8] = self.texts.make_contiguous();
        let mut found = Vec::new();
        for entry in self.entries.iter().rev() {
            if found.len() == limit {
                break;
            }
            let (before, texts) = older.split_at(older.len() - entry.text_size());
            older = before;
            let [key, range_end, client, user] = entry.split(texts);
            let overlaps = begins_before(key, &wanted.key, &wanted.range_end)
                && begins_before(&wanted.key, key, range_end);
            if overlaps {
                found.push(Change {
                    key: Bytes::copy_from_slice(key),
                    range_end: Bytes::copy_from_slice(range_end),
                    is_delete: entry.is_delete,
                    revision: entry.revision,
                    time_ms: entry.time_ms,
                    client: String::from_utf8_lossy(client).into_owned(),
                    user: String::from_utf8_lossy(user).into_owned(),
                });
            }
        }
        found
    }
}

impl Entry {
    fn text_size(&self) -> usize {
        self.text_sizes.iter().sum()
    }

    fn split<'a>(&self, mut texts: &'a [u8]) -> [&'a [u8]; 4] {
        self.text_sizes.map(|size| texts.split_off(..size).expect("an entry's texts are stored"))
    }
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

    const WRITE: Write<'_> = Write { revision: 7, time_ms: 8, client: "client", user: b"user" };

    fn change(key: &str, range_end: &str) -> Changed {
        let key = key.as_bytes().to_vec().into();
        let range_end = range_end.as_bytes().to_vec();
        Changed { key, range_end: range_end.into(), ..Changed::default() }
    }

    #[test]
    fn changes_in_a_range_are_found_newest_first() {
        let mut changes = Changes::new(10_000);
        for (key, end) in [("a", ""), ("b", "d"), ("c", ""), ("d", ""), ("c", "\0")] {
            changes.add(&WRITE, &change(key, end));
        }
        let mut found = |key: &str, end: &str, limit| -> Vec<String> {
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
        let mut changes = Changes::new(3 * (ENTRY_COST_BYTES + "00clientuser".len()));
        for number in 0..50 {
            changes.add(&WRITE, &change(&number.to_string(), ""));
        }
        let all = ChangesRequest { key: "\0".into(), range_end: "\0".into(), limit: 0 };
        let describe = |it: &Change| format!("{} {} {}", it.key.escape_ascii(), it.client, it.user);
        let found: Vec<String> = changes.find(&all, 9).iter().map(describe).collect();
        assert_eq!(found, ["49 client user", "48 client user", "47 client user"]);
    }

    #[test]
    fn long_keys_do_not_grow_the_buffer_beyond_the_limit() {
        let mut changes = Changes::new(3000);
        for size in [2000, 2800, 10_000] {
            changes.add(&WRITE, &change(&"k".repeat(size), ""));
            assert!(changes.texts.capacity() <= 3000);
        }
    }
}
