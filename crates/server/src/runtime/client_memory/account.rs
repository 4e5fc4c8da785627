//! One connection's reservations, and the traffic that shows whether its client is stalled.
//!
//! Invariant: a reservation that is dropped at any point leaves the queue and frees its memory.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use kvraft_replica::policy::client_memory::{
    Demand, Grant, JsonBudget, Place, Pool, Reserved, Traffic,
};
use kvraft_replica::policy::redirect::{KeepAliveSearch, StreamRefusals, WatchSearch};
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{ClientPools, Pools, Waiter};

/// Messages up to this size are not charged: an open call already uses as much memory.
pub(crate) const SMALL_SIZE_BYTES: usize = 4 << 10;

/// The longest wait of a call that can still fail without effect, if its deadline is later.
const WAIT_TIME_MAX: Duration = Duration::from_secs(300);

tokio::task_local! {
    static CONVERSION: Conversion;
}

/// The state of the JSON gateway while it reads a response. Those bytes do not go to the client, so
/// they cannot make it count as stalled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conversion {
    /// The response's batches wait for their memory.
    Unreserved,
    /// The whole message has its memory. Its batches must not wait, because the messages that queue
    /// for [`Pool::Json`] hold their first batch.
    Reserved,
}

impl Conversion {
    /// Runs `work`, which produces bytes for the gateway.
    pub(crate) fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CONVERSION.scope(self, work)
    }

    fn current() -> Option<Self> {
        CONVERSION.try_with(|it| *it).ok()
    }
}

#[derive(Debug)]
pub(crate) struct Account {
    pools: Arc<ClientPools>,
    /// A number that is unique to the connection, and the client's address.
    pub(crate) connection: u64,
    pub(crate) address: Arc<str>,
    /// Cancelled when the connection must be closed.
    pub(super) evicted: CancellationToken,
    /// The memory that the connection held at that time.
    evicted_bytes: AtomicUsize,
    pub(crate) incoming: Direction,
    pub(crate) outgoing: Direction,
    pub(crate) opened_at: Instant,
    /// Cancelled when the client must use a new connection for further calls.
    pub(crate) reconnect: CancellationToken,
    pub(crate) stream_refusals: Mutex<StreamRefusals>,
    pub(crate) keep_alive_search: Mutex<KeepAliveSearch>,
    pub(crate) watch_search: Mutex<WatchSearch>,
}

/// One direction of a connection.
#[derive(Debug, Default)]
pub(crate) struct Direction {
    total_bytes: AtomicU64,
    /// The messages that cannot proceed without the client.
    awaited_count: AtomicUsize,
}

impl Direction {
    pub(crate) fn on_transferred(&self, size_bytes: usize) {
        self.total_bytes.fetch_add(size_bytes as u64, Relaxed);
    }

    /// Runs `work`, which only waits for the client.
    pub(crate) async fn wait_for<F: Future>(&self, work: F) -> F::Output {
        self.awaited_count.fetch_add(1, Relaxed);
        let _awaited = Awaited(self);
        work.await
    }

    /// The bytes transferred so far, or `None` if the server is not waiting for the client.
    fn awaited_total(&self) -> Option<u64> {
        (self.awaited_count.load(Relaxed) > 0).then(|| self.total_bytes.load(Relaxed))
    }
}

/// Decrements `awaited_count` on drop, so that a cancelled wait ends too.
struct Awaited<'a>(&'a Direction);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.awaited_count.fetch_sub(1, Relaxed);
    }
}

impl Account {
    pub(crate) fn open(pools: &Arc<ClientPools>, connection: u64, address: Arc<str>) -> Arc<Self> {
        let account = Arc::new(Self {
            pools: Arc::clone(pools),
            connection,
            address,
            evicted: CancellationToken::new(),
            evicted_bytes: AtomicUsize::new(0),
            incoming: Direction::default(),
            outgoing: Direction::default(),
            opened_at: Instant::now(),
            reconnect: CancellationToken::new(),
            stream_refusals: Mutex::default(),
            keep_alive_search: Mutex::default(),
            watch_search: Mutex::default(),
        });
        pools.accounts.lock().insert(connection, Arc::downgrade(&account));
        account
    }

