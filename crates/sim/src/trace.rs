//! A run's 64-bit fingerprint and its most recent events.
//!
//! Every event is mixed into a rolling hash, so two runs of one seed that differ anywhere end with
//! different hashes. The last events are optionally kept as readable text, which is formatted only
//! in that case.
//!
//! Invariant: the hash depends only on the events and their order, never on whether lines are kept.
//!
//! The hash is not cryptographic.

use std::{collections::VecDeque, fmt};

use kvraft_base::Instant;

use crate::{network::Endpoint, wording::shorten_numbers};

/// The rolling hash of a trace, without the stored events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TraceHash(u64);

impl TraceHash {
    /// The initial hash.
    pub(crate) const EMPTY: Self = Self(0x6b76_7261_6674_0001);

    /// Mixes in one number. Order matters.
    pub(crate) fn mix(&mut self, number: u64) {
        // Multiply two 64-bit values and XOR the halves of the 128-bit product, so that each input
        // bit affects every output bit.
        let left = self.0 ^ number.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let right = self.0.rotate_left(29) ^ 0xd6e8_feb8_6659_fd93;
        let product = u128::from(left) * u128::from(right | 1);
        let low =
            u64::try_from(product & u128::from(u64::MAX)).expect("the value was masked to 64 bits");
        let high = u64::try_from(product >> 64).expect("the shift leaves only 64 bits");
        self.0 = low ^ high ^ left.rotate_left(41);
    }

    /// Mixes in bytes and their length, so that the boundaries between slices affect the hash.
    pub(crate) fn mix_bytes(&mut self, bytes: &[u8]) {
        self.mix(bytes.len() as u64);
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.mix(u64::from_le_bytes(word));
        }
    }

    /// The hash so far.
    #[must_use]
    pub(crate) fn value(self) -> u64 {
        self.0
    }
}

/// Hashes bytes, for use as an event's digest.
#[must_use]
pub(crate) fn digest(bytes: &[u8]) -> u64 {
    let mut hash = TraceHash::EMPTY;
    hash.mix_bytes(bytes);
    hash.value()
}

/// One event in readable form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TraceLine {
    /// Number of the event in its run, from 0.
    pub(crate) number: u64,
    /// The time of the event.
    pub(crate) at: Instant,
    /// The endpoint; `None` for a global event.
    pub(crate) node: Option<Endpoint>,
    /// The kind of event.
    pub(crate) kind: &'static str,
    /// A description of the event.
    pub(crate) detail: String,
}

impl fmt::Display for TraceLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, at, node, kind, detail } = self;
        let node = node.map_or_else(|| "world".to_owned(), |node| node.to_string());
        let detail = shorten_numbers(detail);
        let line = format!("{number:>8} {:>14} {node:<5} {kind:<15} {detail}", at.to_string());
        f.write_str(line.trim_end())
    }
}

/// A run's fingerprint and its last events.
#[derive(Clone, Debug)]
pub(crate) struct Trace {
    hash: TraceHash,
    count: u64,
    lines: VecDeque<TraceLine>,
    line_count_max: usize,
}

impl Trace {
    /// A trace that keeps the last `line_count_max` events as text.
    #[must_use]
    pub(crate) fn new(line_count_max: usize) -> Self {
        let hash = TraceHash::EMPTY;
        Self { hash, count: 0, lines: VecDeque::new(), line_count_max }
    }

    /// Records an event. `digest` is hashed in place of the event's content; `detail` is called
    /// only if lines are kept.
    pub(crate) fn record(
        &mut self,
        at: Instant,
        node: Option<Endpoint>,
        kind: &'static str,
        digest: u64,
        detail: impl FnOnce() -> String,
    ) {
        self.hash.mix(at.0);
        self.hash.mix(node_number(node));
        self.hash.mix_bytes(kind.as_bytes());
        self.hash.mix(digest);
        if self.line_count_max > 0 {
            if self.lines.len() == self.line_count_max {
                self.lines.pop_front();
            }
            let line = TraceLine { number: self.count, at, node, kind, detail: detail() };
            self.lines.push_back(line);
        }
        self.count += 1;
    }

    /// Fingerprint of all events so far.
    #[must_use]
    pub(crate) fn hash(&self) -> u64 {
        self.hash.value()
    }

    /// The last events, oldest first.
    pub(crate) fn lines(&self) -> impl Iterator<Item = &TraceLine> {
        self.lines.iter()
    }
}

fn node_number(node: Option<Endpoint>) -> u64 {
    match node {
        None => 0,
        Some(Endpoint::Server(member)) => member.0 << 1,
        Some(Endpoint::Client(number)) => (number << 1) | 1,
    }
}

/// The last events in columns: number, time, node, kind, detail.
impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lines.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kvraft_base::{Instant, MemberId};

    use super::{Trace, TraceHash, digest};
    use crate::network::Endpoint;

    fn run(line_count_max: usize, count: u64, odd: Option<u64>) -> Trace {
        let mut trace = Trace::new(line_count_max);
        for number in 0..count {
            let node = Some(Endpoint::Server(MemberId(number % 3 + 1)));
            let content = if odd == Some(number) { 999 } else { number };
            trace.record(Instant(number * 1_000), node, "deliver", content, || {
                format!("message {number}")
            });
        }
        trace
    }

    /// The hash must be stable across builds, or stored fingerprints become useless.
    #[test]
    fn hash_of_a_trace_never_changes() {
        assert_eq!(run(0, 100, None).hash(), 3_977_190_522_201_682_145);
    }

    #[test]
    fn hash_does_not_depend_on_lines_kept() {
        assert_eq!(run(0, 1_000, None).hash(), run(10, 1_000, None).hash());
        assert_ne!(run(0, 1_000, None).hash(), run(0, 1_000, Some(500)).hash());
        assert_ne!(run(0, 1_000, None).hash(), run(0, 999, None).hash());
    }

    #[test]
    fn last_events_print_in_columns() {
        let mut trace = run(3, 12, None);
        trace.record(Instant(1_250_000_000), None, "heal", 0, String::new);
        assert_eq!(
            trace.to_string(),
            "      10      0.000010s s2    deliver         message 10\n\
             \u{20}     11      0.000011s s3    deliver         message 11\n\
             \u{20}     12      1.250000s world heal\n"
        );
        assert_eq!((trace.lines().count(), trace.count), (3, 13));
    }

    #[test]
    fn mixing_does_not_collide_easily() {
        let mut seen = BTreeSet::new();
        for left in 0..200 {
            for right in 0..200 {
                let mut hash = TraceHash::EMPTY;
                hash.mix(left);
                hash.mix(right);
                assert!(seen.insert(hash.value()), "{left} {right}");
            }
        }
        assert_ne!(digest(b""), digest(b"\0"));
        assert_ne!(digest(b"ab"), digest(b"ab\0"));
    }
}
