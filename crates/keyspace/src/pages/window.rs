//! Narrows the range that a page requests.
//!
//! The response to a limited range request counts all keys of the range. etcd visits each key for
//! that, and so does kvraft if its count log does not reach the revision, as after a mass deletion.
//! Requesting the whole remainder for each page would then take quadratic time.
//!
//! Each request therefore ends with a prefix. The prefix grows by one byte after a page whose range
//! had many keys, and shrinks when its keys are exhausted. Only growth causes a short page, so the
//! number of requests at most doubles.

use bytes::Bytes;
use kvraft_client::prefix_end;

/// A window with more keys than this is narrowed.
const KEY_COUNT_MAX: i64 = 8_000;

/// The range end that means "all following keys".
const UNBOUNDED: &[u8] = b"\0";

/// The unread part of a range, and the part of it that the next page requests.
pub(super) struct Window {
    key: Bytes,
    range_end: Bytes,
    /// A prefix of `key`.
    prefix: Bytes,
}

impl Window {
    /// `key` and `range_end` work as in etcd.
    pub(super) fn new(key: Bytes, range_end: Bytes) -> Self {
        let shared = key.iter().zip(&range_end).take_while(|(a, b)| a == b).count();
        Self { prefix: key.slice(..shared), key, range_end }
    }

    /// The key and the range end of the next request.
    pub(super) fn bounds(&self) -> (Bytes, Bytes) {
        (self.key.clone(), self.inner_end().unwrap_or_else(|| self.range_end.clone()))
    }

    /// Continues after a page that ends at `last`, before the last of the window's `count` keys.
    pub(super) fn advance(&mut self, last: &[u8], count: i64) {
        self.key = [last, b"\0"].concat().into();
        let length = self.prefix.len() + usize::from(count > KEY_COUNT_MAX);
        self.prefix = self.key.slice(..length.min(last.len()));
    }

    /// Continues after the exhausted window. Returns false at the end of the range.
    pub(super) fn widen(&mut self) -> bool {
        let Some(end) = self.inner_end() else { return false };
        // The end of a prefix differs from that prefix only in its last byte.
        self.prefix = end.slice(..end.len() - 1);
        self.key = end;
        true
    }

    /// The end of the prefix, if that precedes the end of the range.
    fn inner_end(&self) -> Option<Bytes> {
        let end = (!self.prefix.is_empty()).then(|| prefix_end(&self.prefix))?;
        let is_inside = self.range_end == UNBOUNDED || end < self.range_end;
        (end != UNBOUNDED && is_inside).then_some(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE_KEY_COUNT: usize = 1_000;

    /// Pages through a range of the sorted `keys`, and checks that each key is read once. Returns
    /// the number of keys that the server has counted.
    fn read(keys: &[Vec<u8>], key: &'static [u8], range_end: &'static [u8]) -> usize {
        let select = |key: &[u8], end: &[u8]| {
            assert!(end == UNBOUNDED || key < end);
            let first = keys.partition_point(|it| it[..] < *key);
            first..keys.partition_point(|it| end == UNBOUNDED || it[..] < *end)
        };
        let wanted = select(key, range_end);
        let mut window = Window::new(key.into(), range_end.into());
        let mut next = wanted.start;
        let mut counted = 0;
        let mut request_count = 0;
        loop {
            let (key, end) = window.bounds();
            let found = select(&key, &end);
            assert_eq!(found.start, next);
            next += found.len().min(PAGE_KEY_COUNT);
            counted += found.len();
            request_count += 1;
            if next < found.end {
                window.advance(&keys[next - 1], found.len().try_into().unwrap());
            } else if !window.widen() {
                break;
            }
        }
        assert_eq!(next, wanted.end);
        assert!(request_count <= 2 * wanted.len() / PAGE_KEY_COUNT + 2);
        counted
    }

    #[test]
    fn counting_grows_almost_linearly() {
        let keys: Vec<_> = (0..400_000).map(|it| format!("user/{it:08}").into_bytes()).collect();
        for count in [100_000, 400_000] {
            // Without a window, the factors are 50 and 200.
            assert!(read(&keys[..count], b"user/", b"user0") < 20 * count);
        }
    }

    #[test]
    fn windows_cover_binary_keys_and_stay_in_the_range() {
        // All strings of up to 9 bytes out of three, so that many keys are prefixes of others.
        let mut keys = vec![Vec::new()];
        for index in 0..3_usize.pow(9) / 2 {
            keys.extend([0, 1, 0xff].map(|byte| [&keys[index][..], &[byte]].concat()));
        }
        keys.sort();
        read(&keys, b"\0", UNBOUNDED);
        read(&keys, b"\xff", UNBOUNDED);
        read(&keys, b"\x01", b"\x02");
        read(&keys, b"\0\x01", b"\xff\xff\0");
    }

    #[test]
    fn single_key_is_one_window() {
        let mut window = Window::new("key".into(), Bytes::new());
        assert_eq!(window.bounds(), ("key".into(), Bytes::new()));
        assert!(!window.widen());
    }
}
