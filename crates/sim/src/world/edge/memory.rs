//! Runs each server's memory policies: the pool for responses, and the response to memory pressure.
//!
//! The pool holds only a few batches, so that one paused client makes others wait. Responses are
//! spread over a few connections by their request ids.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Index, Instant, MemberId, Ticket};
use kvraft_kv::{Command, Request};
use kvraft_replica::{
    ClientRequest, Failure, Outcome, Reply,
    policy::{
        MemoryGovernor, WriteAdmission,
        client_memory::{
            ClientMemory, Demand, Grant, PROGRESS_BYTES, Place, Pool, Reserved, Traffic,
        },
    },
};

use crate::world::{Caller, Stage, TICK, World};

pub(crate) const RESPONSE_POOL_BYTES: usize = 256;
const CONNECTION_COUNT: u64 = 3;

pub(crate) fn connection_of(ticket: Ticket) -> u64 {
    ticket.0 % CONNECTION_COUNT
}

/// A report on the memory of one server.
#[derive(Debug)]
pub(crate) struct MemoryReport(pub(crate) MemberId, pub(crate) MemoryEvent);

#[derive(Debug)]
pub(crate) enum MemoryEvent {
    /// A response needs this much memory for its next batch.
    Demanded(Ticket, usize),
    Granted(Ticket),
    /// The batch is ready, and its client has yet to read it.
    Offered(Ticket),
    Released(Ticket),
    /// The server closes a connection.
    Evicted(u64),
    /// The server has looked for stalled clients.
    Ticked,
    /// The server delays or rejects a write that has waited for this long.
    WriteHeld(Box<Request>, Duration, WriteAdmission),
}

enum Batch {
    Queued(Place, Box<dyn FnOnce(&mut World) + Send>),
    Granted { grant: Grant, is_offered: bool },
}

/// The memory policies of one process.
pub(crate) struct Memory {
    pools: ClientMemory<Ticket>,
    batches: BTreeMap<Ticket, Batch>,
    /// The traffic of each connection. Batches are tiny here, so each counts as progress.
    sent_bytes: BTreeMap<u64, u64>,
    governor: Option<MemoryGovernor>,
}

impl Memory {
    pub(in crate::world) fn new() -> Self {
        let pools = ClientMemory::new(0, RESPONSE_POOL_BYTES);
        Self { pools, batches: BTreeMap::new(), sent_bytes: BTreeMap::new(), governor: None }
    }
}

impl World {
    fn memory_of(&mut self, id: MemberId) -> Option<&mut Memory> {
        self.servers.lanes_mut(id).map(|lanes| &mut lanes.memory)
    }

    /// Runs `read` once a response has the memory for its next batch.
    pub(in crate::world) fn reserve_batch(
        &mut self,
        (id, ticket): (MemberId, Ticket),
        size_bytes: usize,
        read: impl FnOnce(&mut Self) + Send + 'static,
    ) {
        self.report(&MemoryReport(id, MemoryEvent::Demanded(ticket, size_bytes)));
        let Some(memory) = self.memory_of(id) else { return };
        let client = connection_of(ticket);
        let demand = Demand { client, pool: Pool::Responses, size_bytes, waiting_bytes: 0 };
        match memory.pools.reserve(demand, || ticket) {
            Reserved::Granted(grant) => {
                memory.batches.insert(ticket, Batch::Granted { grant, is_offered: false });
                self.report(&MemoryReport(id, MemoryEvent::Granted(ticket)));
                read(self);
            }
            Reserved::Queued(place) => {
                memory.batches.insert(ticket, Batch::Queued(place, Box::new(read)));
            }
            // This demand must never be rejected. If it is, the check finds it still waiting.
            Reserved::Rejected => {}
        }
    }

    /// Records that the server now waits for the client to read a batch.
    pub(in crate::world) fn offer_batch(&mut self, id: MemberId, ticket: Ticket) {
        let batch = self.memory_of(id).and_then(|memory| memory.batches.get_mut(&ticket));
        if let Some(Batch::Granted { is_offered, .. }) = batch {
            *is_offered = true;
            self.report(&MemoryReport(id, MemoryEvent::Offered(ticket)));
        }
    }

