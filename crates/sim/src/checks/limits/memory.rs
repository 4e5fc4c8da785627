//! Checks the memory policies against its own record of each response's batch.
//!
//! Invariants:
//! - the granted batches fit in the pool, and one connection's in half of it, except for one larger
//!   batch;
//! - a response waits only while another holds memory;
//! - a connection is closed only if it has stopped reading, and the stalled connections leave too
//!   little memory for a waiting response. In that case, some connection is closed;
//! - memory pressure holds back only writes that can add data, and only for a second.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId, Ticket};
use kvraft_kv::Request;
use kvraft_replica::policy::{
    WriteAdmission,
    client_memory::{SELF_STALL_TICK_COUNT, STALL_TICK_COUNT},
};

use crate::{
    types::{Counter, Rule},
    wording::plain,
    world::{
        Findings, MemoryEvent, MemoryReport, Notice, Observer, RESPONSE_POOL_BYTES, TICK, World,
        connection_of,
    },
};

#[derive(Debug, Default)]
pub(crate) struct MemoryShares(BTreeMap<MemberId, BTreeMap<u64, Connection>>);

#[derive(Debug, Default)]
struct Connection {
    /// The size of each batch.
    waiting: BTreeMap<Ticket, usize>,
    granted: BTreeMap<Ticket, usize>,
    /// For each unread batch, the time since which the connection has read nothing.
    unread: BTreeMap<Ticket, Instant>,
    /// Whether the current tick closes the connection.
    is_evicted: bool,
}

fn is_large(size_bytes: usize) -> bool {
    size_bytes > RESPONSE_POOL_BYTES / 2
}

impl Connection {
    /// The size of the granted batches that are large, or of the others.
    fn held_bytes(&self, large: bool) -> usize {
        self.granted.values().filter(|it| is_large(**it) == large).sum()
    }

    fn has_stalled(&self, now: Instant, tick_count: u32) -> bool {
        self.unread.values().any(|since| now.since(*since) >= TICK * tick_count)
    }
}

type Connections = BTreeMap<u64, Connection>;

impl Observer for MemoryShares {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        if let Notice::Ended(id) = notice {
            self.0.remove(id);
        } else if let Some(MemoryReport(id, event)) = notice.report() {
            let all = self.0.entry(*id).or_default();
            if let Some(fault) = on_event(all, world.now, event, out) {
                let detail = format!("server {id} {fault}: {} with {}", plain(&event), plain(&all));
                out.fail(Rule::MemoryIsShared, detail);
            }
        }
    }
}

/// Records an event. Returns the server's fault, if any.
fn on_event(
    all: &mut Connections,
    now: Instant,
    event: &MemoryEvent,
    out: &mut Findings,
) -> Option<&'static str> {
    match event {
        MemoryEvent::Demanded(ticket, size_bytes) => {
            all.entry(connection_of(*ticket)).or_default().waiting.insert(*ticket, *size_bytes);
            None
        }
        MemoryEvent::Granted(ticket) => {
            let own = all.entry(connection_of(*ticket)).or_default();
            own.granted.extend(own.waiting.remove_entry(ticket));
            if own.held_bytes(false) > RESPONSE_POOL_BYTES / 2 {
                return Some("grants one client more than half of the pool");
            }
            let pooled_bytes: usize = all.values().map(|it| it.held_bytes(false)).sum();
            let large = all.values().flat_map(|it| it.granted.values()).filter(|it| is_large(**it));
            (pooled_bytes > RESPONSE_POOL_BYTES || large.count() > 1).then_some("exceeds the pool")
        }
        MemoryEvent::Offered(ticket) => {
            all.entry(connection_of(*ticket)).or_default().unread.insert(*ticket, now);
            None
        }
        MemoryEvent::Released(ticket) => {
            let own = all.entry(connection_of(*ticket)).or_default();
            own.waiting.remove(ticket);
            own.granted.remove(ticket);
            own.unread.remove(ticket);
            own.unread.values_mut().for_each(|since| *since = now);
            None
        }
        MemoryEvent::Evicted(client) => {
            out.counts.add(Counter::StalledClientDisconnected, 1);
            all.entry(*client).or_default().is_evicted = true;
            let own = &all[client];
            let is_needed = |large| own.held_bytes(large) > 0 && may_lack_room(all, large, now);
            let is_justified =
                own.has_stalled(now, STALL_TICK_COUNT) && (is_needed(false) || is_needed(true));
            (!is_justified).then_some("closes a connection without need")
        }
        MemoryEvent::Ticked => {
            let has_waiting = out.counts.add_if(
                Counter::ResponseWaitedForMemory,
                all.values().any(|it| !it.waiting.is_empty()),
            );
            if has_waiting && all.values().all(|it| it.granted.is_empty()) {
                return Some("delays a response although the pool is unused");
            }
            let is_overdue = lacks_room(all, false, now) || lacks_room(all, true, now);
            for own in all.values_mut().filter(|it| it.is_evicted) {
                own.unread.clear();
                own.is_evicted = false;
            }
            is_overdue.then_some("lets a stalled client delay others")
        }
        MemoryEvent::WriteHeld(request, waited, admission) => {
            let is_rejected = *admission == WriteAdmission::Reject;
            out.counts.add(
                if is_rejected {
                    Counter::WriteRejectedForMemory
                } else {
                    Counter::WriteDelayedForMemory
                },
                1,
            );
            let may_add =
                matches!(**request, Request::Put(_) | Request::Txn(_) | Request::GrantLease { .. });
            let is_timely = is_rejected == (*waited >= Duration::from_secs(1));
            (!may_add || !is_timely).then_some("holds back a write wrongly")
        }
    }
}

