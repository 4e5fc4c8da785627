//! The simulated network: directed links that delay, drop, duplicate, reorder and block frames.
//!
//! There are no delivery guarantees: a frame may arrive never, once or twice, late, or after a
//! newer one. The simulator checks the link both on send and on arrival, so a partition also drops
//! frames in flight.
//!
//! Invariants:
//! - a frame never arrives before the minimum delay has passed;
//! - blocking is directed: `b` may receive from `a` while `a` receives nothing from `b`;
//! - with FIFO links, frames of one connection arrive in the order they were sent, except for
//!   duplicates.
//!
//! This module only chooses which frames are corrupted. The simulator corrupts their bytes, and
//! decides which side detects a disconnect. Bandwidth shared between links is not modelled.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Prng};

/// One end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Endpoint {
    /// A server, by its member id.
    Server(MemberId),
    /// A client of the workload, by its number.
    Client(u64),
}

/// Link behaviour for one run. Probabilities are per frame, in parts per million.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The minimum delay of a frame.
    pub delay_min: Duration,
    /// The mean additional delay, roughly exponentially distributed.
    pub delay_extra_mean: Duration,
    /// The transfer time per KiB of a frame, in nanoseconds.
    pub kib_ns: u64,
    /// Chance that a frame between servers is lost.
    pub loss_ppm: u64,
    /// Chance that a frame between servers arrives twice, each copy with its own delay.
    pub duplicate_ppm: u64,
    /// Chance that a frame between servers is corrupted, or truncated by a broken connection.
    pub corrupt_ppm: u64,
    /// Whether links preserve the order of frames, like a TCP connection.
    pub fifo: bool,
}

impl NetworkConfig {
    /// A healthy LAN: 0.25 ms of latency, no loss, no reordering.
    pub const CALM: Self = Self {
        delay_min: Duration::from_micros(100),
        delay_extra_mean: Duration::from_micros(150),
        kib_ns: 1_000,
        loss_ppm: 0,
        duplicate_ppm: 0,
        corrupt_ppm: 0,
        fifo: true,
    };
}

/// The shape of a partition between servers. Clients are unaffected, because the dangerous case is
/// a server that is cut off from its peers but still serves clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Partition {
    /// Cuts one server off from all others, in both directions.
    Isolate(MemberId),
    /// One server can send but not receive.
    Deaf(MemberId),
    /// One server can receive but not send.
    Mute(MemberId),
    /// Cuts these servers off from the others, in both directions.
    Split(Vec<MemberId>),
    /// Blocks frames from these servers to the others, but not the reverse.
    OneWay(Vec<MemberId>),
    /// Each server reaches only its two neighbours in the order of ids.
    Ring,
    /// Two halves that are connected only through this server.
    Bridge(MemberId),
}

/// All links of a simulation.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    config: NetworkConfig,
    /// Blocked directed links.
    blocked: BTreeSet<(Endpoint, Endpoint)>,
    /// Endpoints whose links are all down.
    offline: BTreeSet<Endpoint>,
    /// Links that hold all frames until the given time.
    clogged: BTreeMap<(Endpoint, Endpoint), Instant>,
    /// The mean extra delay per link.
    lags: BTreeMap<(Endpoint, Endpoint), Duration>,
    /// Bandwidth-limited links.
    throttles: BTreeMap<(Endpoint, Endpoint), Throttle>,
    /// With FIFO links, the arrival time of each connection's last frame.
    last_arrival: BTreeMap<(Endpoint, Endpoint, u8), Instant>,
    /// The bytes per second of every connection between servers, which no repair changes.
    connection_rate_bytes: Option<u64>,
    /// The queue of each connection with that rate.
    connection_queues: BTreeMap<(Endpoint, Endpoint, u8), Throttle>,
    stats: NetworkStats,
}

#[derive(Clone, Copy, Debug)]
struct Throttle {
    /// Bytes per second, at least 1.
    rate_bytes: u64,
    /// The queue capacity.
    queue_bytes: u64,
    /// The time at which the queue is drained.
    free_at: Instant,
}

