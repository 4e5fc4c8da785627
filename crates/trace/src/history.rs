//! The happens-before relation over the records of a trace.
//!
//! A record's own count is its host's component of its vector clock. Its rank is its 1-based
//! position among that host's records in the log. Clocks are converted to ranks: a component `c`
//! becomes the number of that host's records whose own count is at most `c`. This allows ordering a
//! log that has gaps or starts in the middle. The module `verify` checks the clocks themselves.

use std::{
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    ops::Range,
    sync::Arc,
};

use crate::{clock::Identity, record::Log};

/// The tag of [`crate::action::Action::RecordsLost`].
const LOST_RECORDS_TAG: &str = "RecordsLost";

/// An index into [`History::hosts`].
pub(crate) type Host = u16;

/// An index of a trace's records by host and rank (the 1-based position among that host's records).
#[derive(Debug, Default)]
pub(crate) struct History {
    hosts: Vec<Identity>,
    /// The index of each host, by name.
    numbers: BTreeMap<Identity, Host>,
    /// Each record's host and rank (its 1-based position among that host's records).
    places: Vec<(Host, u32)>,
    /// The indexes of each host's records, in log order.
    by_host: Vec<Vec<u32>>,
    /// The own counts of each host's records, in log order.
    own_counts: Vec<Vec<u64>>,
    /// For each host, its own clock component in each of its `RecordsLost` placeholders, in log
    /// order.
    lost: Vec<Vec<u64>>,
    /// For each record, the number of each host's records in its causal past. The parts of all
    /// records are concatenated.
    known: Vec<(Host, u32)>,
    /// The end of each record's part of `known`.
    known_ends: Vec<usize>,
    /// The records, sorted by happens-before as far as cycles allow.
    order: Vec<u32>,
    /// The first cycle.
    cycle: Option<Cycle>,
    out_of_order: Option<u32>,
    has_dropped_links: bool,
}

/// A cycle in the happens-before relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cycle {
    /// The index in the trace of one record in the cycle.
    pub(crate) place: u32,
}

impl History {
    /// Indexes a log.
    ///
    /// # Panics
    /// If the log has more than 65,536 hosts, which [`Log::read`] rejects, or 2^32 records.
    #[must_use]
    pub(crate) fn new(log: &Log) -> Self {
        let mut history = Self::default();
        history.places.reserve_exact(log.records.len());
        for (place, record) in (0_u32..).zip(&log.records) {
            let host = history.host(&record.identity);
            let host = host.unwrap_or_else(|| history.add_host(&record.identity));
            let own = record.own();
            let own_counts = &mut history.own_counts[usize::from(host)];
            if own <= own_counts.last().copied().unwrap_or_default() {
                history.out_of_order.get_or_insert(place);
            }
            own_counts.push(own);
            history.places.push((host, to_rank(own_counts.len())));
            history.by_host[usize::from(host)].push(place);
            if *record.tag == *LOST_RECORDS_TAG {
                history.lost[usize::from(host)].push(own);
            }
        }
        history.add_ranks(log);
        history.sort();
        history
    }

    fn add_host(&mut self, identity: &Identity) -> Host {
        let host = Host::try_from(self.hosts.len()).expect("a trace has at most 65,536 hosts");
        self.numbers.insert(Arc::clone(identity), host);
        self.hosts.push(Arc::clone(identity));
        self.by_host.push(Vec::new());
        self.own_counts.push(Vec::new());
        self.lost.push(Vec::new());
        host
    }

    /// Converts all clocks to ranks.
    fn add_ranks(&mut self, log: &Log) {
        self.known.reserve_exact(log.records.iter().map(|record| record.clock.len()).sum());
        self.known_ends.reserve_exact(log.records.len());
        // The last converted count of each host, and its rank. Most counts repeat the last one.
        let mut converted = vec![None; self.hosts.len()];
        for record in &log.records {
            for (identity, count) in record.clock.iter() {
                let Some(host) = self.host(identity) else { continue };
                let last = &mut converted[usize::from(host)];
                let rank = match *last {
                    Some((last_count, rank)) if last_count == count => rank,
                    _ => to_rank(count_up_to(&self.own_counts[usize::from(host)], count)),
                };
                *last = Some((count, rank));
                self.known.push((host, rank));
            }
            self.known_ends.push(self.known.len());
        }
    }

