//! Runs [`ClientMemory`] for this server's connections, and closes those that it evicts.
//!
//! The HTTP libraries buffer a response of any size until its client reads it. So a reservation
//! travels with the bytes that it covers, and ends when the library drops them.

mod account;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};

use kvraft_replica::policy::client_memory::{ClientMemory, Grant, JsonBudget, Pool, TICK_INTERVAL};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::ConstGauge;
use tokio::{sync::oneshot, time::Instant};

pub(crate) use self::account::{Account, Conversion, Reservation, Reserving, SMALL_SIZE_BYTES};
use crate::observe::metrics::Registry;

/// The number of stalled clients, and of disconnected ones, that get a series.
const NAME_COUNT_MAX: usize = 10;

/// How long metrics name a disconnected client.
const REPORT_TIME: Duration = Duration::from_secs(300);

type Waiter = oneshot::Sender<Grant>;
type Pools = ClientMemory<Waiter>;

/// A client's address, and the memory that it held.
type Holder = (Arc<str>, usize);

/// The memory for the requests and responses of all client connections.
#[derive(Debug)]
pub(crate) struct ClientPools {
    pools: Mutex<Pools>,
    json_budget: JsonBudget,
    accounts: Mutex<HashMap<u64, Weak<Account>>>,
    /// The stalled clients that are still connected.
    stalled: Mutex<Vec<Holder>>,
    /// The disconnected clients, newest first.
    evicted: Mutex<VecDeque<(Instant, Holder)>>,
}

impl ClientPools {
    pub(crate) fn new(waiting_size_bytes: usize, unread_size_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            pools: Mutex::new(ClientMemory::new(waiting_size_bytes, unread_size_bytes)),
            json_budget: JsonBudget::new(unread_size_bytes),
            accounts: Mutex::default(),
            stalled: Mutex::default(),
            evicted: Mutex::default(),
        })
    }

    /// Applies `change`, and then wakes every queued caller that now fits.
    pub(super) fn update<R>(&self, change: impl FnOnce(&mut Pools) -> R) -> R {
        let mut pools = self.pools.lock();
        let result = change(&mut pools);
        while let Some((waiter, grant)) = pools.grant_next() {
            // The send fails if the caller has stopped waiting.
            if let Err(grant) = waiter.send(grant) {
                pools.release(grant);
            }
        }
        result
    }

    pub(crate) fn used_bytes(&self, pools: &[Pool]) -> usize {
        let memory = self.pools.lock();
        pools.iter().map(|pool| memory.used_bytes(*pool)).sum()
    }

    /// Counts the connections, and looks for stalled clients. Never returns.
    pub(crate) async fn monitor(self: Arc<Self>, limit_bytes: u64) {
        loop {
            tokio::time::sleep(TICK_INTERVAL).await;
            let count = self.accounts.lock().len();
            self.pools.lock().set_connection_count(count, limit_bytes);
            self.tick();
        }
    }

    fn account(&self, client: u64) -> Option<Arc<Account>> {
        self.accounts.lock().get(&client)?.upgrade()
    }

    /// Closes the connections that the pools evict, and records the stalled clients for the
    /// metrics.
    fn tick(&self) {
        let traffic_of = |client| self.account(client).map(|it| it.traffic()).unwrap_or_default();
        let found = self.pools.lock().tick(traffic_of);
        let mut stalled = Vec::new();
        for client in found {
            let Some(account) = self.account(client.client) else { continue };
            let holder = (Arc::clone(&account.address), client.held_bytes);
            if !client.is_evicted {
                stalled.push(holder);
            } else if !account.evicted.is_cancelled() {
                account.evict(client.held_bytes);
                self.record_eviction(holder);
            }
        }
        stalled.sort_by_key(|(_, held_bytes)| std::cmp::Reverse(*held_bytes));
        stalled.truncate(NAME_COUNT_MAX);
        *self.stalled.lock() = stalled;
    }

    fn record_eviction(&self, holder: Holder) {
        let mut evicted = self.evicted.lock();
        evicted.push_front((Instant::now(), holder));
        evicted.truncate(NAME_COUNT_MAX);
    }

    pub(crate) fn collect(&self, registry: &mut Registry) {
        let waiting_count = self.pools.lock().waiting_count() as u64;
        let help = "Requests and responses that wait for memory";
        registry.gauge("kvraft_memory_waiting_requests", help, waiting_count);
        // The clients of a Unix socket share one address, and a series must be unique.
        let mut sizes = BTreeMap::<_, usize>::new();
        for (address, held_bytes) in self.stalled.lock().iter() {
            *sizes.entry((address.to_string(), "open")).or_default() += held_bytes;
        }
        for (at, (address, held_bytes)) in self.evicted.lock().iter() {
            if at.elapsed() < REPORT_TIME {
                *sizes.entry((address.to_string(), "closed")).or_default() += held_bytes;
            }
        }
        let series = sizes.into_iter().map(|((address, state), size_bytes)| {
            let labels = vec![("client", address), ("connection", state.to_owned())];
            (labels, ConstGauge::new(size_bytes as u64))
        });
        let help = "Memory held by up to 10 clients that have stopped reading or sending, and by \
                    up to 10 that were disconnected for it in the last 5 minutes";
        registry.family("kvraft_stalled_client_bytes", help, series);
    }
}