impl Throttle {
    /// Queues a frame at `now` and returns its departure time, or `None` if the queue is full. An
    /// idle link accepts any frame.
    fn admit(&mut self, now: Instant, size_bytes: usize) -> Option<Instant> {
        let waiting_ns = u128::from(self.free_at.max(now).0 - now.0);
        let waiting_bytes = waiting_ns * u128::from(self.rate_bytes) / 1_000_000_000;
        let wanted_bytes = waiting_bytes + size_bytes as u128;
        if waiting_ns > 0 && u128::from(self.queue_bytes) < wanted_bytes {
            return None;
        }
        let takes_ns = (size_bytes as u64).saturating_mul(1_000_000_000) / self.rate_bytes;
        self.free_at = self.free_at.max(now) + Duration::from_nanos(takes_ns);
        Some(self.free_at)
    }
}

/// Frame counters. The simulator itself counts frames that a partition drops on arrival.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NetworkStats {
    /// Frames sent.
    pub sent_count: u64,
    /// Bytes sent.
    pub sent_bytes: u64,
    /// Frames lost at random.
    pub lost_count: u64,
    /// Frames dropped on send because the link was blocked.
    pub blocked_count: u64,
    /// Frames that will arrive twice.
    pub duplicated_count: u64,
    /// Frames dropped because a throttled link's queue was full.
    pub overflowed_count: u64,
}

impl Network {
    /// Creates a network with all links up.
    #[must_use]
    pub(crate) fn new(config: NetworkConfig) -> Self {
        Self {
            config,
            blocked: BTreeSet::new(),
            offline: BTreeSet::new(),
            clogged: BTreeMap::new(),
            lags: BTreeMap::new(),
            throttles: BTreeMap::new(),
            last_arrival: BTreeMap::new(),
            connection_rate_bytes: None,
            connection_queues: BTreeMap::new(),
            stats: NetworkStats::default(),
        }
    }

    /// Sends a frame and returns the arrival time of each copy; empty if the frame is lost. Check
    /// [`Network::is_open`] again on each arrival.
    pub(crate) fn send(
        &mut self,
        now: Instant,
        from: Endpoint,
        to: Endpoint,
        size_bytes: usize,
        prng: &mut Prng,
    ) -> Vec<Instant> {
        self.send_on(0, now, from, to, size_bytes, prng)
    }

    /// Like [`Network::send`], on one of several connections between the endpoints. With FIFO
    /// links, order is preserved within a connection but not across connections.
    pub(crate) fn send_on(
        &mut self,
        connection: u8,
        now: Instant,
        from: Endpoint,
        to: Endpoint,
        size_bytes: usize,
        prng: &mut Prng,
    ) -> Vec<Instant> {
        self.stats.sent_count += 1;
        self.stats.sent_bytes += size_bytes as u64;
        if !self.is_open(from, to) {
            self.stats.blocked_count += 1;
            return Vec::new();
        }
        let between_servers = from.is_server() && to.is_server();
        if between_servers && self.is_hit(self.config.loss_ppm, prng) {
            self.stats.lost_count += 1;
            return Vec::new();
        }
        let mut leaves = now;
        if let Some(throttle) = self.throttles.get_mut(&(from, to)) {
            let Some(left) = throttle.admit(now, size_bytes) else {
                self.stats.overflowed_count += 1;
                return Vec::new();
            };
            leaves = left;
        }
        if between_servers && let Some(rate_bytes) = self.connection_rate_bytes {
            let idle = Throttle { rate_bytes, queue_bytes: u64::MAX, free_at: Instant::ZERO };
            let queue = self.connection_queues.entry((from, to, connection)).or_insert(idle);
            leaves = queue.admit(leaves, size_bytes).unwrap_or(leaves);
        }
        let first = self.arrival(leaves, (from, to, connection), size_bytes, prng);
        if between_servers && self.is_hit(self.config.duplicate_ppm, prng) {
            self.stats.duplicated_count += 1;
            let again = leaves + self.delay((from, to), size_bytes, prng);
            return vec![first, first.max(again)];
        }
        vec![first]
    }

