//! Shares the memory for requests and responses among client connections.
//!
//! Every pool grants a demand, or queues the caller. [`ClientMemory::reserve`] charges a client's
//! connection, and `admission` uses the pools that all clients share. A caller reserves from the
//! pools in the order of [`Pool`], and from the shared ones last, so waiting cannot deadlock.
//!
//! Invariants of each [`Pool`]:
//! - a client gets a further grant only if that leaves as much free as the client then holds, so it
//!   takes at most half of what the others leave (Choudhury and Hahne: "Dynamic Queue Length
//!   Thresholds for Shared-Memory Packet Switches", 1998);
//! - the waiting client that holds the least is served first, and its callers in order of arrival;
//! - demands for more than half of a pool do not count towards it, and are granted one at a time;
//! - a caller is rejected only if the queue is full;
//! - a client is disconnected only if it is stalled, and the stalled clients leave too little of a
//!   pool for a waiting caller. Those that hold the most go first, until enough is left.

mod admission;
mod eviction;
mod fair_pool;
mod json;
mod sizes;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use self::fair_pool::{FairPool, Waiting};
pub use self::{
    admission::{
        REQUEST_OVERHEAD_BYTES, URGENT_SIZE_BYTES_MAX, Urgency, is_large_write, unreserved_bytes,
    },
    json::{JSON_WAIT_TIME_MAX, JsonBudget},
    sizes::{memory_of_answer, memory_of_response, result_bytes_max},
};

/// The interval at which [`ClientMemory::tick`] must be called.
pub const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// A client is stalled after this many ticks without progress. Unlike a clock, ticks stop while
/// the server itself is paused.
pub const STALL_TICK_COUNT: u32 = 12;

/// After this many ticks, a stalled client's own calls count as needing memory. It may be waiting
/// for one of those calls before it reads the others.
pub const SELF_STALL_TICK_COUNT: u32 = 60;

/// The traffic that counts as progress. Pings and keep-alives amount to less.
pub const PROGRESS_BYTES: u64 = 16 << 10;

/// The typical memory of a connection with its streams.
pub const CONNECTION_SIZE_BYTES: usize = 48 << 10;

/// A use of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pool {
    /// Requests, from their first byte until they are answered.
    Requests,
    /// The results of writes. They are reserved beforehand, because a write cannot be repeated.
    Results,
    /// The references to the pairs that large ranges have selected.
    Selections,
    /// Encoded responses, until they are sent.
    Responses,
    /// Messages of the JSON gateway that are sent in one piece, except small ones for which
    /// `Results` has room. Their holders never wait for another pool.
    Json,
}

impl Pool {
    /// All pools.
    pub const ALL: [Self; 5] =
        [Self::Requests, Self::Results, Self::Selections, Self::Responses, Self::Json];

    /// The indexes in [`ClientMemory::pools`] for ordinary demands, and for oversized ones.
    fn indexes(self) -> [usize; 2] {
        [2 * self as usize, 2 * self as usize + 1]
    }
}

/// A request for memory.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    /// The client's connection.
    pub client: u64,
    /// The pool.
    pub pool: Pool,
    /// The memory to reserve.
    pub size_bytes: usize,
    /// The memory that the caller uses while it waits. With 0, the caller is never rejected.
    pub waiting_bytes: usize,
}

/// The decision on a [`Demand`].
#[derive(Debug)]
pub enum Reserved {
    /// The memory is available now.
    Granted(Grant),
    /// The caller waits until [`ClientMemory::grant_next`] returns it.
    Queued(Place),
    /// The queue is full.
    Rejected,
}

/// Reserved memory. It must be passed to [`ClientMemory::release`].
#[derive(Debug)]
#[must_use]
pub struct Grant {
    client: u64,
    /// The index in [`ClientMemory::pools`].
    at: usize,
    size_bytes: usize,
}

/// Identifies a queued caller.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    client: u64,
    /// The index in [`ClientMemory::pools`].
    at: usize,
    number: u64,
}

/// A connection's total traffic in each direction in which the server waits for the client.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// Set while a request is partly received.
    pub received_bytes: Option<u64>,
    /// Set while a response is ready, and not completely sent.
    pub sent_bytes: Option<u64>,
}

