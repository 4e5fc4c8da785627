//! One pool of memory, with each client's part and queue.
//!
//! Invariant: `order` has exactly one entry for each client that has a queued caller.

use std::collections::{BTreeMap, BTreeSet};

/// The client of all demands on a shared pool. Its grants are not attributed to it, so it may fill
/// the pool, is served in FIFO order, and is never evicted.
pub(super) const ALL_CLIENTS: u64 = u64::MAX;

#[derive(Debug)]
pub(super) struct Waiting<T> {
    pub(super) size_bytes: usize,
    pub(super) waiting_bytes: usize,
    pub(super) waiter: T,
}

#[derive(Debug)]
struct Client<T> {
    held_bytes: usize,
    waiting_bytes: usize,
    /// The queued callers, by their number of arrival.
    queue: BTreeMap<u64, Waiting<T>>,
    /// The number of the client's last queued grant, which rotates clients that hold equally much.
    turn: u64,
}

/// A waiting client's position: the memory that it holds, its turn, and its id.
type Rank = (usize, u64, u64);

impl<T> Client<T> {
    fn rank(&self, id: u64) -> Option<Rank> {
        let (first, _) = self.queue.first_key_value()?;
        Some((self.held_bytes, self.turn.max(*first), id))
    }
}

#[derive(Debug)]
pub(super) struct FairPool<T> {
    size_bytes: usize,
    held_bytes: usize,
    waiting_bytes: usize,
    waiting_bytes_max: usize,
    /// The part of `waiting_bytes_max` that is unavailable for now.
    withheld_bytes: usize,
    /// A client may take this many times as much of the queue as stays free.
    queue_ratio: usize,
    /// The clients that hold memory or wait for it.
    clients: BTreeMap<u64, Client<T>>,
    order: BTreeSet<Rank>,
    number_last: u64,
}

impl<T> FairPool<T> {
    pub(super) fn new(size_bytes: usize, waiting_bytes_max: usize, queue_ratio: usize) -> Self {
        Self {
            size_bytes,
            held_bytes: 0,
            waiting_bytes: 0,
            waiting_bytes_max,
            withheld_bytes: 0,
            queue_ratio,
            clients: BTreeMap::new(),
            order: BTreeSet::new(),
            number_last: 0,
        }
    }

    /// A pool for [`ALL_CLIENTS`], whose caller bounds the queue.
    pub(super) fn shared(size_bytes: usize) -> Self {
        Self::new(size_bytes, usize::MAX, 1)
    }

    /// A quarter of the queue always stays available, so that the pool is kept busy.
    pub(super) fn withhold_from_queue(&mut self, size_bytes: usize) {
        self.withheld_bytes = size_bytes.min(self.waiting_bytes_max / 4 * 3);
    }

    pub(super) fn resize(&mut self, size_bytes: usize) {
        self.size_bytes = size_bytes;
    }

    pub(super) fn grow(&mut self, size_bytes: usize) {
        self.size_bytes = self.size_bytes.saturating_add(size_bytes);
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    pub(super) fn is_oversized(&self, size_bytes: usize) -> bool {
        size_bytes > self.size_bytes / 2
    }

    pub(super) fn held_bytes(&self, id: u64) -> usize {
        self.clients.get(&id).map_or(0, |client| client.held_bytes)
    }

    pub(super) fn holders(&self) -> impl Iterator<Item = u64> {
        self.clients.iter().filter(|(_, client)| client.held_bytes > 0).map(|(id, _)| *id)
    }

    pub(super) fn total_bytes(&self) -> usize {
        self.held_bytes + self.waiting_bytes
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Whether a new demand of this client ranks before all queued ones.
    pub(super) fn is_next(&self, id: u64) -> bool {
        self.order.first().is_none_or(|(held_bytes, ..)| self.held_bytes(id) < *held_bytes)
    }

    pub(super) fn has_room(&self, id: u64, size_bytes: usize) -> bool {
        let Some(left_bytes) = self.size_bytes.checked_sub(self.held_bytes + size_bytes) else {
            // A pool of size 0 thus serves one demand at a time.
            return self.held_bytes == 0;
        };
        let own_bytes = self.held_bytes(id);
        own_bytes == 0 || own_bytes + size_bytes <= left_bytes
    }

    /// Whether this client's callers already take their share of the queue.
    pub(super) fn is_queue_full(&self, id: u64) -> bool {
        let own_bytes = self.clients.get(&id).map_or(0, |client| client.waiting_bytes);
        let queue_bytes = self.waiting_bytes_max - self.withheld_bytes;
        own_bytes / self.queue_ratio + self.waiting_bytes >= queue_bytes
    }

    /// Each waiting client, and the size of its first demand.
    pub(super) fn first_demands(&self) -> impl Iterator<Item = (u64, usize)> {
        self.order.iter().filter_map(|(.., id)| {
            let (_, first) = self.clients[id].queue.first_key_value()?;
            Some((*id, first.size_bytes))
        })
    }

    pub(super) fn change_held(&mut self, id: u64, released_bytes: usize, taken_bytes: usize) {
        self.held_bytes = self.held_bytes - released_bytes + taken_bytes;
        if id == ALL_CLIENTS {
            return;
        }
        self.update(id, |client| {
            client.held_bytes = client.held_bytes - released_bytes + taken_bytes;
        });
    }

    /// Returns the caller's number.
    pub(super) fn enqueue(&mut self, id: u64, waiting: Waiting<T>) -> u64 {
        let number = self.next_number();
        self.waiting_bytes += waiting.waiting_bytes;
        self.update(id, |client| {
            client.waiting_bytes += waiting.waiting_bytes;
            client.queue.insert(number, waiting);
        });
        number
    }

    pub(super) fn dequeue(&mut self, id: u64, number: u64) -> Option<Waiting<T>> {
        let waiting = self.update(id, |client| {
            let waiting = client.queue.remove(&number)?;
            client.waiting_bytes -= waiting.waiting_bytes;
            Some(waiting)
        })?;
        self.waiting_bytes -= waiting.waiting_bytes;
        Some(waiting)
    }

    /// Grants the first demand if it fits. Smaller ones do not overtake it, or it could starve.
    pub(super) fn grant_next(&mut self) -> Option<(u64, Waiting<T>)> {
        let &(.., id) = self.order.first()?;
        let (&number, first) = self.clients[&id].queue.first_key_value()?;
        if !self.has_room(id, first.size_bytes) {
            return None;
        }
        self.change_held(id, 0, first.size_bytes);
        let turn = self.next_number();
        self.update(id, |client| client.turn = turn);
        Some((id, self.dequeue(id, number)?))
    }

    fn next_number(&mut self) -> u64 {
        self.number_last += 1;
        self.number_last
    }

    /// Changes a client, and keeps `order` up to date.
    fn update<R>(&mut self, id: u64, change: impl FnOnce(&mut Client<T>) -> R) -> R {
        let new = || Client { held_bytes: 0, waiting_bytes: 0, queue: BTreeMap::new(), turn: 0 };
        let client = self.clients.entry(id).or_insert_with(new);
        if let Some(rank) = client.rank(id) {
            self.order.remove(&rank);
        }
        let result = change(client);
        self.order.extend(client.rank(id));
        if client.held_bytes == 0 && client.queue.is_empty() {
            self.clients.remove(&id);
        }
        result
    }
}