    /// Draws whether a frame between servers is corrupted in transit.
    pub(crate) fn draw_damage(&mut self, prng: &mut Prng) -> bool {
        self.is_hit(self.config.corrupt_ppm, prng)
    }

    /// Whether frames from `from` can currently reach `to`.
    #[must_use]
    pub(crate) fn is_open(&self, from: Endpoint, to: Endpoint) -> bool {
        !self.blocked.contains(&(from, to))
            && !self.offline.contains(&from)
            && !self.offline.contains(&to)
    }

    /// Whether the link from `from` to `to` is blocked, ignoring whether either endpoint is
    /// disconnected.
    #[must_use]
    pub(crate) fn is_blocked(&self, from: Endpoint, to: Endpoint) -> bool {
        self.blocked.contains(&(from, to))
    }

    /// The endpoints to which frames from `from` are currently held back, without loss.
    pub(crate) fn clogged_from(
        &self,
        from: Endpoint,
        now: Instant,
    ) -> impl Iterator<Item = Endpoint> {
        let clogged = self.clogged.iter().filter(move |(_, until)| now < **until);
        clogged.filter(move |((end, _), _)| *end == from).map(|((_, to), _)| *to)
    }

    /// Blocks frames from `from` to `to`, including those in flight.
    pub(crate) fn block(&mut self, from: Endpoint, to: Endpoint) {
        self.blocked.insert((from, to));
    }

    /// Lets frames from `from` to `to` pass again.
    pub(crate) fn unblock(&mut self, from: Endpoint, to: Endpoint) {
        self.blocked.remove(&(from, to));
    }

    /// Cuts an endpoint off from everything, clients included.
    pub(crate) fn disconnect(&mut self, endpoint: Endpoint) {
        self.offline.insert(endpoint);
    }

    /// Undoes [`Network::disconnect`].
    pub(crate) fn reconnect(&mut self, endpoint: Endpoint) {
        self.offline.remove(&endpoint);
    }

    /// Whether an endpoint is disconnected from everything.
    #[must_use]
    pub(crate) fn is_offline(&self, endpoint: Endpoint) -> bool {
        self.offline.contains(&endpoint)
    }

    /// Delays all frames sent on a link until the time `until`, without dropping them.
    pub(crate) fn clog(&mut self, from: Endpoint, to: Endpoint, until: Instant) {
        self.clogged.insert((from, to), until);
    }

    /// Adds a delay with this mean and an exponential tail to one link. Zero removes it.
    pub(crate) fn lag(&mut self, from: Endpoint, to: Endpoint, mean: Duration) {
        if mean.is_zero() {
            self.lags.remove(&(from, to));
        } else {
            self.lags.insert((from, to), mean);
        }
    }

    /// Limits a link to `rate_bytes` per second, with a queue of `queue_bytes`. Frames that
    /// overflow the queue are dropped.
    pub(crate) fn throttle(
        &mut self,
        from: Endpoint,
        to: Endpoint,
        rate_bytes: u64,
        queue_bytes: u64,
    ) {
        let rate_bytes = rate_bytes.max(1);
        let throttle = Throttle { rate_bytes, queue_bytes, free_at: Instant::ZERO };
        self.throttles.insert((from, to), throttle);
    }

    /// Limits each connection between servers to `rate_bytes` per second. As with TCP, a frame waits
    /// only for those on its own connection, and never overtakes them.
    pub(crate) fn limit_connections(&mut self, rate_bytes: Option<u64>) {
        self.connection_rate_bytes = rate_bytes;
    }