    /// Ends a response's current batch, if any, and resumes the responses that now fit.
    pub(in crate::world) fn release_batch(&mut self, id: MemberId, ticket: Ticket) {
        let Some(memory) = self.memory_of(id) else { return };
        match memory.batches.remove(&ticket) {
            Some(Batch::Granted { grant, .. }) => memory.pools.release(grant),
            Some(Batch::Queued(place, _)) => _ = memory.pools.cancel(place),
            None => return,
        }
        *memory.sent_bytes.entry(connection_of(ticket)).or_default() += PROGRESS_BYTES;
        self.report(&MemoryReport(id, MemoryEvent::Released(ticket)));
        while let Some(memory) = self.memory_of(id)
            && let Some((ticket, grant)) = memory.pools.grant_next()
        {
            let granted = Batch::Granted { grant, is_offered: false };
            if let Some(Batch::Queued(_, read)) = memory.batches.insert(ticket, granted) {
                self.report(&MemoryReport(id, MemoryEvent::Granted(ticket)));
                self.after(Duration::ZERO, read);
            }
        }
    }

    /// Closes the connections of stalled clients whose memory others need.
    pub(in crate::world) fn evict_stalled_clients(&mut self, id: MemberId) {
        let Some(Memory { pools, batches, sent_bytes, .. }) = self.memory_of(id) else { return };
        if batches.is_empty() {
            return;
        }
        let of_client = |client| batches.iter().filter(move |it| connection_of(*it.0) == client);
        let stalled = pools.tick(|client| {
            let is_awaited =
                of_client(client).any(|it| matches!(it.1, Batch::Granted { is_offered: true, .. }));
            let sent_bytes = is_awaited.then(|| sent_bytes.get(&client).copied().unwrap_or(0));
            Traffic { sent_bytes, received_bytes: None }
        });
        let evicted = Vec::from_iter(stalled.iter().filter(|it| it.is_evicted).map(|it| it.client));
        let tickets = Vec::from_iter(evicted.iter().flat_map(|it| of_client(*it)).map(|it| *it.0));
        for client in evicted {
            self.report(&MemoryReport(id, MemoryEvent::Evicted(client)));
        }
        self.report(&MemoryReport(id, MemoryEvent::Ticked));
        for ticket in tickets {
            self.release_batch(id, ticket);
            self.cancel_after(Duration::ZERO, id, ticket);
        }
    }

    /// Makes a server measure this use of its memory, and react to it.
    pub(crate) fn measure_memory(&mut self, id: MemberId, limit_bytes: u64, used_bytes: u64) {
        let Some(lanes) = self.servers.lanes_mut(id) else { return };
        let mut governor = MemoryGovernor::new(limit_bytes);
        governor.on_measured(used_bytes);
        governor.observe(&lanes.machine);
        lanes.memory.governor = Some(governor);
    }

    /// Submits a request that has arrived at `since`, unless memory pressure delays or rejects it.
    pub(in crate::world) fn admit_for_memory(
        &mut self,
        (id, ticket): (MemberId, Ticket),
        (request, caller): (ClientRequest, Caller),
        since: Instant,
    ) {
        let is_governed = caller.sender.is_some() && self.stage == Stage::Faults;
        let mut admission = WriteAdmission::Propose;
        if is_governed
            && let Some(governor) = self.memory_of(id).and_then(|memory| memory.governor)
            && let ClientRequest::Propose(payload) = &request
            && let Ok(command) = Command::decode(payload.clone())
        {
            let waited = self.now.since(since);
            admission = governor.admit_write(&command.request, waited);
            if admission != WriteAdmission::Propose {
                let event = MemoryEvent::WriteHeld(Box::new(command.request), waited, admission);
                self.report(&MemoryReport(id, event));
            }
        }
        match admission {
            WriteAdmission::Propose => self.reserve_request(id, ticket, request, caller),
            WriteAdmission::Wait => self.after(TICK, move |world| {
                if world.is_pending(id, ticket) {
                    world.admit_for_memory((id, ticket), (request, caller), since);
                }
            }),
            WriteAdmission::Reject => {
                let outcome = Outcome::Failed(Failure::Busy);
                self.end_request(id, Reply { ticket, outcome, index: Index::ZERO });
            }
        }
    }
}
