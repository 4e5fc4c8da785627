//! A compact summary of sorted keys, which narrows a search without reading the keys themselves.
//!
//! Keys are allocated separately, so each step of a plain binary search risks a cache miss. A key's
//! head is the four bytes after the common prefix (Graefe, Larson: "B-tree Indexes and CPU Caches",
//! 2001).
//!
//! Invariant: every key starts with the prefix, so `head(a) < head(b)` implies `a < b`.

use std::ops::Range;

use super::runs::common_prefix;

#[derive(Clone, Debug, Default)]
pub(super) struct KeyHeads {
    prefix: Box<[u8]>,
    heads: Vec<u32>,
}

impl KeyHeads {
    /// Summarizes the keys of `items`, which ascend.
    pub(super) fn new<T>(items: &[T], key_of: impl Fn(&T) -> &[u8]) -> Self {
        let (Some(first), Some(last)) = (items.first(), items.last()) else {
            return Self::default();
        };
        let shared = common_prefix(key_of(first), key_of(last));
        let heads = items.iter().map(|item| head(&key_of(item)[shared..])).collect();
        Self { prefix: key_of(first)[..shared].into(), heads }
    }

    /// The indexes of the keys that may equal `key`. Earlier keys are lower, and later ones higher.
    pub(super) fn candidates(&self, key: &[u8]) -> Range<usize> {
        let Some(rest) = key.strip_prefix(&*self.prefix) else {
            let at = if *key < *self.prefix { 0 } else { self.heads.len() };
            return at..at;
        };
        let wanted = head(rest);
        let start = self.heads.partition_point(|head| *head < wanted);
        let end = self.heads.partition_point(|head| *head <= wanted);
        start..end
    }

    /// Adds a key at its index in the order.
    pub(super) fn insert(&mut self, at: usize, key: &[u8]) {
        if self.heads.is_empty() {
            self.prefix = key.into();
        } else if !key.starts_with(&self.prefix) {
            self.shorten_prefix(common_prefix(&self.prefix, key));
        }
        self.heads.insert(at, head(&key[self.prefix.len()..]));
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.heads.remove(at);
    }

    /// Cuts the prefix to `size` bytes, and moves the rest of it to the front of each head.
    fn shorten_prefix(&mut self, size: usize) {
        let (kept, dropped) = self.prefix.split_at(size);
        for old in &mut self.heads {
            *old = head(dropped.iter().chain(&old.to_be_bytes()));
        }
        self.prefix = kept.into();
    }
}

/// The first four bytes, padded with zeroes, as a big-endian integer, which sorts like the bytes.
fn head<'a>(bytes: impl IntoIterator<Item = &'a u8>) -> u32 {
    let shifted = bytes.into_iter().zip([24, 16, 8, 0]);
    shifted.fold(0, |head, (byte, shift)| head | u32::from(*byte) << shift)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        /// Keys of zeroes and ones have long common prefixes, and resemble the padding.
        #[test]
        fn keys_outside_the_candidates_are_lower_or_higher(
            steps in vec((vec(0..2_u8, 0..10), 0..4_u8), 0..40),
        ) {
            let mut keys: Vec<Vec<u8>> = Vec::new();
            let mut heads = KeyHeads::default();
            for (key, action) in steps {
                let Range { start, end } = heads.candidates(&key);
                assert!(keys[..start].iter().all(|other| *other < key));
                assert!(keys[end..].iter().all(|other| *other > key));
                let at = keys.partition_point(|other| *other < key);
                match action {
                    0 => heads = KeyHeads::new(&keys, |key| key),
                    1 if at < keys.len() => {
                        heads.remove(at);
                        keys.remove(at);
                    }
                    _ => {
                        heads.insert(at, &key);
                        keys.insert(at, key);
                    }
                }
            }
        }
    }

    #[test]
    fn keys_with_a_long_common_prefix_have_one_candidate() {
        let keys: Vec<_> = (0..64).map(|number| format!("/registry/pods/{number:09}")).collect();
        let heads = KeyHeads::new(&keys, String::as_bytes);
        assert_eq!(heads.candidates(keys[40].as_bytes()), 40..41);
    }
}
