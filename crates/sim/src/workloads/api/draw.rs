//! Draws `api` requests. Each run has one shape of data and a few kinds of requests, because a mix
//! of everything keeps the store small and lets no kind reach an extreme.

mod bursts;

use std::time::Duration;

use kvraft_base::Prng;

use crate::{
    plan::directive::{Api, ApiRequest},
    types::{Draft, near},
};

/// The number of requests, in multiples of the most operations that one of the plan's clients has.
const COUNT_FACTORS: (u64, u64) = (4, 6);

/// The ids of this workload's leases follow those of the lock holders.
const LEASES: (u64, u64) = (21, 23);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    /// A few keys with many versions.
    Hot,
    /// Enough keys to split the nodes of the key map.
    Wide,
    /// Keys that are added at one end and deleted at the other.
    Queue,
    LongKeys,
    /// Over a thousand keys, which are written and deleted in bulk.
    Mass,
    /// Values so large that a range defers its pairs.
    LargeValues,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Put,
    Delete,
    Get,
    Page,
    Txn,
    Lease,
    Compact,
    Quota,
    Alarm,
    Maintenance,
    Accounts,
    Scan,
    /// Writes that are repeated in a session.
    Session,
    LimitedDelete,
    /// A long read, at the same time as writes that make its records obsolete.
    Race,
}

/// Each kind, the percentage of runs that have it, and its weight in them.
const KINDS: [(Kind, u64, usize); 14] = [
    (Kind::Put, 100, 16),
    (Kind::Delete, 75, 5),
    (Kind::Get, 65, 8),
    (Kind::Page, 30, 2),
    (Kind::Txn, 55, 10),
    (Kind::Lease, 40, 8),
    (Kind::Compact, 55, 1),
    (Kind::Quota, 12, 1),
    (Kind::Alarm, 8, 1),
    (Kind::Maintenance, 20, 1),
    (Kind::Scan, 25, 2),
    (Kind::Session, 25, 4),
    (Kind::LimitedDelete, 15, 2),
    (Kind::Race, 35, 1),
];

pub(super) fn draw(draft: &mut Draft, prng: &mut Prng) {
    let count = draft.ops_max.min(1_000) * prng.between(COUNT_FACTORS.0, COUNT_FACTORS.1);
    let shape = draw_shape(draft, prng);
    let (key_count, key_size, data_bytes) = match shape {
        Shape::Hot => (prng.between(2, 8), 0, 0),
        Shape::Wide => (prng.between(30, if draft.is_drill { 60 } else { 300 }), 0, 0),
        Shape::Queue => (1, 0, 0),
        Shape::LongKeys => (prng.between(8, 60), prng.between(100, 2_000), 1 << 19),
        Shape::Mass => (prng.between(1_200, 2_400), 0, 1 << 19),
        Shape::LargeValues => (24, 0, 4 << 20),
    };
    draft.expect_data(data_bytes);
    let mut kinds = vec![Kind::Accounts; if draft.config.accounts { 4 } else { 0 }];
    for (kind, percent, weight) in KINDS {
        // The model does not limit the size of a session's results.
        if prng.chance(percent, 100) && (kind != Kind::Session || draft.data_bytes == 0) {
            kinds.extend(std::iter::repeat_n(kind, weight));
        }
    }
    // Leave the end of the fault phase for the requests that outages have delayed.
    let start = draft.config.election_timeout;
    let span = draft.config.faults_until * 2 / 3;
    let mut it = Requests {
        prng,
        shape,
        kinds,
        key_count,
        key_size,
        head: 0,
        filled: 0,
        number: 0,
        undo: None,
        burst: Vec::new(),
        has_session: false,
        focus: Vec::new(),
    };
    let mut times: Vec<_> =
        (0..count).map(|_| start + it.prng.duration(Duration::ZERO, span)).collect();
    times.sort_unstable();
    let mut at = Duration::ZERO;
    for time in times {
        let (user, request) =
            it.burst.pop().map(|request| ("root", request)).unwrap_or_else(|| {
                at = Duration::new(time.as_secs(), time.subsec_millis() * 1_000_000);
                it.next()
            });
        draft.add(Api { at, request: ApiRequest::new(user, request) });
    }
    it.draw_bursts(draft);
}

fn draw_shape(draft: &Draft, prng: &mut Prng) -> Shape {
    match prng.below(32) {
        _ if draft.config.quota > 0 || draft.data_bytes > 0 => Shape::Hot,
        // The first three shapes are expensive.
        0..=9 if draft.is_drill => Shape::Wide,
        0 => Shape::Mass,
        1 => Shape::LargeValues,
        2..=4 => Shape::LongKeys,
        5..=9 => Shape::Queue,
        10..=19 => Shape::Wide,
        _ => Shape::Hot,
    }
}