    /// Empties the queues of the connections between two endpoints, which have been closed.
    pub(crate) fn close_connections(&mut self, one: Endpoint, other: Endpoint) {
        let is_closed = |(from, to, _): &(Endpoint, Endpoint, u8)| {
            [(one, other), (other, one)].contains(&(*from, *to))
        };
        for (connection, _) in self.connection_queues.extract_if(.., |it, _| is_closed(it)) {
            self.last_arrival.remove(&connection);
        }
    }

    /// Undoes [`Network::throttle`].
    pub(crate) fn unthrottle(&mut self, from: Endpoint, to: Endpoint) {
        self.throttles.remove(&(from, to));
    }

    /// Blocks the links that `partition` names among `servers`, on top of what is blocked already.
    pub(crate) fn partition(&mut self, partition: &Partition, servers: &[MemberId]) {
        for &from in servers {
            for &to in servers {
                if from != to && partition.blocks(from, to, servers) {
                    self.block(Endpoint::Server(from), Endpoint::Server(to));
                }
            }
        }
    }

    /// Repairs all links that are blocked, held back, delayed or throttled. Disconnected endpoints
    /// stay disconnected.
    pub(crate) fn heal(&mut self) {
        self.blocked.clear();
        self.clogged.clear();
        self.lags.clear();
        self.throttles.clear();
    }

    /// Whether the link from `from` to `to` is clogged, lagging or throttled at `now`.
    pub(crate) fn is_slowed(&self, from: Endpoint, to: Endpoint, now: Instant) -> bool {
        let link = (from, to);
        self.clogged.get(&link).is_some_and(|until| now < *until)
            || self.lags.contains_key(&link)
            || self.throttles.contains_key(&link)
    }

    /// Links that are clogged, lag or are throttled.
    #[must_use]
    pub(crate) fn slowed(&self) -> BTreeSet<(Endpoint, Endpoint)> {
        let links = self.clogged.keys().chain(self.lags.keys()).chain(self.throttles.keys());
        links.copied().collect()
    }

    /// Handles a link that became faster at `now`, and returns the time by which its frames in
    /// flight must now arrive. With FIFO links, frames sent later arrive after those. Returns
    /// `None`, and changes nothing, if the link is still throttled.
    ///
    /// The arrival times that [`Network::send`] returned for a slow link may be far in the future:
    /// 10,000 bytes take ten seconds at 1,000 bytes per second. That delay must not outlast the
    /// repair of the link.
    pub(crate) fn relieve(&mut self, now: Instant, link: (Endpoint, Endpoint)) -> Option<Instant> {
        if self.throttles.contains_key(&link) {
            return None;
        }
        let leaves = self.clogged.get(&link).map_or(now, |until| now.max(*until));
        let lag = self.lags.get(&link).copied().unwrap_or_default();
        let by = leaves + self.config.delay_min + self.config.delay_extra_mean + lag;
        let connections = (link.0, link.1, u8::MIN)..=(link.0, link.1, u8::MAX);
        for (_, last) in self.last_arrival.range_mut(connections) {
            *last = by.min(*last);
        }
        Some(by)
    }

    /// Returns the frame counters.
    #[must_use]
    pub(crate) fn stats(&self) -> NetworkStats {
        self.stats
    }

    fn is_hit(&self, ppm: u64, prng: &mut Prng) -> bool {
        ppm > 0 && prng.chance(ppm, 1_000_000)
    }

    fn arrival(
        &mut self,
        now: Instant,
        connection: (Endpoint, Endpoint, u8),
        size_bytes: usize,
        prng: &mut Prng,
    ) -> Instant {
        let link = (connection.0, connection.1);
        let leaves = self.clogged.get(&link).map_or(now, |until| now.max(*until));
        let arrives = leaves + self.delay(link, size_bytes, prng);
        if !self.config.fifo && self.connection_rate_bytes.is_none() {
            return arrives;
        }
        let last = self.last_arrival.entry(connection).or_default();
        *last = arrives.max(*last + Duration::from_nanos(1));
        *last
    }