    /// Like [`History::new`], but drops the links that form a cycle if restarts explain it.
    ///
    /// A process that restarts together with the tracing server can reuse record numbers. Another
    /// node's link to a record of the old process then appears to name one of the new process. The
    /// sign of this is a received token that no record has generated.
    #[must_use]
    pub(crate) fn across_restarts(log: &Log) -> Self {
        let mut history = Self::new(log);
        let has_only_cycles = history.cycle.is_some() && history.out_of_order.is_none();
        if !has_only_cycles || !has_token_of_unknown_origin(log) {
            return history;
        }
        history.has_dropped_links = true;
        let mut taken = vec![0; history.hosts.len()];
        for place in std::mem::take(&mut history.order) {
            let (own, rank) = history.places[place as usize];
            taken[usize::from(own)] = rank;
            let range = history.known_range(place);
            for (host, known) in &mut history.known[range] {
                *known = taken[usize::from(*host)].min(*known);
            }
        }
        history.sort();
        history
    }

    /// Whether [`History::across_restarts`] has dropped any link.
    #[must_use]
    pub(crate) fn has_dropped_links(&self) -> bool {
        self.has_dropped_links
    }

    /// Names of the hosts, in the order in which they first appear.
    #[must_use]
    pub(crate) fn hosts(&self) -> &[Identity] {
        &self.hosts
    }

    /// Host and rank of a record.
    #[must_use]
    pub(crate) fn place(&self, record: u32) -> (Host, u64) {
        let (host, rank) = self.places[record as usize];
        (host, u64::from(rank))
    }

    /// The records of a host, in order.
    #[must_use]
    pub(crate) fn of_host(&self, host: Host) -> &[u32] {
        &self.by_host[usize::from(host)]
    }

    /// The number of records of `host` in this record's causal past.
    #[must_use]
    pub(crate) fn known(&self, record: u32, host: Host) -> u64 {
        self.all_known(record).find(|(it, _)| *it == host).map_or(0, |(_, rank)| rank)
    }

    /// The number of each host's records in this record's causal past. Zero counts are omitted.
    pub(crate) fn all_known(&self, record: u32) -> impl Iterator<Item = (Host, u64)> {
        let known = self.known[self.known_range(record)].iter().filter(|(_, rank)| *rank > 0);
        known.map(|(host, rank)| (*host, u64::from(*rank)))
    }

    fn known_range(&self, record: u32) -> Range<usize> {
        let start = record.checked_sub(1).map_or(0, |previous| self.known_ends[previous as usize]);
        start..self.known_ends[record as usize]
    }

    /// The index of a host, or `None` if it has no records.
    #[must_use]
    pub(crate) fn host(&self, identity: &str) -> Option<Host> {
        self.numbers.get(identity).copied()
    }

    /// Counts a node's missing records whose own clock component `c` satisfies `after < c <=
    /// until`. Placeholders for lost records count as missing. The result is meaningless if the log
    /// is [`History::out_of_order`].
    #[must_use]
    pub(crate) fn missing_count(&self, identity: &str, after: u64, until: u64) -> u64 {
        let there = self.host(identity).map_or(0, |host| {
            let between =
                |counts| count_up_to(counts, until).saturating_sub(count_up_to(counts, after));
            let record_count = between(&self.own_counts[usize::from(host)]);
            record_count.saturating_sub(between(&self.lost[usize::from(host)])) as u64
        });
        until.saturating_sub(after).saturating_sub(there)
    }

    /// Whether one record happened before another: Lamport's order.
    #[must_use]
    pub(crate) fn before(&self, one: u32, other: u32) -> bool {
        let (host, rank) = self.place(one);
        one != other && rank <= self.known(other, host)
    }

