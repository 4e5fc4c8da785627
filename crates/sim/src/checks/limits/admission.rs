//! Checks the admission of requests against its own record of each pool and queue.
//!
//! Invariants:
//! - a pool's grants fit in it, except for a single one;
//! - a shared pool grants in FIFO order, and as soon as the first request fits;
//! - a request is rejected if its queue is full, and only then;
//! - a keep-alive never waits.

use std::collections::BTreeMap;

use kvraft_base::{MemberId, Ticket};
use kvraft_replica::policy::client_memory::REQUEST_OVERHEAD_BYTES;

use crate::{
    types::{Counter, Rule},
    wording::plain,
    world::{
        AdmissionEvent, AdmissionReport, AdmissionStep, Findings, Notice, Observer, World,
        connection_of,
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Arriving,
    Oversized,
    LargeWrites,
    Pending,
}

#[derive(Clone, Copy, Debug)]
struct Demand {
    ticket: Ticket,
    size_bytes: usize,
    waiting_bytes: usize,
    is_urgent: bool,
}

#[derive(Debug, Default)]
struct Pool {
    size_bytes: usize,
    granted: Vec<Demand>,
    /// The demands that are queued or undecided, in order of arrival.
    waiting: Vec<Demand>,
}

#[derive(Debug, Default)]
pub(crate) struct Admission(BTreeMap<MemberId, BTreeMap<Kind, Pool>>);

impl Observer for Admission {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        if let Notice::Ended(id) = notice {
            self.0.remove(id);
        }
        let Some(&AdmissionReport(id, ticket, event)) = notice.report() else { return };
        let setting_bytes = world.waiting_size_bytes.expect("the run limits request memory");
        let pools = self.0.entry(id).or_default();
        if let AdmissionEvent::Demanded(step, size_bytes) = event {
            return on_demanded(pools, ticket, step, size_bytes, setting_bytes);
        }
        out.counts.add_if(Counter::RequestWaitedForMemory, matches!(event, AdmissionEvent::Queued));
        out.counts.add_if(Counter::MemoryQueueWasFull, matches!(event, AdmissionEvent::Rejected));
        for (kind, pool) in pools {
            if let Some(mistake) = pool.on_event(*kind, ticket, event, setting_bytes) {
                let detail =
                    format!("server {id} {mistake}: ticket {ticket} with {}", plain(&pool));
                out.fail(Rule::MemoryIsShared, detail);
            }
        }
    }
}

fn on_demanded(
    pools: &mut BTreeMap<Kind, Pool>,
    ticket: Ticket,
    step: AdmissionStep,
    size_bytes: usize,
    setting_bytes: usize,
) {
    let (kind, pool_bytes) = match step {
        AdmissionStep::Receive if size_bytes > setting_bytes / 2 => (Kind::Oversized, 0),
        AdmissionStep::Receive => (Kind::Arriving, setting_bytes),
        AdmissionStep::TakeTurn => (Kind::LargeWrites, (setting_bytes / 2).min(8 << 20)),
        AdmissionStep::Admit | AdmissionStep::AdmitUrgently => (Kind::Pending, setting_bytes),
    };
    let is_urgent = step == AdmissionStep::AdmitUrgently;
    let mut demand = Demand { ticket, size_bytes, waiting_bytes: size_bytes, is_urgent };
    if step != AdmissionStep::Receive {
        demand.size_bytes += REQUEST_OVERHEAD_BYTES;
        // The pool for arriving requests still covers the bytes of a large one.
        let is_large = size_bytes > 16 << 10;
        demand.waiting_bytes = if is_large { REQUEST_OVERHEAD_BYTES } else { demand.size_bytes };
    }
    let pool = pools.entry(kind).or_default();
    pool.size_bytes = pool_bytes;
    pool.waiting.push(demand);
}

impl Pool {
    /// Records an event, if it concerns this pool. Returns the server's mistake, if any.
    fn on_event(
        &mut self,
        kind: Kind,
        ticket: Ticket,
        event: AdmissionEvent,
        setting_bytes: usize,
    ) -> Option<&'static str> {
        let is_shared = matches!(kind, Kind::LargeWrites | Kind::Pending);
        let at = self.waiting.iter().position(|it| it.ticket == ticket);
        match event {
            AdmissionEvent::Granted => {
                let demand = self.waiting.remove(at?);
                let overtakes = is_shared && at != Some(0);
                if !overtakes && self.fits(demand) {
                    self.granted.push(demand);
                    return None;
                }
                // An urgent request has a reserve.
                (!demand.is_urgent).then_some("exceeds a pool, or skips its queue")
            }
            AdmissionEvent::Queued | AdmissionEvent::Rejected => {
                let is_rejected = matches!(event, AdmissionEvent::Rejected);
                if self.waiting[at?].is_urgent {
                    return Some("delays a keep-alive");
                }
                let is_full = self.is_queue_full(kind, at?, setting_bytes);
                (is_rejected != is_full).then_some("applies the wrong bound to a queue")
            }
            AdmissionEvent::Ended => {
                self.granted.retain(|it| it.ticket != ticket);
                self.waiting.retain(|it| it.ticket != ticket);
                None
            }
            AdmissionEvent::Settled => {
                let first = *self.waiting.first()?;
                let has_room = if is_shared { self.fits(first) } else { self.granted.is_empty() };
                has_room.then_some("delays a request that fits")
            }
            AdmissionEvent::Demanded(..) => None,
        }
    }

    fn fits(&self, demand: Demand) -> bool {
        let held_bytes: usize = self.granted.iter().map(|it| it.size_bytes).sum();
        held_bytes == 0 || held_bytes + demand.size_bytes <= self.size_bytes
    }

    /// Whether the earlier demands leave no room in the queue for the one at `at`.
    fn is_queue_full(&self, kind: Kind, at: usize, setting_bytes: usize) -> bool {
        let demand = self.waiting[at];
        let earlier = || self.waiting[..at].iter();
        let own = earlier().filter(|it| connection_of(it.ticket) == connection_of(demand.ticket));
        let own_bytes: usize = own.map(|it| it.waiting_bytes).sum();
        let all_bytes: usize = earlier().map(|it| it.waiting_bytes).sum();
        let free_bytes = (2 * setting_bytes).saturating_sub(all_bytes);
        match kind {
            Kind::Arriving => own_bytes >= 7 * free_bytes,
            Kind::Oversized => own_bytes >= free_bytes,
            Kind::LargeWrites => false,
            Kind::Pending => all_bytes + demand.waiting_bytes > setting_bytes,
        }
    }
}
