//! The happens-before relation over the records of a trace.
//!
//! A record's own count is its host's component of its vector clock. Its rank is its 1-based
//! position among that host's records in the log. Clocks are converted to ranks: a component `c`
//! becomes the number of that host's records whose own count is at most `c`. This allows ordering a
//! log that has gaps or starts in the middle. The module `verify` checks the clocks themselves.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use crate::record::{Log, Record};

/// The tag of [`crate::action::Action::RecordsLost`].
const LOST_RECORDS_TAG: &str = "RecordsLost";

/// An index into [`History::hosts`].
pub(crate) type Host = u16;

/// An index of a trace's records by host and rank (the 1-based position among that host's records).
#[derive(Debug)]
pub(crate) struct History<'a> {
    log: &'a Log,
    hosts: Vec<&'a str>,
    /// The index of each host, by name.
    numbers: BTreeMap<&'a str, Host>,
    /// Each record's host and rank (its 1-based position among that host's records).
    places: Vec<(Host, u64)>,
    /// The indexes of each host's records, in log order.
    by_host: Vec<Vec<u32>>,
    /// For each host, its own clock component in each of its `RecordsLost` placeholders, in log
    /// order.
    lost: Vec<Vec<u64>>,
    /// For each record, the number of each host's records in its causal past. Zero counts are
    /// omitted.
    known: Vec<Vec<(Host, u64)>>,
    out_of_order: Option<u32>,
    has_dropped_links: bool,
}

/// A cycle in the happens-before relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cycle {
    /// The index in the trace of one record in the cycle.
    pub(crate) place: u32,
}

impl<'a> History<'a> {
    /// Indexes a log.
    ///
    /// # Panics
    /// If the log has more than 65,536 hosts, which [`Log::read`] rejects, or 2^32 records.
    #[must_use]
    pub(crate) fn new(log: &'a Log) -> Self {
        let mut numbers = BTreeMap::<&str, Host>::new();
        let mut hosts = Vec::new();
        let mut by_host = Vec::<Vec<u32>>::new();
        let mut lost = Vec::<Vec<u64>>::new();
        let mut places = Vec::new();
        let mut out_of_order = None;
        for (place, record) in (0_u32..).zip(&log.records) {
            let host = *numbers.entry(&record.identity).or_insert_with(|| {
                hosts.push(record.identity.as_ref());
                by_host.push(Vec::new());
                lost.push(Vec::new());
                Host::try_from(hosts.len() - 1).expect("a trace has at most 65,536 hosts")
            });
            let own = &mut by_host[usize::from(host)];
            let last = own.last().map_or(0, |last| log.records[*last as usize].own());
            if record.own() <= last {
                out_of_order = out_of_order.or(Some(place));
            }
            own.push(place);
            if *record.tag == *LOST_RECORDS_TAG {
                lost[usize::from(host)].push(record.own());
            }
            places.push((host, own.len() as u64));
        }
        let mut history = Self {
            log,
            hosts,
            numbers,
            places,
            by_host,
            lost,
            known: Vec::new(),
            out_of_order,
            has_dropped_links: false,
        };
        history.known = log.records.iter().map(|it| history.ranks(it)).collect();
        history
    }

    /// Like [`History::new`], but drops the links that form a cycle if restarts explain it.
    ///
    /// A process that restarts together with the tracing server can reuse record numbers. Another
    /// node's link to a record of the old process then appears to name one of the new process. The
    /// sign of this is a received token that no record has generated.
    #[must_use]
    pub(crate) fn across_restarts(log: &'a Log) -> Self {
        let mut history = Self::new(log);
        if history.out_of_order.is_some() || !has_token_of_unknown_origin(log) {
            return history;
        }
        let (order, cycle) = history.sort();
        history.has_dropped_links = cycle.is_some();
        let mut taken = vec![0; history.hosts.len()];
        for place in order {
            let (own, rank) = history.place(place);
            taken[usize::from(own)] = rank;
            history.known[place as usize].retain_mut(|(host, known)| {
                *known = taken[usize::from(*host)].min(*known);
                *known > 0
            });
        }
        history
    }