    pub(super) fn evict(&self, held_bytes: usize) {
        self.evicted_bytes.store(held_bytes, Relaxed);
        self.evicted.cancel();
    }

    /// Waits until the connection must be closed, and returns the memory that it holds.
    pub(crate) async fn eviction(&self) -> usize {
        self.evicted.cancelled().await;
        self.evicted_bytes.load(Relaxed)
    }

    pub(crate) fn json_budget(&self) -> JsonBudget {
        self.pools.json_budget
    }

    pub(super) fn traffic(&self) -> Traffic {
        Traffic {
            received_bytes: self.incoming.awaited_total(),
            sent_bytes: self.outgoing.awaited_total(),
        }
    }

    /// Reserves memory, or queues for it. `kept_bytes` is the data that the caller keeps while it
    /// waits, or `None` if the call must not fail any more.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        pool: Pool,
        size_bytes: usize,
        kept_bytes: Option<usize>,
    ) -> Reserving {
        if size_bytes <= SMALL_SIZE_BYTES {
            return Reserving::Granted(Reservation::default());
        }
        if Conversion::current() == Some(Conversion::Reserved) {
            return Reserving::Granted(self.correct(Reservation::default(), pool, size_bytes));
        }
        let waiting_bytes = kept_bytes.map_or(0, |kept_bytes| SMALL_SIZE_BYTES + kept_bytes);
        let demand = Demand { client: self.connection, pool, size_bytes, waiting_bytes };
        self.reserve_with(kept_bytes.is_some(), |pools, waiter| pools.reserve(demand, waiter))
    }

    /// Takes the memory that `grant` returns, if any.
    pub(crate) fn try_reserve_with(
        self: &Arc<Self>,
        grant: impl FnOnce(&mut Pools) -> Option<Grant>,
    ) -> Option<Reservation> {
        self.pools.update(grant).map(|grant| self.reservation(grant))
    }

    /// Carries out the decision of `reserve`. With `may_fail`, the wait has a time limit.
    pub(crate) fn reserve_with(
        self: &Arc<Self>,
        may_fail: bool,
        reserve: impl FnOnce(&mut Pools, &mut dyn FnMut() -> Waiter) -> Reserved,
    ) -> Reserving {
        let mut receiver = None;
        let mut new_waiter = || {
            let (waiter, granted) = oneshot::channel();
            receiver = Some(granted);
            waiter
        };
        match (self.pools.update(|pools| reserve(pools, &mut new_waiter)), receiver) {
            (Reserved::Granted(grant), _) => Reserving::Granted(self.reservation(grant)),
            (Reserved::Queued(place), Some(granted)) => {
                Reserving::Queued(Queued { account: Arc::clone(self), place, granted, may_fail })
            }
            (Reserved::Queued(_) | Reserved::Rejected, _) => Reserving::Rejected,
        }
    }

    /// Replaces an `estimate` with the memory that is now in use. Never waits.
    pub(crate) fn correct(
        self: &Arc<Self>,
        mut estimate: Reservation,
        pool: Pool,
        size_bytes: usize,
    ) -> Reservation {
        if size_bytes <= SMALL_SIZE_BYTES {
            return Reservation::default();
        }
        let earlier = estimate.0.take().map(|(_, grant)| grant);
        let actual = Demand { client: self.connection, pool, size_bytes, waiting_bytes: 0 };
        self.reservation(self.pools.update(|pools| pools.correct(earlier, actual)))
    }

    fn reservation(self: &Arc<Self>, grant: Grant) -> Reservation {
        Reservation(Some((Arc::clone(self), grant)))
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.pools.accounts.lock().remove(&self.connection);
    }
}

/// The result of [`Account::reserve`].
#[must_use]
pub(crate) enum Reserving {
    Granted(Reservation),
    Queued(Queued),
    Rejected,
}

