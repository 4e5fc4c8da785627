//! Random numbers that are keyed by their purpose and time.
//!
//! With one stream, removing a request from a plan would change every later delay and crash, and
//! the shrinker would lose the failure. Each purpose therefore has its own stream, which restarts
//! in each short period of virtual time.
//!
//! Invariant: a draw depends only on the seed, its purpose, its period, and the earlier draws with
//! the same purpose and period.

use std::collections::BTreeMap;

use kvraft_base::{Instant, MemberId, Prng, mix};

use crate::network::Endpoint;

/// The period for frequent draws.
const SHORT_PERIOD_NS: u64 = 20_000_000;

/// The period for rare draws. A slightly delayed event usually stays within it.
const LONG_PERIOD_NS: u64 = 500_000_000;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// The delay and loss of frames on a directed link.
    Frame(Endpoint, Endpoint),
    /// The corruption of frames to a server.
    Corruption(MemberId),
    /// The time until a server's connections are reported as open or closed.
    Connection(MemberId),
    /// A client's pauses and choices of servers.
    Client(u64),
    /// Whether servers detect blocked links.
    Silence,
    /// The pace at which clients read a server's large responses.
    Response(MemberId),
    /// The order in which a resumed server reads its connections.
    Backlog(MemberId),
    /// The seed of a process, which determines its election timeouts.
    Start(MemberId),
    /// The way in which a process ends, and the time until its restart.
    Exit(MemberId),
    /// The data that survives a power loss.
    PowerLoss(MemberId),
    /// The delays of a server's reads and upkeep.
    Storage(MemberId),
}

impl Purpose {
    /// Returns the key of the stream, and its period. Changing either changes every run.
    fn stream(self) -> (u64, u64) {
        let number = |endpoint| match endpoint {
            Endpoint::Server(id) => id.0 << 1,
            Endpoint::Client(client) => client << 1 | 1,
        };
        let (kind, subject, period_ns) = match self {
            Self::Frame(from, to) => (0, number(from) << 28 | number(to), SHORT_PERIOD_NS),
            Self::Corruption(id) => (1, id.0, SHORT_PERIOD_NS),
            Self::Connection(id) => (2, id.0, LONG_PERIOD_NS),
            Self::Client(client) => (3, client, LONG_PERIOD_NS),
            Self::Silence => (4, 0, SHORT_PERIOD_NS),
            Self::Response(id) => (5, id.0, SHORT_PERIOD_NS),
            Self::Backlog(id) => (6, id.0, LONG_PERIOD_NS),
            Self::Start(id) => (7, id.0, LONG_PERIOD_NS),
            Self::Exit(id) => (8, id.0, LONG_PERIOD_NS),
            Self::PowerLoss(id) => (9, id.0, LONG_PERIOD_NS),
            Self::Storage(id) => (10, id.0, SHORT_PERIOD_NS),
        };
        (subject << 8 | kind, period_ns)
    }
}

#[derive(Debug)]
pub(crate) struct Draws {
    seed: u64,
    /// Each stream with the number of its period.
    streams: BTreeMap<u64, (u64, Prng)>,
}

impl Draws {
    pub(super) fn new(root: &Prng) -> Self {
        Self { seed: root.fork("draws").next_u64(), streams: BTreeMap::new() }
    }

    pub(crate) fn stream(&mut self, now: Instant, purpose: Purpose) -> &mut Prng {
        let (key, period_ns) = purpose.stream();
        let period = now.0 / period_ns;
        let restart = || (period, Prng::new(mix(mix(self.seed ^ key) ^ period)));
        let stream = self.streams.entry(key).or_insert_with(restart);
        if stream.0 != period {
            *stream = restart();
        }
        &mut stream.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_draw_changes_only_its_own_purpose_and_period() {
        let [one, two] = [1, 2].map(|id| Endpoint::Server(MemberId(id)));
        let there = Purpose::Frame(one, two);
        let back = Purpose::Frame(two, one);
        let draw_all = |mut draws: Draws| {
            [(0, there), (0, back), (SHORT_PERIOD_NS, there)]
                .map(|(at, purpose)| draws.stream(Instant(at), purpose).next_u64())
        };
        let mut disturbed = Draws::new(&Prng::new(1));
        disturbed.stream(Instant::ZERO, there).next_u64();
        let disturbed = draw_all(disturbed);
        let plain = draw_all(Draws::new(&Prng::new(1)));
        assert_ne!(plain[0], disturbed[0]);
        assert_eq!(plain[1..], disturbed[1..]);
        assert!(!plain[1..].contains(&plain[0]), "streams must differ");
    }
}
