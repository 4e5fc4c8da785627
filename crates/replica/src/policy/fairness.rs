//! Schedules client requests fairly by cost, before they reach the lanes.
//!
//! The lanes serve requests in order of arrival. The scheduler therefore limits the work in them to
//! a window, and queues the rest. It shares the window equally between clients, and a client's
//! share equally between its flows. A flow is one key prefix on one connection.
//!
//! The load of a client or flow is the highest cost that it recently had outstanding. A client is
//! light if another client has several times its load, and so is a flow within its client. Light
//! requests skip the queue. While any server of the cluster has a light client, the window is small
//! enough to keep latency low. Otherwise it is large enough for full throughput. An overdue write
//! gets at least the minimum of the large window, so that heavy clients do not starve.
//!
//! The small window costs some throughput. It adapts to latency, because a fixed size would suit
//! only one disk and network.
//!
//! Invariants:
//! - a request waits only while requests of its class are in flight, so the server is never idle;
//! - requests of one flow and class start in order of arrival;
//! - the cost in flight exceeds the window, and the reserve for light requests, by at most one
//!   request each;
//! - the memory of queued requests is bounded.
//!
//! With a light client, the target latency is twice the unloaded latency plus 4 ms. Without one it
//! is about 60 ms more, so a client that is active only every few seconds may wait that long. A
//! write is overdue after a seventh of the request timeout, and the window is then at least 2 MiB.
//!
//! Writes, linearizable reads and local reads have separate queues. A queued request fails after
//! the request timeout, or a write after three quarters of it. A cancelled request frees its share
//! at once, although the server may still execute it.

mod job;
mod load;
mod queue;
#[cfg(test)]
mod tests;
mod window;

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId};

pub use self::{
    job::{Class, FlowId, Job, cost_of_outcome, key_of_query, key_of_write, prefix_of},
    window::WindowOptions,
};
use self::{
    load::Load,
    queue::{Client, FairOrder, Waiting},
    window::Window,
};

/// The interval at which [`Scheduler::tick`] must be called while the scheduler has clients.
pub const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// A peer's report is valid for this long, so that a few lost or late reports do no harm.
const REPORT_TIME_MAX: Duration = Duration::from_secs(1);

/// The period over which a client's peak load is measured. A peak counts for the current period and
/// the next one.
const LOAD_PERIOD: Duration = Duration::from_secs(1);

/// A load counts as light compared with another load that is at least this many times as high.
const LIGHT_FACTOR: u64 = 4;

/// The limits of a [`Scheduler`].
#[derive(Clone, Copy, Debug)]
pub struct SchedulerOptions {
    /// The limits on the cost in flight while the cluster has a light client: one whose load is a
    /// fraction of another client's.
    pub low_latency: WindowOptions,
    /// The limits on the cost in flight while the cluster has no light client.
    pub high_throughput: WindowOptions,
    /// The time in the queue after which a write is overdue, and `high_throughput` applies to it.
    pub overdue_after: Duration,
    /// The extra cost, per class, that requests of light clients and flows may have in flight in
    /// addition to the window.
    pub reserve_cost: u64,
    /// The limit on the memory of queued requests. Light requests, and clients that have less than
    /// an equal share of it, may use a quarter more.
    pub queued_size_bytes_max: usize,
}

impl Default for SchedulerOptions {
    fn default() -> Self {
        Self {
            low_latency: WindowOptions {
                cost_min: 64 << 10,
                cost_max: 8 << 20,
                delay: Duration::from_millis(4),
            },
            high_throughput: WindowOptions {
                cost_min: 2 << 20,
                cost_max: 16 << 20,
                delay: Duration::from_millis(60),
            },
            overdue_after: Duration::from_secs(1),
            reserve_cost: 256 << 10,
            queued_size_bytes_max: 64 << 20,
        }
    }
}

/// The decision on a new request.
#[derive(Debug)]
pub enum Submitted {
    /// The request starts now.
    Started(Permit),
    /// The request waits until [`Scheduler::start_next`] returns it.
    Queued(Place),
    /// The queue is full.
    Rejected,
}

/// A request in flight. It must be passed to [`Scheduler::finish`].
#[derive(Debug)]
#[must_use]
pub struct Permit {
    flow: FlowId,
    job: Job,
    started: Instant,
    uses_reserve: bool,
}

/// Identifies a queued request.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    flow: FlowId,
    class: Class,
    number: u64,
}

/// The queued requests of one flow and class.
#[derive(Debug)]
pub struct Backlog<'a, T> {
    /// Their class.
    pub class: Class,
    /// Their number.
    pub count: usize,
    /// The caller's handle for the oldest of these queued requests.
    pub oldest: &'a T,
}

/// The state of one class of requests.
#[derive(Debug, Default)]
struct Pool {
    window: Window,
    /// The cost of the light requests in flight.
    reserve_used: u64,
    /// The clients that have queued requests.
    order: FairOrder,
}

