//! Writes a ShiViz log while its records arrive.
//!
//! Each node sends its records independently, so an effect can arrive before its cause. The cause
//! may also never arrive: its node was killed, or sent it to an earlier tracing server.
//!
//! Invariants:
//! - the text up to the end of any record is a valid log, so the file can be read at any time;
//! - a record waits for its causes for at most [`LiveLog::WAIT_TICKS_MAX`] ticks. It is then
//!   written without the links to those that are still missing;
//! - if records of a host in the log are missing, a `TraceIncomplete` record takes their place;
//! - memory is bounded in bytes.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use super::{
    renumber::{Renumberer, new_causes},
    write_record,
};
use crate::{
    action::{Action, INCOMPLETE_TAG},
    clock::{CLOCK_NODES_MAX, Identity, VectorClock, is_identity},
    json::into_string,
    record::Record,
    tracer::Tracer,
};

/// Maximum size of the waiting records. Beyond it, the oldest stop waiting.
const WAITING_SIZE_BYTES_MAX: usize = 32 << 20;

/// Maximum size of the retained clocks: those of about 100,000 records of eight hosts.
const CLOCKS_SIZE_BYTES_MAX: usize = 32 << 20;

/// The records of a ShiViz log in causal order, with clocks that start at 1. The caller writes the
/// [header](super::HEADER), and limits the number of hosts.
#[derive(Debug)]
pub struct LiveLog {
    omits_tokens: bool,
    hosts: BTreeMap<Identity, Host>,
    /// For each host, the highest record number that is no longer waited for.
    abandoned: BTreeMap<Identity, u64>,
    renumberer: Renumberer,
    tick_count: u64,
    arrival_count: u64,
    waiting_size_bytes: usize,
    text: Vec<u8>,
}

#[derive(Debug, Default)]
struct Host {
    waiting: VecDeque<Waiting>,
    /// The number of the last record that has arrived.
    received: u64,
    /// The original clock of the last written record.
    previous: VectorClock,
    /// Whether the last record is a `TraceIncomplete`.
    is_marked: bool,
}

#[derive(Debug)]
struct Waiting {
    record: Record,
    arrival: u64,
    deadline_tick: u64,
}

impl LiveLog {
    /// The number of ticks for which a record waits for its causes.
    const WAIT_TICKS_MAX: u64 = 5;

    /// Creates an empty log. `omits_tokens` leaves out the [token records](Record::is_token).
    #[must_use]
    pub fn new(omits_tokens: bool) -> Self {
        Self {
            omits_tokens,
            hosts: BTreeMap::new(),
            abandoned: BTreeMap::new(),
            renumberer: Renumberer::new(CLOCKS_SIZE_BYTES_MAX),
            tick_count: 0,
            arrival_count: 0,
            waiting_size_bytes: 0,
            text: Vec::new(),
        }
    }

    /// Adds a record. It is ignored unless its number is above that of its host's previous record.
    pub fn push(&mut self, record: Record) {
        let number = record.own();
        let identity = Arc::clone(&record.identity);
        let host = self.hosts.entry(Arc::clone(&identity)).or_default();
        let received = host.received;
        let is_blocked = !host.waiting.is_empty();
        if number <= received {
            return;
        }
        if number > received + 1 && *record.tag != *INCOMPLETE_TAG {
            self.mark_incomplete(&identity);
        }
        self.host_mut(&identity).received = number;
        if !(self.omits_tokens && record.is_token()) {
            self.enqueue(record);
        }
        // A record behind a waiting one is not ready, and neither is any of its effects.
        if !is_blocked {
            self.write_ready();
        }
        while self.waiting_size_bytes > WAITING_SIZE_BYTES_MAX {
            self.expire_oldest();
        }
    }

    /// Advances time, and writes the records that have waited too long.
    pub fn tick(&mut self) {
        self.tick_count += 1;
        while self.heads().any(|head| head.deadline_tick <= self.tick_count) {
            self.expire_oldest();
        }
    }

    /// Writes all waiting records.
    pub fn finish(&mut self) {
        while self.heads().next().is_some() {
            self.expire_oldest();
        }
    }

    /// Returns the whole records that were written since the last call.
    pub fn take_text(&mut self) -> String {
        into_string(std::mem::take(&mut self.text))
    }

    fn host_mut(&mut self, identity: &str) -> &mut Host {
        self.hosts.get_mut(identity).expect("the host has sent a record")
    }