/// A client that holds memory, and has stopped sending or reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StalledClient {
    /// The client's connection.
    pub client: u64,
    /// The memory that it holds.
    pub held_bytes: usize,
    /// Whether the caller must close the connection.
    pub is_evicted: bool,
}

/// The progress of one direction of a connection.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// The traffic at the last progress, while the server waits for the client.
    mark_bytes: Option<u64>,
    idle_tick_count: u32,
}

impl Progress {
    /// Returns the number of ticks without progress.
    fn tick(&mut self, total_bytes: Option<u64>) -> u32 {
        match (self.mark_bytes, total_bytes) {
            (Some(mark), Some(total)) if total < mark + PROGRESS_BYTES => {
                self.idle_tick_count = self.idle_tick_count.saturating_add(1);
            }
            _ => *self = Self { mark_bytes: total_bytes, idle_tick_count: 0 },
        }
        self.idle_tick_count
    }
}

/// The pools of one server. `T` is the caller's handle for a queued demand.
#[derive(Debug)]
pub struct ClientMemory<T> {
    /// Each [`Pool`], followed by a pool of size 0 for its oversized demands. The shared pools come
    /// last.
    pools: Vec<FairPool<T>>,
    /// The number of queued callers in all pools.
    waiting_count: usize,
    /// For each client that held memory at the last tick: its sending, and its reading.
    progress: BTreeMap<u64, [Progress; 2]>,
}

impl<T> ClientMemory<T> {
    /// Derives all sizes from the settings `waiting-size` and `unread-size`.
    #[must_use]
    pub fn new(waiting_size_bytes: usize, unread_size_bytes: usize) -> Self {
        let mut pools = Vec::new();
        for pool in Pool::ALL {
            let (size_bytes, queue_bytes) = match pool {
                // A waiting request holds some data.
                Pool::Requests => (waiting_size_bytes, waiting_size_bytes.saturating_mul(2)),
                Pool::Results | Pool::Selections | Pool::Json => {
                    (unread_size_bytes / 2, waiting_size_bytes)
                }
                Pool::Responses => (unread_size_bytes, waiting_size_bytes),
            };
            // A whole burst of writes often arrives on one connection.
            let queue_ratio = if pool == Pool::Requests { 7 } else { 1 };
            pools.push(FairPool::new(size_bytes, queue_bytes, queue_ratio));
            pools.push(FairPool::new(0, queue_bytes, 1));
        }
        pools.extend(admission::shared_pools(waiting_size_bytes));
        Self { pools, waiting_count: 0, progress: BTreeMap::new() }
    }

    /// Grants, queues or rejects a demand. `waiter` is called only if it is queued.
    pub fn reserve(&mut self, demand: Demand, waiter: impl FnOnce() -> T) -> Reserved {
        let Demand { client, pool, size_bytes, waiting_bytes } = demand;
        let [ordinary, oversized] = pool.indexes();
        let at = if self.pools[ordinary].is_oversized(size_bytes) { oversized } else { ordinary };
        self.reserve_at(at, client, size_bytes, waiting_bytes, waiter)
    }

    fn reserve_at(
        &mut self,
        at: usize,
        client: u64,
        size_bytes: usize,
        waiting_bytes: usize,
        waiter: impl FnOnce() -> T,
    ) -> Reserved {
        if let Some(grant) = self.try_grant(at, client, size_bytes) {
            return Reserved::Granted(grant);
        }
        let pool = &mut self.pools[at];
        if waiting_bytes > 0 && pool.is_queue_full(client) {
            return Reserved::Rejected;
        }
        self.waiting_count += 1;
        let waiting = Waiting { size_bytes, waiting_bytes, waiter: waiter() };
        Reserved::Queued(Place { client, at, number: pool.enqueue(client, waiting) })
    }

    fn try_grant(&mut self, at: usize, client: u64, size_bytes: usize) -> Option<Grant> {
        let pool = &mut self.pools[at];
        // Free memory is not enough: small demands must not keep overtaking a large one that waits.
        if !pool.is_next(client) || !pool.has_room(client, size_bytes) {
            return None;
        }
        pool.change_held(client, 0, size_bytes);
        Some(Grant { client, at, size_bytes })
    }

