//! Checks the memory policies against its own record of each response's batch.
//!
//! Invariants:
//! - the granted batches fit in the pool, and one connection's in half of it, except for one larger
//!   batch;
//! - a response waits only while another holds memory;
//! - a connection is closed if and only if it has stopped reading, and delays a response;
//! - memory pressure holds back only writes that can add data, and only for a second.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId, Ticket};
use kvraft_kv::Request;
use kvraft_replica::policy::{
    WriteAdmission,
    client_memory::{SELF_STALL_TICK_COUNT, STALL_TICK_COUNT},
};

use crate::{
    types::Rule,
    world::{
        EVENTS_DEFERRED, Findings, MemoryEvent, MemoryReport, Notice, Observer,
        RESPONSE_POOL_BYTES, TICK, World, connection_of,
    },
};

const WAITED: &str = "response waited for memory";
const EVICTED: &str = "stalled client disconnected";
const DELAYED: &str = "write delayed for memory";
const REJECTED: &str = "write rejected for memory";
pub(crate) const COUNTERS: &[&str] = &[WAITED, EVICTED, DELAYED, REJECTED, EVENTS_DEFERRED];

#[derive(Debug, Default)]
pub(crate) struct MemoryShares(BTreeMap<MemberId, BTreeMap<u64, Connection>>);

#[derive(Debug, Default)]
struct Connection {
    /// The size of each batch.
    waiting: BTreeMap<Ticket, usize>,
    granted: BTreeMap<Ticket, usize>,
    /// For each unread batch, the time since which the connection has read nothing.
    unread: BTreeMap<Ticket, Instant>,
}

fn is_large(size_bytes: usize) -> bool {
    size_bytes > RESPONSE_POOL_BYTES / 2
}

impl Connection {
    fn pooled_bytes(&self) -> usize {
        self.granted.values().filter(|it| !is_large(**it)).sum()
    }

    fn stall_time(&self, now: Instant) -> Duration {
        self.unread.values().map(|since| now.since(*since)).max().unwrap_or_default()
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
                let detail = format!("server {id} {fault}: {event:?} with {all:?}");
                out.fail(Rule::MEMORY_IS_SHARED, detail);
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
            if own.pooled_bytes() > RESPONSE_POOL_BYTES / 2 {
                return Some("grants one client more than half of the pool");
            }
            let pooled_bytes: usize = all.values().map(Connection::pooled_bytes).sum();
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
            out.counts.add(EVICTED, 1);
            let is_justified = is_blocking(all, *client, now, 0);
            all.entry(*client).or_default().unread.clear();
            (!is_justified).then_some("closes a connection without need")
        }
        MemoryEvent::Ticked => {
            let has_waiting =
                out.counts.add_if(WAITED, all.values().any(|it| !it.waiting.is_empty()));
            if has_waiting && all.values().all(|it| it.granted.is_empty()) {
                return Some("delays a response although the pool is unused");
            }
            let is_overdue = all.keys().any(|it| is_blocking(all, *it, now, 2));
            is_overdue.then_some("lets a stalled client delay others")
        }
        MemoryEvent::WriteHeld(request, waited, admission) => {
            let is_rejected = *admission == WriteAdmission::Reject;
            out.counts.add(if is_rejected { REJECTED } else { DELAYED }, 1);
            let may_add =
                matches!(**request, Request::Put(_) | Request::Txn(_) | Request::GrantLease { .. });
            let is_timely = is_rejected == (*waited >= Duration::from_secs(1));
            (!may_add || !is_timely).then_some("holds back a write wrongly")
        }
    }
}

/// Whether a connection delays a response, and has read nothing for `extra_count` ticks too many.
fn is_blocking(all: &Connections, client: u64, now: Instant, extra_count: u32) -> bool {
    let Some(own) = all.get(&client) else { return false };
    let has_stalled = |count: u32| own.stall_time(now) >= TICK * (count + extra_count);
    let others = all.iter().filter(|(other, _)| **other != client);
    let mut waiting = others.flat_map(|(_, other)| other.waiting.values());
    let competes = |size: &usize| own.granted.values().any(|it| is_large(*it) == is_large(*size));
    (has_stalled(STALL_TICK_COUNT) && waiting.any(competes))
        || (has_stalled(SELF_STALL_TICK_COUNT) && !own.waiting.is_empty())
}