/// The scheduler of one server. `T` is the caller's handle for a queued request.
#[derive(Debug)]
pub struct Scheduler<T> {
    options: SchedulerOptions,
    clients: BTreeMap<u64, Client<T>>,
    pools: [Pool; Class::COUNT],
    number_next: u64,
    queued_size_bytes: usize,
    /// The highest load of a local client.
    heaviest: u64,
    /// The lowest load of a client or light flow, on any server.
    lightest: u64,
    is_low_latency: bool,
    /// Each peer's lowest load, and the time at which that report expires.
    reports: BTreeMap<MemberId, (u64, Instant)>,
    period_began: Instant,
}

impl<T> Scheduler<T> {
    /// Creates a scheduler without clients.
    #[must_use]
    pub fn new(options: SchedulerOptions) -> Self {
        Self {
            options,
            clients: BTreeMap::new(),
            pools: Default::default(),
            number_next: 0,
            queued_size_bytes: 0,
            heaviest: 0,
            lightest: u64::MAX,
            is_low_latency: false,
            reports: BTreeMap::new(),
            period_began: Instant::ZERO,
        }
    }

    /// Starts, queues or rejects a request. `waiter` is called only if the request is queued.
    pub fn submit(
        &mut self,
        now: Instant,
        flow: FlowId,
        job: Job,
        waiter: impl FnOnce() -> T,
    ) -> Submitted {
        if self.is_idle() {
            // An idle scheduler gets no ticks, so tick now to drop the peers' expired load reports.
            self.tick(now);
        }
        let class = job.class as usize;
        let cost_min = self.options.low_latency.cost_min;
        let client = self.clients.entry(flow.client).or_default();
        let arrival = client.add_load(flow.flow, job);
        let flow = FlowId { flow: arrival.flow, ..flow };
        self.heaviest = self.heaviest.max(client.load.recent());
        let light_load = [(&client.load, self.heaviest), (&arrival.load, client.heaviest_flow)]
            .into_iter()
            .find_map(|(load, beside)| load.if_light(beside, cost_min));
        self.lightest = self.lightest.min(light_load.unwrap_or(u64::MAX));
        self.update_mode();

        let options = self.window_options();
        let pool = &mut self.pools[class];
        let uses_reserve = light_load.is_some()
            && !arrival.has_queued
            && pool.reserve_used < self.options.reserve_cost;
        if uses_reserve {
            pool.reserve_used += job.cost;
        } else if pool.order.is_empty() && pool.window.has_room(options) {
            pool.window.on_start(job.cost);
        } else {
            return self.enqueue(now, flow, job, light_load.is_some(), waiter);
        }
        Submitted::Started(Permit { flow, job, started: now, uses_reserve })
    }

    fn enqueue(
        &mut self,
        now: Instant,
        flow: FlowId,
        job: Job,
        is_light: bool,
        waiter: impl FnOnce() -> T,
    ) -> Submitted {
        let size_bytes_max = self.options.queued_size_bytes_max;
        let queue_count: usize = self.pools.iter().map(|pool| pool.order.len()).sum();
        let client = self.clients.get_mut(&flow.client).expect("a client with load is known");
        let is_below_share = client.queued_size_bytes < size_bytes_max / (queue_count + 1);
        let extra = if is_light || is_below_share { size_bytes_max / 4 } else { 0 };
        if self.queued_size_bytes >= size_bytes_max.saturating_add(extra) {
            client.remove_load(flow.flow, job.cost, 0);
            return Submitted::Rejected;
        }
        self.queued_size_bytes += job.size_bytes;
        self.number_next += 1;
        let place = Place { flow, class: job.class, number: self.number_next };
        let order = &mut self.pools[job.class as usize].order;
        client.push(order, place, Waiting { job, queued_at: now, waiter: waiter() });
        Submitted::Queued(place)
    }

    /// Starts the next queued request for which there is room. Call it until it returns `None`,
    /// after every [`Scheduler::finish`] and [`Scheduler::tick`].
    ///
    /// # Panics
    /// Never: a client with queued requests is not forgotten.
    pub fn start_next(&mut self, now: Instant) -> Option<(T, Permit)> {
        let class = Class::ALL.into_iter().find(|class| self.can_start_next(now, *class))?;
        let pool = &mut self.pools[class as usize];
        let key = pool.order.first()?;
        let client = self.clients.get_mut(&key).expect("a client with load is known");
        let (flow, Waiting { job, waiter, .. }) = client.pop(&mut pool.order, key, class);
        self.queued_size_bytes -= job.size_bytes;
        pool.window.on_start(job.cost);
        Some((waiter, Permit { flow, job, started: now, uses_reserve: false }))
    }