    /// Returns the first record at which a host's own clock component fails to increase.
    #[must_use]
    pub(crate) fn out_of_order(&self) -> Option<u32> {
        self.out_of_order
    }

    /// The records, sorted topologically by happens-before, with ties in log order.
    ///
    /// # Errors
    /// [`Cycle`] if no such order exists.
    pub(crate) fn causal_order(&self) -> Result<&[u32], Cycle> {
        self.cycle.map_or(Ok(&self.order), Err)
    }

    /// Sorts all records, and finds the first cycle. It breaks a cycle at its earliest record.
    fn sort(&mut self) {
        let mut order = Order {
            history: self,
            taken: vec![0; self.hosts.len()],
            waiting: vec![BTreeMap::new(); self.hosts.len()],
            blocked: BTreeSet::new(),
            ready: BinaryHeap::new(),
        };
        for own in &self.by_host {
            order.schedule(own[0]);
        }
        let mut sorted = Vec::with_capacity(self.places.len());
        let mut cycle = None;
        while sorted.len() < self.places.len() {
            let ready = order.ready.pop().map(|std::cmp::Reverse(place)| place);
            let place = ready.unwrap_or_else(|| order.unblock());
            if ready.is_none() {
                cycle = cycle.or(Some(Cycle { place }));
            }
            sorted.push(place);
            order.take(place);
        }
        self.order = sorted;
        self.cycle = cycle;
    }
}

fn to_rank(count: usize) -> u32 {
    u32::try_from(count).expect("a trace has fewer than 2^32 records")
}

/// The number of sorted `counts` that are at most `count_max`.
fn count_up_to(counts: &[u64], count_max: u64) -> usize {
    counts.partition_point(|count| *count <= count_max)
}

fn has_token_of_unknown_origin(log: &Log) -> bool {
    let bodies = |tag: &'static str| {
        let records = log.records.iter().filter(move |record| *record.tag == *tag);
        records.map(|record| record.body.as_ref())
    };
    let generated: BTreeSet<&str> = bodies("GenerateTokenTrace").collect();
    bodies("ReceiveTokenTrace").any(|token| !generated.contains(token))
}

/// The state of a topological sort. Each host's next record is either ready, or blocked on a
/// predecessor that has not been output yet.
struct Order<'a> {
    history: &'a History,
    /// The number of records output so far, by host.
    taken: Vec<u64>,
    /// The blocked records, keyed by the host and rank of the predecessor that each waits for.
    waiting: Vec<BTreeMap<u64, Vec<u32>>>,
    /// The records in `waiting` that have not been output.
    blocked: BTreeSet<u32>,
    ready: BinaryHeap<std::cmp::Reverse<u32>>,
}

impl Order<'_> {
    fn schedule(&mut self, place: u32) {
        let (own, _) = self.history.place(place);
        let missing = self
            .history
            .all_known(place)
            .find(|(host, rank)| *host != own && self.taken[usize::from(*host)] < *rank);
        match missing {
            None => self.ready.push(std::cmp::Reverse(place)),
            Some((host, rank)) => {
                self.waiting[usize::from(host)].entry(rank).or_default().push(place);
                self.blocked.insert(place);
            }
        }
    }

    fn take(&mut self, place: u32) {
        let (host, rank) = self.history.place(place);
        self.taken[usize::from(host)] = rank;
        if let Some(next) = self.history.of_host(host).get(usize::try_from(rank).unwrap_or(0)) {
            self.schedule(*next);
        }
        for waited in self.waiting[usize::from(host)].remove(&rank).unwrap_or_default() {
            if self.blocked.remove(&waited) {
                self.schedule(waited);
            }
        }
    }

    /// Returns the earliest blocked record, which no longer waits.
    fn unblock(&mut self) -> u32 {
        self.blocked.pop_first().expect("an unsorted record must be blocked")
    }
}
