//! Orders the changes from several members' logs, and finds the keys that ended with a lease.
//!
//! Clocks differ between members, so revisions decide the order. A restore reuses revisions,
//! however, and may even reuse the cluster's id. The changes are therefore first split by time into
//! histories, within which revisions only grow.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    event::{Action, Event},
    is_before_end,
    lifetimes::Lifetimes,
};

/// Neither a clock's error nor a client's retry explains a lower revision after this time.
const REORDERING_MS_MAX: u64 = 10 * 60 * 1000;

/// Splits events that are sorted by time.
pub(super) fn split(events: BTreeSet<Event>, lifetimes: &Lifetimes) -> Vec<Vec<Event>> {
    let mut histories = Vec::new();
    let mut current = Vec::new();
    // The current history's event with the highest revision.
    let mut highest: Option<Event> = None;
    for event in events {
        if highest.as_ref().is_some_and(|highest| is_new_history(highest, &event, lifetimes)) {
            histories.push(std::mem::take(&mut current));
            highest = None;
        }
        if highest.as_ref().is_none_or(|highest| event.revision > highest.revision) {
            highest = Some(event.clone());
        }
        current.push(event);
    }
    histories.push(current);
    histories
}

fn is_new_history(highest: &Event, next: &Event, lifetimes: &Lifetimes) -> bool {
    let has_ids = !highest.cluster.is_empty() && !next.cluster.is_empty();
    if has_ids && highest.cluster != next.cluster {
        return true;
    }
    // The revocation of a lease without keys gets no new revision.
    let is_write = matches!(next.action, Action::Put { .. } | Action::Delete);
    is_write
        && (1..=highest.revision).contains(&next.revision)
        && (next.time_ms - highest.time_ms > REORDERING_MS_MAX
            || lifetimes.has_started(&next.server, highest.time_ms, next.time_ms))
}

/// Sorts one history by revision, and removes the repetitions of a client's retries. An event
/// without a revision keeps its position.
pub(super) fn order(events: Vec<Event>) -> Vec<Event> {
    let mut known = BTreeSet::new();
    let is_first = |event: &Event| {
        let Event { revision, key, range_end, action, .. } = event.clone();
        revision == 0 || known.insert((revision, key, range_end, action))
    };
    let mut events: Vec<Event> = events.into_iter().filter(is_first).collect();
    let mut sorted: Vec<Event> = events.iter().filter(|it| it.revision > 0).cloned().collect();
    sorted.sort_by_key(|event| event.revision);
    for (slot, event) in events.iter_mut().filter(|it| it.revision > 0).zip(sorted) {
        *slot = event;
    }
    events
}

/// The lease of each key, while the events are replayed.
#[derive(Default)]
pub(super) struct Leases {
    by_key: BTreeMap<Bytes, String>,
    by_lease: BTreeMap<String, BTreeSet<Bytes>>,
}

impl Leases {
    /// Returns the rows for an event. The end of a lease has one for each of its keys.
    pub(super) fn apply(&mut self, event: Event) -> Vec<Event> {
        match &event.action {
            Action::LeaseEnd { lease, .. } => {
                let keys = self.by_lease.get(lease).cloned().unwrap_or_default();
                if !event.is_uncertain {
                    keys.iter().for_each(|key| self.detach(key));
                }
                return keys.into_iter().map(|key| Event { key, ..event.clone() }).collect();
            }
            _ if event.is_uncertain => {}
            Action::Put { lease: Some(lease) } => {
                self.detach(&event.key);
                if !lease.is_empty() {
                    self.by_key.insert(event.key.clone(), lease.clone());
                    self.by_lease.entry(lease.clone()).or_default().insert(event.key.clone());
                }
            }
            Action::Delete => {
                let keys = self.by_key.range(event.key.clone()..).map(|(key, _)| key);
                let deleted =
                    keys.take_while(|key| is_before_end(key, &event.key, &event.range_end));
                let deleted: Vec<Bytes> = deleted.cloned().collect();
                deleted.iter().for_each(|key| self.detach(key));
            }
            Action::Put { lease: None } | Action::Read { .. } => {}
        }
        vec![event]
    }

    fn detach(&mut self, key: &Bytes) {
        if let Some(lease) = self.by_key.remove(key) {
            self.by_lease.entry(lease).or_default().remove(key);
        }
    }
}