    /// Accounts for memory that is in use already, in place of an `earlier` estimate. This can
    /// overdraw the pool, which makes later callers wait longer.
    pub fn correct(&mut self, earlier: Option<Grant>, actual: Demand) -> Grant {
        let Demand { client, pool, size_bytes, .. } = actual;
        let [ordinary, oversized] = pool.indexes();
        let was_oversized = earlier.as_ref().is_some_and(|grant| grant.at == oversized);
        if let Some(grant) = earlier {
            self.release(grant);
        }
        // A caller that has not waited for the ordinary pool must not overdraw it, or any number of
        // them could.
        let is_oversized = self.pools[ordinary].is_oversized(size_bytes)
            || (was_oversized && !self.pools[ordinary].has_room(client, size_bytes));
        let fits_beside = is_oversized && self.pools[oversized].has_room(client, size_bytes);
        let at = if fits_beside { oversized } else { ordinary };
        self.pools[at].change_held(client, 0, size_bytes);
        Grant { client, at, size_bytes }
    }

    /// Returns memory to its pool.
    pub fn release(&mut self, grant: Grant) {
        self.pools[grant.at].change_held(grant.client, grant.size_bytes, 0);
    }

    /// Removes a caller from the queue. Returns `None` if its memory was granted already.
    pub fn cancel(&mut self, place: Place) -> Option<T> {
        let waiting = self.pools[place.at].dequeue(place.client, place.number)?;
        self.waiting_count -= 1;
        Some(waiting.waiter)
    }

    /// Grants the next queued demand that fits. Call it after each other change, until it returns
    /// `None`.
    pub fn grant_next(&mut self) -> Option<(T, Grant)> {
        // Every request gets here, so the usual case must not visit the pools.
        if self.waiting_count == 0 {
            return None;
        }
        self.pools.iter_mut().enumerate().find_map(|(at, pool)| {
            let (client, waiting) = pool.grant_next()?;
            self.waiting_count -= 1;
            Some((waiting.waiter, Grant { client, at, size_bytes: waiting.size_bytes }))
        })
    }

    /// Samples the traffic of the clients that hold memory, and returns those that are stalled.
    pub fn tick(&mut self, traffic_of: impl Fn(u64) -> Traffic) -> Vec<StalledClient> {
        let holders = self.pools.iter().flat_map(FairPool::holders);
        let known = |client| (client, self.progress.get(&client).copied().unwrap_or_default());
        // Rebuilding the map forgets the clients that no longer hold memory.
        self.progress = holders.map(known).collect();
        let mut idle_counts = BTreeMap::new();
        for (&client, [sending, reading]) in &mut self.progress {
            let traffic = traffic_of(client);
            let idle_count =
                sending.tick(traffic.received_bytes).max(reading.tick(traffic.sent_bytes));
            if idle_count >= STALL_TICK_COUNT {
                idle_counts.insert(client, idle_count);
            }
        }
        let mut evicted = BTreeSet::new();
        for pool in &self.pools {
            eviction::select_evictions(pool, &idle_counts, &mut evicted);
        }
        let describe = |client| StalledClient {
            client,
            held_bytes: self.pools.iter().map(|pool| pool.held_bytes(client)).sum(),
            is_evicted: evicted.contains(&client),
        };
        idle_counts.into_keys().map(describe).collect()
    }

    /// The granted memory of a pool, and that of the callers in its queue.
    #[must_use]
    pub fn used_bytes(&self, pool: Pool) -> usize {
        pool.indexes().iter().map(|at| self.pools[*at].total_bytes()).sum()
    }

    /// The number of queued callers.
    #[must_use]
    pub fn waiting_count(&self) -> usize {
        self.waiting_count
    }

    /// Shortens the queue of requests by the memory that connections take beyond a fifth of the
    /// memory limit. The other shares leave no more for them.
    pub fn set_connection_count(&mut self, count: usize, limit_bytes: u64) {
        let allowed_bytes = usize::try_from(limit_bytes / 5).unwrap_or(usize::MAX);
        let used_bytes = count.saturating_mul(CONNECTION_SIZE_BYTES);
        let [ordinary, _] = Pool::Requests.indexes();
        self.pools[ordinary].withhold_from_queue(used_bytes.saturating_sub(allowed_bytes));
    }

    /// Enlarges [`Pool::Requests`], after the limits on a request have risen.
    pub fn grow_requests(&mut self, size_bytes: usize) {
        let [ordinary, _] = Pool::Requests.indexes();
        self.pools[ordinary].grow(size_bytes);
    }
}