    fn delay(&self, link: (Endpoint, Endpoint), size_bytes: usize, prng: &mut Prng) -> Duration {
        let lag = self.lags.get(&link).map_or(Duration::ZERO, |mean| exponential(*mean, prng));
        let transfer_ns = (size_bytes as u64).saturating_mul(self.config.kib_ns) / 1024;
        self.config.delay_min
            + exponential(self.config.delay_extra_mean, prng)
            + Duration::from_nanos(transfer_ns)
            + lag
    }
}

/// Draws from an approximately exponential distribution with the given mean, using only integers.
///
/// Computes the negative binary logarithm of a uniform number: the leading zeroes give the integer
/// part, and the bits after the first set bit give the fraction by linear interpolation. The result
/// is within 9 % of the true curve, and its mean is 4 % too high.
fn exponential(mean: Duration, prng: &mut Prng) -> Duration {
    const HALVINGS_MAX: u64 = 16;
    const LN_2_PPM: u64 = 693_147;
    let bits = prng.next_u64() | (1 << 20);
    let whole = u64::from(bits.leading_zeros());
    let after_first_one = (bits << whole << 1) >> 44;
    let fraction_ppm = 1_000_000 - ((after_first_one * 1_000_000) >> 20);
    let halvings_ppm = whole.min(HALVINGS_MAX) * 1_000_000 + fraction_ppm;
    let mean_ns = mean.as_nanos();
    let drawn = mean_ns * u128::from(halvings_ppm) * u128::from(LN_2_PPM) / 1_000_000_000_000;
    Duration::from_nanos(u64::try_from(drawn).unwrap_or(u64::MAX))
}

impl Partition {
    /// Whether frames from `from` to `to`, two distinct members of `servers`, are blocked.
    #[must_use]
    pub fn blocks(&self, from: MemberId, to: MemberId, servers: &[MemberId]) -> bool {
        match self {
            Self::Isolate(server) => from == *server || to == *server,
            Self::Deaf(server) => to == *server,
            Self::Mute(server) => from == *server,
            Self::Split(side) => side.contains(&from) != side.contains(&to),
            Self::OneWay(side) => side.contains(&from) && !side.contains(&to),
            Self::Ring => !are_neighbours(from, to, servers),
            Self::Bridge(bridge) => {
                from != *bridge
                    && to != *bridge
                    && is_lower_half(from, *bridge, servers) != is_lower_half(to, *bridge, servers)
            }
        }
    }
}

fn are_neighbours(left: MemberId, right: MemberId, servers: &[MemberId]) -> bool {
    let place = |server| servers.iter().position(|other| *other == server);
    let (Some(left), Some(right)) = (place(left), place(right)) else { return false };
    let distance = left.abs_diff(right);
    distance == 1 || distance + 1 == servers.len()
}

/// Splits the servers other than `bridge` into two halves, and returns whether `server` is in the
/// first.
fn is_lower_half(server: MemberId, bridge: MemberId, servers: &[MemberId]) -> bool {
    let mut others = servers.iter().filter(|other| **other != bridge);
    let place = others.position(|other| *other == server).unwrap_or(0);
    place < (servers.len() - 1) / 2
}

impl Endpoint {
    /// Whether this endpoint is a server.
    #[must_use]
    pub fn is_server(self) -> bool {
        matches!(self, Self::Server(_))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(member) => write!(f, "s{member}"),
            Self::Client(number) => write!(f, "c{number}"),
        }
    }
}

/// The error for a string that is not a valid endpoint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not an endpoint (s1, c1, …): {0}")]
pub struct EndpointError(String);

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let wrong = || EndpointError(text.to_owned());
        let number = |digits: &str| digits.parse::<u64>().map_err(|_| wrong());
        if let Some(digits) = text.strip_prefix('s') {
            Ok(Self::Server(MemberId(number(digits)?)))
        } else if let Some(digits) = text.strip_prefix('c') {
            Ok(Self::Client(number(digits)?))
        } else {
            Err(wrong())
        }
    }
}