impl Reserving {
    /// Waits for the memory. Returns `None` if the queue is full, or after a timeout.
    pub(crate) async fn wait(self) -> Option<Reservation> {
        match self {
            Self::Granted(reservation) => Some(reservation),
            // Boxed, so that the futures of calls that do not wait stay small.
            Self::Queued(queued) => Box::pin(queued.wait()).await,
            Self::Rejected => None,
        }
    }
}

/// A place in a pool's queue.
pub(crate) struct Queued {
    account: Arc<Account>,
    place: Place,
    granted: oneshot::Receiver<Grant>,
    may_fail: bool,
}

impl Queued {
    async fn wait(mut self) -> Option<Reservation> {
        let time_max = if self.may_fail { WAIT_TIME_MAX } else { Duration::MAX };
        let grant = tokio::time::timeout(time_max, &mut self.granted).await.ok()?.ok()?;
        Some(self.account.reservation(grant))
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.account.pools.update(|pools| {
            // Grants are sent under this lock, so one that was not taken is in the channel.
            if pools.cancel(self.place).is_none()
                && let Ok(grant) = self.granted.try_recv()
            {
                pools.release(grant);
            }
        });
    }
}

/// Memory that returns to its pool on drop. The default holds none.
#[derive(Debug, Default)]
pub(crate) struct Reservation(Option<(Arc<Account>, Grant)>);

impl Reservation {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Keeps the memory reserved until every part of the returned bytes has been dropped. Until
    /// then, the server waits for the client, unless the bytes are for a [`Conversion`].
    pub(crate) fn attach(self, bytes: Bytes) -> Bytes {
        let Some((account, _)) = &self.0 else { return bytes };
        let is_awaited = Conversion::current().is_none();
        if is_awaited {
            account.outgoing.awaited_count.fetch_add(1, Relaxed);
        }
        Bytes::from_owner(UnsentBytes { bytes, reservation: self, is_awaited })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some((account, grant)) = self.0.take() {
            account.pools.update(|pools| pools.release(grant));
        }
    }
}

/// The owner of the bytes that [`Reservation::attach`] returns.
struct UnsentBytes {
    bytes: Bytes,
    reservation: Reservation,
    is_awaited: bool,
}

impl AsRef<[u8]> for UnsentBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for UnsentBytes {
    fn drop(&mut self) {
        if self.is_awaited
            && let Some((account, _)) = &self.reservation.0
        {
            account.outgoing.awaited_count.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn memory_returns_with_the_last_part_of_a_response_or_a_dropped_waiter() {
        let pools = ClientPools::new(1 << 20, 10_000);
        let account = Account::open(&pools, 1, "a".into());
        let reserve = |()| account.reserve(Pool::Responses, 6000, Some(0));
        let [first, granted_unseen, cancelled, last] = [(); 4].map(reserve);
        let mut last = Box::pin(last.wait());
        let end = first.wait().await.unwrap().attach(vec![7; 6000].into()).split_off(5999);
        drop(cancelled);
        assert_eq!(account.traffic().sent_bytes, Some(0));
        drop(end);
        assert_eq!(account.traffic().sent_bytes, None);
        assert!(last.as_mut().now_or_never().is_none());
        drop(granted_unseen);
        assert!(last.await.is_some());
        assert_eq!(pools.used_bytes(&Pool::ALL), 0);
    }

    #[tokio::test]
    async fn batches_of_a_reserved_conversion_neither_wait_nor_stall_the_client() {
        let pools = ClientPools::new(1 << 20, 10_000);
        let account = Account::open(&pools, 1, "a".into());
        let read_batch = async || {
            let reservation = account.reserve(Pool::Responses, 6000, None).wait().await.unwrap();
            reservation.attach(vec![7; 6000].into())
        };
        let _first = Conversion::Unreserved.scope(read_batch()).await;
        assert!(Conversion::Unreserved.scope(read_batch()).now_or_never().is_none());
        let _second = Conversion::Reserved.scope(read_batch()).now_or_never().unwrap();
        assert_eq!(pools.used_bytes(&Pool::ALL), 12_000);
        assert_eq!(account.traffic().sent_bytes, None);
    }
}