    /// The first waiting record of each host.
    fn heads(&self) -> impl Iterator<Item = &Waiting> {
        self.hosts.values().filter_map(|host| host.waiting.front())
    }

    fn enqueue(&mut self, record: Record) {
        self.arrival_count += 1;
        self.waiting_size_bytes += size_bytes(&record);
        let arrival = self.arrival_count;
        let deadline_tick = self.tick_count + Self::WAIT_TICKS_MAX;
        let host = self.host_mut(&record.identity);
        host.is_marked = *record.tag == *INCOMPLETE_TAG;
        host.waiting.push_back(Waiting { record, arrival, deadline_tick });
    }

    /// Adds a record that stands for the missing records after the last one that has arrived.
    fn mark_incomplete(&mut self, identity: &Identity) {
        let Some(host) = self.hosts.get(identity).filter(|host| !host.is_marked) else { return };
        let mut clock = host.previous.clone();
        clock.set(identity, host.received);
        let mut tracer = Tracer::resume(Arc::clone(identity), clock);
        self.enqueue(tracer.record(0, &Action::TraceIncomplete {}));
    }

    /// Returns a cause of `record` that is neither written nor abandoned.
    fn missing_cause<'a>(&'a self, record: &'a Record) -> Option<(&'a Identity, u64)> {
        let previous = &self.hosts[&record.identity].previous;
        new_causes(record, previous).find(|(identity, number)| {
            let received = self.hosts.get(*identity).map_or(0, |host| host.received);
            let abandoned = self.abandoned.get(*identity).copied().unwrap_or_default();
            *number > received.max(abandoned) || self.waiting_up_to(identity, *number).is_some()
        })
    }

    /// The first waiting record of a host, if its number is at most `number`.
    fn waiting_up_to(&self, identity: &str, number: u64) -> Option<&Record> {
        let head = self.hosts.get(identity)?.waiting.front()?;
        (head.record.own() <= number).then_some(&head.record)
    }

    fn write_ready(&mut self) {
        loop {
            let ready = self.heads().filter(|head| self.is_ready(head));
            let Some(first) = ready.min_by_key(|head| head.arrival) else { return };
            let identity = Arc::clone(&first.record.identity);
            // Continue with this host, which is cheaper than examining all hosts for each record.
            self.write_head(&identity);
            while self.hosts[&identity].waiting.front().is_some_and(|head| self.is_ready(head)) {
                self.write_head(&identity);
            }
        }
    }

    fn is_ready(&self, head: &Waiting) -> bool {
        self.missing_cause(&head.record).is_none()
    }

    fn write_head(&mut self, identity: &str) {
        let host = self.hosts.get_mut(identity).expect("the host has sent a record");
        let Waiting { record, .. } = host.waiting.pop_front().expect("the host has a record");
        self.waiting_size_bytes -= size_bytes(&record);
        let clock = self.renumberer.renumber(&record, &host.previous);
        write_record(&mut self.text, identity, &clock, &record);
        host.previous = record.clock;
    }

    /// Removes one obstacle of the oldest waiting record. It follows the waiting causes to the
    /// end, so that no link between two records that have arrived is lost.
    fn expire_oldest(&mut self) {
        let Some(oldest) = self.heads().min_by_key(|head| head.arrival) else { return };
        let mut record = &oldest.record;
        let mut visited = BTreeSet::new();
        let mut absent = None;
        // A host is visited twice only if the clocks form a cycle.
        while visited.insert(&record.identity)
            && let Some((identity, number)) = self.missing_cause(record)
        {
            match self.waiting_up_to(identity, number) {
                Some(cause) => record = cause,
                None => absent = Some((Arc::clone(identity), number)),
            }
        }
        let blocked = Arc::clone(&record.identity);
        match absent {
            Some((identity, number)) if self.can_abandon(&identity) => {
                self.mark_incomplete(&identity);
                self.abandoned.insert(identity, number);
            }
            _ => self.write_head(&blocked),
        }
        self.write_ready();
    }

    /// Whether `abandoned` has room for a name. Clocks may contain any number of any names.
    fn can_abandon(&self, identity: &str) -> bool {
        let has_room = self.abandoned.len() < CLOCK_NODES_MAX && is_identity(identity);
        has_room || self.abandoned.contains_key(identity)
    }
}

/// The approximate memory for one waiting record.
fn size_bytes(record: &Record) -> usize {
    let clock_bytes: usize = record.clock.iter().map(|(name, _)| 48 + name.len()).sum();
    256 + record.tag.len() + record.body.len() + clock_bytes
}

#[cfg(test)]
mod tests;
