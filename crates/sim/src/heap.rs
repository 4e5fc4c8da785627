//! The simulator's event queue.
//!
//! Events stay in fixed slots, so the heap moves only small keys: time, sequence number and slot.
//!
//! Invariants:
//! - events are ordered by time, then by insertion. The order is total, so it never depends on the
//!   heap's layout;
//! - each key refers to an occupied slot, and all other slots are free.

use std::{cmp::Reverse, collections::BinaryHeap};

use kvraft_base::Instant;

/// A priority queue of timed events.
#[derive(Clone, Debug)]
pub(crate) struct EventHeap<T> {
    heap: BinaryHeap<Reverse<Key>>,
    events: Vec<Option<T>>,
    free: Vec<usize>,
    pushed_count: u64,
}

/// An event's time, unique sequence number and slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    at: Instant,
    number: u64,
    slot: usize,
}

impl<T> Default for EventHeap<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> EventHeap<T> {
    /// An empty queue.
    #[must_use]
    pub(crate) fn new() -> Self {
        Self { heap: BinaryHeap::new(), events: Vec::new(), free: Vec::new(), pushed_count: 0 }
    }

    /// Schedules `event` at `at`, after all events already scheduled for that time.
    pub(crate) fn push(&mut self, at: Instant, event: T) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[slot] = Some(event);
        self.heap.push(Reverse(Key { at, number: self.pushed_count, slot }));
        self.pushed_count += 1;
    }

    /// Takes the next event and its time.
    pub(crate) fn pop(&mut self) -> Option<(Instant, T)> {
        let Reverse(Key { at, slot, .. }) = self.heap.pop()?;
        self.free.push(slot);
        let event = self.events[slot].take();
        Some((at, event.expect("each key refers to an occupied slot")))
    }

    /// Time of the next event.
    #[must_use]
    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse(key)| key.at)
    }

    /// Reschedules the events that match `is_hastened` to the time `by`, unless they are due
    /// earlier. The moved events are ordered by insertion.
    pub(crate) fn hasten(&mut self, by: Instant, is_hastened: impl Fn(&T) -> bool) {
        let mut keys = std::mem::take(&mut self.heap).into_vec();
        for Reverse(key) in &mut keys {
            let is_late = by < key.at;
            if is_late && self.events[key.slot].as_ref().is_some_and(&is_hastened) {
                key.at = by;
            }
        }
        self.heap = keys.into();
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::{Instant, Prng};

    use super::EventHeap;

    #[test]
    fn events_are_ordered_by_time_then_by_insertion() {
        let mut prng = Prng::new(3);
        let mut heap = EventHeap::new();
        let mut expected: Vec<(Instant, u64)> = Vec::new();
        for number in 0..500 {
            let at = Instant(prng.below(20));
            heap.push(at, number);
            expected.push((at, number));
        }
        expected.sort();
        assert_eq!(heap.next_at(), Some(expected[0].0));
        let popped: Vec<_> = std::iter::from_fn(|| heap.pop()).collect();
        assert_eq!(popped, expected);
        assert_eq!(heap.next_at(), None);
    }

    /// Moved events come at the new time in insertion order. Other events, and earlier ones, keep
    /// their times.
    #[test]
    fn hasten_moves_only_later_matching_events() {
        let mut heap = EventHeap::default();
        for (at, number) in [(9, 0), (3, 1), (9, 2), (8, 3), (12, 4)] {
            heap.push(Instant(at), number);
        }
        heap.hasten(Instant(5), |number| *number != 3);
        let rest: Vec<_> = std::iter::from_fn(|| heap.pop()).collect();
        let at = |at, number| (Instant(at), number);
        assert_eq!(rest, [at(3, 1), at(5, 0), at(5, 2), at(5, 4), at(8, 3)]);
    }
}