    fn can_start_next(&self, now: Instant, class: Class) -> bool {
        let pool = &self.pools[class as usize];
        let Some(key) = pool.order.first() else { return false };
        if pool.window.has_room(self.window_options()) {
            return true;
        }
        // A read's cost is only an estimate, so the large window could admit seconds of work.
        if class != Class::Write {
            return false;
        }
        let waited = now.since(self.clients[&key].peek(class).queued_at);
        waited >= self.options.overdue_after && pool.window.has_room(self.options.high_throughput)
    }

    /// Removes a queued request. Returns `None` if it has already started.
    pub fn cancel(&mut self, place: Place) -> Option<T> {
        let client = self.clients.get_mut(&place.flow.client)?;
        let order = &mut self.pools[place.class as usize].order;
        let Waiting { job, waiter, .. } = client.remove(order, place)?;
        client.remove_load(place.flow.flow, job.cost, 0);
        self.queued_size_bytes -= job.size_bytes;
        Some(waiter)
    }

    /// Ends a request. `cost` is its [`cost_of_outcome`], and `None` if it was not executed.
    ///
    /// # Panics
    /// If another scheduler issued the permit.
    pub fn finish(&mut self, now: Instant, permit: Permit, cost: Option<u64>) {
        let Permit { flow, job, started, uses_reserve } = permit;
        let options = self.window_options();
        let pool = &mut self.pools[job.class as usize];
        let client = self.clients.get_mut(&flow.client).expect("a client with load is known");
        client.remove_load(flow.flow, job.cost, cost.unwrap_or(0));
        self.heaviest = self.heaviest.max(client.load.recent());
        if uses_reserve {
            pool.reserve_used -= job.cost;
        } else {
            pool.window.on_finish(now, options, job.cost, cost.map(|_| started));
        }
        // A range's actual cost is known only after it has run, so charge the client now for the
        // amount by which it exceeded the estimate.
        let underpaid = cost.unwrap_or(0).saturating_sub(job.cost);
        if underpaid > 0 && !pool.order.is_empty() {
            client.charge(&mut pool.order, flow, job.class, underpaid);
        }
        self.update_mode();
    }

    /// Expires old load measurements and the peers' load reports. Returns the lowest load among the
    /// local clients and their light flows, or `None` if there is no client. The caller sends that
    /// load to all peers.
    pub fn tick(&mut self, now: Instant) -> Option<u64> {
        if now.since(self.period_began) >= LOAD_PERIOD {
            self.period_began = now;
            self.clients.retain(|_, client| client.begin_period());
        }
        if self.is_idle() {
            assert!(self.queued_size_bytes == 0, "only queued requests use memory");
            let is_unused = |pool: &Pool| pool.order.is_empty() && pool.reserve_used == 0;
            assert!(self.pools.iter().all(is_unused), "an idle scheduler has no requests");
        }
        let cost_min = self.options.low_latency.cost_min;
        let loads = self.clients.values().map(|client| client.load.recent());
        self.heaviest = loads.max().unwrap_or(0);
        let lightest = self.clients.values().map(|client| client.lightest(cost_min)).min();
        self.reports.retain(|_, (_, until)| now < *until);
        let reported = self.reports.values().map(|(load, _)| *load);
        self.lightest = reported.chain(lightest).min().unwrap_or(u64::MAX);
        self.update_mode();
        lightest
    }

    /// Records the result of a peer's [`Scheduler::tick`].
    pub fn on_report(&mut self, now: Instant, peer: MemberId, lightest: u64) {
        self.reports.insert(peer, (lightest, now + REPORT_TIME_MAX));
        self.lightest = self.lightest.min(lightest);
        self.update_mode();
    }

    fn update_mode(&mut self) {
        let options = self.options.low_latency;
        let is_low_latency = Load::is_light(self.lightest, self.heaviest, options.cost_min);
        if is_low_latency && !self.is_low_latency {
            self.pools.iter_mut().for_each(|pool| pool.window.shrink_for(options));
        }
        self.is_low_latency = is_low_latency;
    }

    fn window_options(&self) -> WindowOptions {
        if self.is_low_latency { self.options.low_latency } else { self.options.high_throughput }
    }

    /// Whether no client was active recently. An idle scheduler needs no ticks.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.clients.is_empty()
    }

    /// Whether the windows are small, because the cluster has a light client beside a heavy one.
    #[must_use]
    pub fn is_low_latency(&self) -> bool {
        self.is_low_latency
    }

    /// The current limit on the total cost of a class's requests in flight.
    #[must_use]
    pub fn window(&self, class: Class) -> u64 {
        self.pools[class as usize].window.limit(self.window_options())
    }

    /// Iterates over the flows that have queued requests.
    pub fn backlogs(&self) -> impl Iterator<Item = Backlog<'_, T>> {
        self.clients.values().flat_map(Client::backlogs)
    }
}