/// The server samples traffic, so it notices a stall up to this many ticks late.
const LATE_TICK_COUNT: u32 = 2;

/// Whether stalled connections that hold `stalled_bytes` keep a batch from its memory. `own_bytes`
/// is the part of the batch's own connection.
fn is_blocked(size_bytes: usize, own_bytes: usize, stalled_bytes: usize) -> bool {
    let left_bytes = RESPONSE_POOL_BYTES.saturating_sub(stalled_bytes);
    if is_large(size_bytes) {
        stalled_bytes > 0
    } else if own_bytes > 0 {
        own_bytes + 2 * size_bytes > left_bytes
    } else {
        size_bytes.max(RESPONSE_POOL_BYTES / 4) > left_bytes
    }
}

/// Whether the server may find a large batch, or another one, blocked by stalled connections.
fn may_lack_room(all: &Connections, large: bool, now: Instant) -> bool {
    let stalled = all.values().filter(|it| it.has_stalled(now, STALL_TICK_COUNT));
    let stalled_bytes = stalled.map(|it| it.held_bytes(large)).sum();
    all.values().any(|own| {
        let own_bytes = own.held_bytes(large);
        let is_active = own_bytes == 0 || !own.has_stalled(now, STALL_TICK_COUNT + LATE_TICK_COUNT);
        let is_stuck = own.has_stalled(now, SELF_STALL_TICK_COUNT);
        own.waiting.values().filter(|size| is_large(**size) == large).any(|size| {
            (is_active && is_blocked(*size, 0, stalled_bytes))
                || (is_stuck && is_blocked(*size, own_bytes, stalled_bytes))
        })
    })
}

/// Whether the server must have found such a batch blocked by the connections that it keeps open.
fn lacks_room(all: &Connections, large: bool, now: Instant) -> bool {
    let open = || all.values().filter(|it| !it.is_evicted);
    let stalled = open().filter(|it| it.has_stalled(now, STALL_TICK_COUNT + LATE_TICK_COUNT));
    let stalled_bytes = stalled.map(|it| it.held_bytes(large)).sum();
    open().any(|own| {
        let sizes = own.waiting.values().filter(|size| is_large(**size) == large);
        let Some(size_bytes) = sizes.min() else { return false };
        let own_bytes = own.held_bytes(large);
        if own_bytes == 0 || !own.has_stalled(now, STALL_TICK_COUNT) {
            return is_blocked(*size_bytes, 0, stalled_bytes);
        }
        own.has_stalled(now, SELF_STALL_TICK_COUNT + LATE_TICK_COUNT)
            && is_blocked(*size_bytes, own_bytes, stalled_bytes)
    })
}