struct Requests<'a> {
    prng: &'a mut Prng,
    shape: Shape,
    /// The enabled kinds, each as often as its weight.
    kinds: Vec<Kind>,
    key_count: u64,
    key_size: u64,
    /// The number of the first key in use. Only a queue advances it.
    head: u64,
    /// The number of keys that bulk writes have covered so far.
    filled: u64,
    number: u64,
    /// A request that must follow soon, because the store is unusable until then.
    undo: Option<String>,
    /// The requests that are sent at the same time as the previous one, last first.
    burst: Vec<String>,
    has_session: bool,
    /// The numbers of the only single keys that requests use, unless this is empty.
    focus: Vec<u64>,
}

impl Requests<'_> {
    /// Returns a user and a request.
    fn next(&mut self) -> (&'static str, String) {
        self.number += 1;
        let user = self.prng.one_of(&["u0", "u0", "u1", "u1", "root"]);
        let mostly_root = if self.prng.chance(1, 4) { user } else { "root" };
        if self.undo.is_some()
            && self.prng.chance(1, 6)
            && let Some(undo) = self.undo.take()
        {
            return ("root", undo);
        }
        match self.prng.pick(&self.kinds).expect("every run has puts") {
            Kind::Put => (user, self.fill().unwrap_or_else(|| self.put())),
            Kind::Delete => (user, self.delete()),
            Kind::Get => (user, self.get()),
            Kind::Page => {
                let verb = self.prng.one_of(&["list", "stream"]);
                let options = self.limit(&[1, 3, 3, 40, 500]) + &self.maybe(4, " keys-only");
                (user, format!("{verb} {}{options}", self.range()))
            }
            Kind::Txn => (user, self.txn(0)),
            Kind::Lease => (user, self.lease_request()),
            Kind::Compact => (mostly_root, format!("compact {}", self.back())),
            Kind::Quota => (mostly_root, self.quota()),
            Kind::Alarm => {
                let kind = self.prng.one_of(&["nospace", "nospace", "corrupt"]);
                let earlier = self.undo.replace(format!("disarm {kind}"));
                (mostly_root, earlier.unwrap_or_else(|| format!("raise {kind}")))
            }
            Kind::Maintenance => {
                let hash = format!("hash {}", self.back());
                let all = [&*hash, "hash none", "hash-all", "defragment", "close-session"];
                (mostly_root, self.prng.one_of(&all).to_owned())
            }
            Kind::Accounts => {
                let watch = format!("may-watch {}", self.range());
                let renew = format!("may-keep-alive {}", self.lease());
                let reads = ["users", "roles", "user u0", "role r1", "leases", "auth-status"];
                let checks = [&*watch, &*watch, &*watch, &*renew, "may-connect", "may-administer"];
                let all = if self.prng.chance(1, 2) { reads } else { checks };
                (user, self.prng.one_of(&all).to_owned())
            }
            Kind::Scan => (user, self.scan()),
            Kind::Session => ("root", self.session_request()),
            Kind::LimitedDelete => {
                // The space for deleting one key, as in the model.
                let cost = 48 + 3 * self.key_size.max(7).cast_signed();
                let count = self.prng.one_of(&[0, 1, 2, 4, 30]);
                let size_bytes = near(self.prng, cost * count).max(0);
                (user, format!("within {size_bytes} {}", self.deletion()))
            }
            Kind::Race => ("root", self.race()),
        }
    }

    fn scan(&mut self) -> String {
        let first = self.prng.below(self.key_count);
        let count = self.prng.between(8, 30);
        let near = format!("{}..{}", self.name(first), self.name(first + count));
        let range = if self.prng.chance(1, 2) { near } else { self.range() };
        let size_bytes = self.prng.one_of(&[200, 2_000]);
        let limit = self.prng.one_of(&[0, count]);
        let back = format!(" back={}", self.back());
        let options = [&*back, " keys-only", " count-only", " serializable"];
        let options = options.map(|option| self.maybe(8, option)).concat();
        format!("scan {size_bytes} {range} limit={limit}{options}")
    }

    fn deletion(&mut self) -> String {
        match self.prng.below(4) {
            0 => format!("txn then {} {} else end", self.delete(), self.delete()),
            1 if self.has(Kind::Lease) => format!("revoke {}", self.lease()),
            _ => format!("delete {}{}", self.key_or_range(2), self.maybe(3, " prev-kv")),
        }
    }

    fn session_request(&mut self) -> String {
        let has_session = std::mem::replace(&mut self.has_session, true);
        let write = match if has_session { self.prng.below(12) } else { 0 } {
            0 | 1 => return "open-session".to_owned(),
            2 if self.has(Kind::Lease) => format!("grant {} 2", self.lease()),
            3 if self.has(Kind::Compact) => format!("compact {}", self.back()),
            4 => self.deletion(),
            5..=8 => self.txn(0),
            _ => self.put(),
        };
        format!("twice {write}")
    }

    fn race(&mut self) -> String {
        self.burst.extend(self.prng.chance(1, 8).then(|| "defragment".to_owned()));
        let compact = format!("compact {}", self.prng.one_of(&[0, -1, -2]));
        let writes = [compact, self.delete(), self.put()];
        self.burst.extend(writes);
        match self.prng.below(6) {
            0 => self.prng.one_of(&["hash none", "hash-all"]).to_owned(),
            1 => self.scan(),
            2 => format!(
                "txn{} then {} {} else {} end",
                self.compare(),
                self.get(),
                self.get(),
                self.get()
            ),
            _ => self.get(),
        }
    }

    /// Returns `text` with a probability of one in `one_in`.
    fn maybe(&mut self, one_in: u64, text: &str) -> String {
        if self.prng.chance(1, one_in) { text.to_owned() } else { String::new() }
    }

    /// Returns `number`, or a word for a value at or next to the boundary that applies at run time.
    fn or_edge(&mut self, number: i64) -> String {
        let edge = format!("edge{:+}", near(self.prng, 0));
        if self.prng.chance(1, 4) { edge } else { number.to_string() }
    }

    fn limit(&mut self, usual: &[i64; 5]) -> String {
        let limit = self.prng.one_of(usual);
        format!(" limit={}", self.or_edge(limit))
    }

    fn has(&self, kind: Kind) -> bool {
        self.kinds.contains(&kind)
    }

    /// The name of a key without its padding. The two prefixes have different permissions.
    fn name(&self, number: u64) -> String {
        format!("{}{number:04}", self.prefix(number))
    }

    fn prefix(&self, number: u64) -> &'static str {
        if self.shape == Shape::Queue || number < self.key_count * 2 / 3 { "/a/" } else { "/b/" }
    }

    fn padding(&self) -> String {
        if self.key_size > 0 { format!("*{}", self.key_size) } else { String::new() }
    }

    fn key(&mut self) -> String {
        let number = self.prng.between(self.head.min(self.key_count - 1), self.key_count - 1);
        let number = self.prng.pick(&self.focus).copied().unwrap_or(number);
        self.name(number) + &self.padding()
    }

    fn range(&mut self) -> String {
        let first = self.prng.below(self.key_count);
        let end = self.prng.between(first + 1, self.key_count);
        match self.prng.below(8) {
            0 | 1 => "/..0".to_owned(),
            3 if first == 0 => format!("/a/..{}", self.name(end)),
            2 | 3 => "/a/../a0".to_owned(),
            4 => format!("{}..", self.name(first)),
            _ => format!("{}..{}", self.name(first), self.name(end)),
        }
    }

    fn key_or_range(&mut self, range_one_in: u64) -> String {
        if self.prng.chance(1, range_one_in) { self.range() } else { self.key() }
    }

    /// A number of revisions back, which may be compacted or in the future.
    fn back(&mut self) -> String {
        let most = self.prng.one_of(&[3, 15, 80]);
        let back = self.prng.below(most).cast_signed() - i64::from(self.prng.chance(1, 12)) * 4;
        self.or_edge(back)
    }

    fn lease(&mut self) -> u64 {
        self.prng.between(LEASES.0, LEASES.1)
    }

    fn value(&mut self) -> String {
        let size = match self.shape {
            Shape::LargeValues if self.prng.chance(1, 16) => self.prng.between(20_000, 200_000),
            _ if self.prng.chance(1, 10) => self.prng.between(20, 400),
            // From 128 on, a varint length takes two bytes.
            _ if self.prng.chance(1, 40) => near(self.prng, 128).unsigned_abs(),
            _ if self.prng.chance(1, 40) => return "-".to_owned(),
            _ => return format!("v{}", self.number),
        };
        format!("v{}*{size}", self.number)
    }

    /// A bulk write, until all keys exist, and sometimes afterwards.
    fn fill(&mut self) -> Option<String> {
        let (count, one_in, size) = match self.shape {
            Shape::Wide => (self.prng.between(5, 60), 4, 0),
            Shape::Mass => (self.prng.between(100, 128), 1, 0),
            Shape::LargeValues => (4, 2, 60_000),
            Shape::Hot | Shape::Queue | Shape::LongKeys => return None,
        };
        let is_refill = self.filled >= self.key_count;
        if !self.prng.chance(1, if is_refill { 40 } else { one_in }) {
            return None;
        }
        let first = self.filled % self.key_count;
        self.filled += count;
        let is_free = is_refill && size == 0;
        let count = if is_free { self.or_edge(count.cast_signed()) } else { count.to_string() };
        Some(format!("fill {} {first} {count} v{}*{size}", self.prefix(first), self.number))
    }

    fn put(&mut self) -> String {
        let mut key = self.key();
        let mut value = self.value();
        if self.shape == Shape::Queue {
            key = self.name(self.key_count);
            self.key_count += 1;
        }
        let mut options = self.maybe(5, " prev-kv");
        if self.has(Kind::Lease) {
            match self.prng.below(16) {
                0..=3 => options += &format!(" lease={}", self.lease()),
                4 => options += " ignore-lease",
                5 => {
                    value = "-".to_owned();
                    options += &format!(" ignore-value lease={}", self.lease());
                }
                _ => {}
            }
        }
        format!("put {key} {value}{options}")
    }

    fn delete(&mut self) -> String {
        let range = match self.shape {
            Shape::Queue => {
                self.head = (self.head + self.prng.between(1, 5)).min(self.key_count);
                format!("/a/..{}", self.name(self.head))
            }
            Shape::Mass | Shape::LargeValues => self.key_or_range(16),
            Shape::Hot | Shape::Wide | Shape::LongKeys => self.key_or_range(6),
        };
        format!("delete {range}{}", self.maybe(3, " prev-kv"))
    }

    fn get(&mut self) -> String {
        let mut text =
            format!("get {}", if self.prng.chance(1, 4) { self.key() } else { self.range() });
        // Reading a large store in full takes a long time.
        if self.prng.chance(if self.shape == Shape::Mass { 7 } else { 3 }, 8) {
            text += &self.limit(&[1, 1, 2, 5, 70]);
        }
        if self.prng.chance(1, 4) {
            text += &format!(
                " sort={}",
                self.prng.one_of(&["key", "version", "create", "mod", "value"])
            );
            text += self.prng.one_of(&["", " ascend", " descend"]);
        }
        for (option, one_in) in
            [("back", 4), ("min-mod", 12), ("max-mod", 12), ("min-create", 12), ("max-create", 12)]
        {
            if self.prng.chance(1, one_in) {
                text += &format!(" {option}={}", self.back());
            }
        }
        text + &self.maybe(5, " serializable")
            + &self.maybe(8, " keys-only")
            + &self.maybe(8, " count-only")
    }

    fn compare(&mut self) -> String {
        let range = self.key_or_range(5);
        let relation = self.prng.one_of(&["=", "!=", "<", ">"]);
        let revision = if self.prng.chance(1, 3) { "none".to_owned() } else { self.back() };
        let (field, operand) = match self.prng.below(5) {
            0 => ("version", self.prng.below(4).to_string()),
            1 => ("create", revision),
            2 => ("mod", revision),
            3 => ("value", format!("v{}", self.prng.below(self.number))),
            _ => ("lease", if self.prng.chance(1, 2) { 0 } else { self.lease() }.to_string()),
        };
        format!(" if {range} {field} {relation} {operand}")
    }

    fn txn(&mut self, depth: u64) -> String {
        let mut text = "txn".to_owned();
        for _ in 0..self.prng.below(3) {
            text += &self.compare();
        }
        for keyword in [" then", " else"] {
            text += keyword;
            for _ in 0..self.prng.below(4 - depth) {
                let step = match self.prng.below(9) {
                    0..=3 => self.put(),
                    4 => self.delete(),
                    5 if depth < 2 => self.txn(depth + 1),
                    _ => self.get(),
                };
                text = text + " " + &step;
            }
        }
        text + " end"
    }

    fn lease_request(&mut self) -> String {
        let lease = self.lease();
        match self.prng.below(12) {
            0 => format!("grant {lease} {}", near(self.prng, 0)),
            1..=4 => format!("grant {lease} {}", self.prng.below(4)),
            5 => format!("revoke {lease}"),
            6..=8 => format!("keep-alive {lease}"),
            9 => format!("time-to-live {lease}"),
            10 => format!("lease-keys {lease}"),
            _ => "leases".to_owned(),
        }
    }

    fn quota(&mut self) -> String {
        let prefix = self.prng.one_of(&["/", "/a/", "/b/", "k"]);
        let limit = self.prng.below(self.key_count * (40 + self.key_size));
        match self.prng.below(4) {
            0 => "quotas".to_owned(),
            1 => format!("quota {prefix} none"),
            _ => format!("quota {prefix} {}", self.or_edge(limit.cast_signed())),
        }
    }
}
