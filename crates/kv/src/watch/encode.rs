//! Protobuf encoding of events, done once for all watchers that receive the same events.

use bytes::Bytes;
use kvraft_base::Writer;

use super::WatchOptions;
use crate::{
    api::changes::KeyChange,
    types::event::{encode_event, event_field_size},
};

/// The changes to send to a group of watchers.
pub(super) struct Events<'a> {
    /// The changes in revision order. Never empty.
    changes: Vec<&'a KeyChange>,
    with_prev: bool,
    /// The encoding of all changes, computed on first use.
    whole: Option<Bytes>,
    /// The encoded size of all changes.
    pub(super) size_bytes: usize,
}

impl<'a> Events<'a> {
    pub(super) fn new(changes: Vec<&'a KeyChange>, with_prev: bool) -> Self {
        let size_bytes = encoded_size(&changes, with_prev);
        Self { changes, with_prev, whole: None, size_bytes }
    }

    /// The revision of the first change at or after `revision`.
    pub(super) fn first_from(&self, revision: i64) -> Option<i64> {
        self.changes_from(revision).first().map(|change| change.revision)
    }

    /// Whether all changes are at or after `revision`.
    pub(super) fn is_whole_from(&self, revision: i64) -> bool {
        self.changes.first().is_some_and(|change| revision <= change.revision)
    }

    fn changes_from(&self, revision: i64) -> &[&'a KeyChange] {
        let begin = self.changes.partition_point(|change| change.revision < revision);
        &self.changes[begin..]
    }

    /// The encoded size of the events from `revision` on.
    pub(super) fn size_from(&self, revision: i64) -> usize {
        let skipped = &self.changes[..self.changes.len() - self.changes_from(revision).len()];
        self.size_bytes - encoded_size(skipped, self.with_prev)
    }

    /// Encodes the events from `revision` on, as one response payload or as several fragments.
    ///
    /// All large payloads are slices of one shared buffer. A small payload gets its own allocation:
    /// as a slice it would keep the large buffer in memory without counting toward the limit on
    /// large buffers.
    pub(super) fn pieces_from(
        &mut self,
        revision: i64,
        is_fragmented: bool,
        options: &WatchOptions,
    ) -> Vec<Bytes> {
        let mut rest = self.size_from(revision);
        let mut first = self.changes.len() - self.changes_from(revision).len();
        let mut pieces = Vec::new();
        while first < self.changes.len() {
            let (count, size) = match is_fragmented {
                true => self.fragment_at(first, options.fragment_size_bytes),
                false => (self.changes.len() - first, rest),
            };
            let shares_buffer = size == self.size_bytes || size >= options.large_size_bytes;
            pieces.push(if shares_buffer {
                let whole = self.whole.get_or_insert_with(|| encode(&self.changes, self.with_prev));
                let start = whole.len() - rest;
                whole.slice(start..start + size)
            } else {
                encode(&self.changes[first..first + count], self.with_prev)
            });
            first += count;
            rest -= size;
        }
        pieces
    }

    /// The event count and encoded size of the fragment that starts at index `first`.
    fn fragment_at(&self, first: usize, size_bytes_max: usize) -> (usize, usize) {
        let mut count = 0;
        let mut size = 0;
        for change in &self.changes[first..] {
            if count > 0 && size + change.kv.len() > size_bytes_max {
                break;
            }
            count += 1;
            size += encoded_size(&[change], self.with_prev);
        }
        (count, size)
    }
}

pub(super) fn prev_kv_of(change: &KeyChange, with_prev: bool) -> Option<&Bytes> {
    if with_prev { change.prev_kv.as_ref() } else { None }
}

fn encoded_size(changes: &[&KeyChange], with_prev: bool) -> usize {
    let size = |change: &&KeyChange| {
        let prev_size = prev_kv_of(change, with_prev).map(Bytes::len);
        event_field_size(change.is_delete, change.kv.len(), prev_size)
    };
    changes.iter().map(size).sum()
}

fn encode(changes: &[&KeyChange], with_prev: bool) -> Bytes {
    let mut writer = Writer::with_capacity(encoded_size(changes, with_prev));
    for change in changes {
        encode_event(change.is_delete, &change.kv, prev_kv_of(change, with_prev), &mut writer);
    }
    writer.finish()
}