    /// Whether [`History::across_restarts`] has dropped any link.
    #[must_use]
    pub(crate) fn has_dropped_links(&self) -> bool {
        self.has_dropped_links
    }

    fn ranks(&self, record: &Record) -> Vec<(Host, u64)> {
        let ranks = record.clock.iter().filter_map(|(identity, count)| {
            let host = self.host(identity)?;
            let own = &self.by_host[usize::from(host)];
            let rank = own.partition_point(|it| self.own(*it) <= count);
            (rank != 0).then_some((host, rank as u64))
        });
        ranks.collect()
    }

    /// The log.
    #[must_use]
    pub(crate) fn log(&self) -> &'a Log {
        self.log
    }

    /// Names of the hosts, in the order in which they first appear.
    #[must_use]
    pub(crate) fn hosts(&self) -> &[&'a str] {
        &self.hosts
    }

    /// Host and rank of a record.
    #[must_use]
    pub(crate) fn place(&self, record: u32) -> (Host, u64) {
        self.places[record as usize]
    }

    /// The records of a host, in order.
    #[must_use]
    pub(crate) fn of_host(&self, host: Host) -> &[u32] {
        &self.by_host[usize::from(host)]
    }

    /// The number of records of `host` in this record's causal past.
    #[must_use]
    pub(crate) fn known(&self, record: u32, host: Host) -> u64 {
        let known = &self.known[record as usize];
        known.iter().find(|(it, _)| *it == host).map_or(0, |(_, rank)| *rank)
    }

    /// The number of each host's records in this record's causal past. Zero counts are omitted.
    #[must_use]
    pub(crate) fn all_known(&self, record: u32) -> &[(Host, u64)] {
        &self.known[record as usize]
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
            let own = &self.by_host[usize::from(host)];
            let up_to = |count: u64| own.partition_point(|it| self.own(*it) <= count);
            let lost = &self.lost[usize::from(host)];
            let lost_up_to = |count: u64| lost.partition_point(|own| *own <= count);
            let records = up_to(until).saturating_sub(up_to(after));
            records.saturating_sub(lost_up_to(until).saturating_sub(lost_up_to(after))) as u64
        });
        until.saturating_sub(after).saturating_sub(there)
    }

    fn own(&self, record: u32) -> u64 {
        self.log.records[record as usize].own()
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

    /// Sorts the records topologically by happens-before, breaking ties by log order.
    ///
    /// # Errors
    /// [`Cycle`] if no such order exists.
    pub(crate) fn causal_order(&self) -> Result<Vec<u32>, Cycle> {
        let (order, cycle) = self.sort();
        cycle.map_or(Ok(order), Err)
    }

    /// Sorts all records, and returns the first cycle. It breaks a cycle at its earliest record.
    fn sort(&self) -> (Vec<u32>, Option<Cycle>) {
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
        (sorted, cycle)
    }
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
struct Order<'h, 'a> {
    history: &'h History<'a>,
    /// The number of records output so far, by host.
    taken: Vec<u64>,
    /// The blocked records, keyed by the host and rank of the predecessor that each waits for.
    waiting: Vec<BTreeMap<u64, Vec<u32>>>,
    /// The records in `waiting` that have not been output.
    blocked: BTreeSet<u32>,
    ready: BinaryHeap<std::cmp::Reverse<u32>>,
}

impl Order<'_, '_> {
    fn schedule(&mut self, place: u32) {
        let (own, _) = self.history.place(place);
        let missing = self
            .history
            .all_known(place)
            .iter()
            .find(|(host, rank)| *host != own && self.taken[usize::from(*host)] < *rank);
        match missing {
            None => self.ready.push(std::cmp::Reverse(place)),
            Some((host, rank)) => {
                self.waiting[usize::from(*host)].entry(*rank).or_default().push(place);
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
