//! Runs the clients' requests through a server's memory pools, with a tiny `waiting-size`.
//!
//! Simulated requests are small, so each gets a nominal size from its id.

use std::collections::BTreeMap;

use kvraft_base::{Index, MemberId, Prng, Ticket};
use kvraft_replica::{
    ClientRequest, Failure, LeaseRequest, Outcome, Reply,
    policy::client_memory::{
        ClientMemory, Demand, Grant, Place, Pool, REQUEST_OVERHEAD_BYTES, Reserved, Urgency,
        is_large_write,
    },
};

use super::memory::connection_of;
use crate::{
    plan::{FaultKind, directive::RequestMemory},
    types::Draft,
    world::{Caller, Draw, Registration, Stage, World},
};

pub(crate) const REQUEST_MEMORY: Registration = Registration {
    create: |world| {
        let size_bytes = world.plan.last::<RequestMemory>()?.size_bytes;
        world.waiting_size_bytes = usize::try_from(size_bytes).ok();
        None
    },
    draw: Some(Draw::of::<RequestMemory>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if draft.allows(FaultKind::Pause) && prng.chance(1, 10) {
        draft.add(RequestMemory { size_bytes: prng.one_of(&[7_000, 20_000, 40_000]) });
    }
}

const NOMINAL_SIZES: [usize; 7] = [0, 17_000, 100, 6_000, 3_000, 17_500, 9_000];

/// A smaller request arrives in one frame, and needs no memory to be received.
const FRAME_BYTES: usize = 4 << 10;

/// A reservation on a request's way to the core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AdmissionStep {
    Receive,
    TakeTurn,
    Admit,
    AdmitUrgently,
}

/// A report on the admission of one request to a server.
#[derive(Debug)]
pub(crate) struct AdmissionReport(
    pub(crate) MemberId,
    pub(crate) Ticket,
    pub(crate) AdmissionEvent,
);

#[derive(Clone, Copy, Debug)]
pub(crate) enum AdmissionEvent {
    /// A request of this size needs its next reservation.
    Demanded(AdmissionStep, usize),
    Granted,
    Queued,
    Rejected,
    Ended,
    /// No further queued request fits.
    Settled,
}

struct Request {
    size_bytes: usize,
    /// The remaining steps, last first.
    steps: Vec<AdmissionStep>,
    grants: Vec<Grant>,
    place: Option<Place>,
    unsubmitted: Option<(ClientRequest, Caller)>,
}

/// The request memory of one process.
pub(crate) struct Admissions {
    pools: ClientMemory<Ticket>,
    requests: BTreeMap<Ticket, Request>,
}

impl Admissions {
    fn new(waiting_size_bytes: usize) -> Self {
        let mut pools = ClientMemory::new(waiting_size_bytes, 0);
        pools.set_send_queue(waiting_size_bytes);
        Self { pools, requests: BTreeMap::new() }
    }

    /// Takes a request's next step, if it has one. Returns the demand and the decision.
    fn reserve(&mut self, ticket: Ticket) -> Option<[AdmissionEvent; 2]> {
        let request = self.requests.get_mut(&ticket)?;
        let step = request.steps.pop()?;
        let size_bytes = request.size_bytes;
        let mut admit = |urgency| match self.pools.admit(size_bytes, urgency) {
            Some(grant) => Reserved::Granted(grant),
            None => self.pools.reserve_admission(size_bytes, || ticket),
        };
        let reserved = match step {
            AdmissionStep::Receive => {
                let client = connection_of(ticket);
                let demand =
                    Demand { client, pool: Pool::Requests, size_bytes, waiting_bytes: size_bytes };
                self.pools.reserve(demand, || ticket)
            }
            AdmissionStep::TakeTurn => self.pools.reserve_turn(size_bytes, || ticket),
            AdmissionStep::Admit => admit(Urgency::Ordinary),
            AdmissionStep::AdmitUrgently => admit(Urgency::Urgent),
        };
        let decision = match reserved {
            Reserved::Granted(grant) => {
                request.grants.push(grant);
                AdmissionEvent::Granted
            }
            Reserved::Queued(place) => {
                request.place = Some(place);
                AdmissionEvent::Queued
            }
            Reserved::Rejected => AdmissionEvent::Rejected,
        };
        Some([AdmissionEvent::Demanded(step, size_bytes), decision])
    }

    fn grant_next(&mut self) -> Option<Ticket> {
        let (ticket, grant) = self.pools.grant_next()?;
        let request = self.requests.get_mut(&ticket).expect("an ended request has left its queue");
        request.place = None;
        request.grants.push(grant);
        Some(ticket)
    }
}

fn steps_of(request: &ClientRequest, size_bytes: usize) -> Vec<AdmissionStep> {
    if matches!(request, ClientRequest::Lease(LeaseRequest { renew: true, .. })) {
        return vec![AdmissionStep::AdmitUrgently];
    }
    let mut steps = vec![AdmissionStep::Admit];
    if is_large_write(size_bytes) {
        steps.push(AdmissionStep::TakeTurn);
    }
    if size_bytes > FRAME_BYTES {
        steps.push(AdmissionStep::Receive);
    }
    steps
}

impl World {
    fn admissions_of(&mut self, id: MemberId) -> Option<&mut Admissions> {
        let size_bytes = self.waiting_size_bytes?;
        let lanes = self.servers.lanes_mut(id)?;
        Some(lanes.admissions.get_or_insert_with(|| Admissions::new(size_bytes)))
    }

    /// Submits a request once it has its memory. Only clients wait, and only during the faults.
    pub(in crate::world) fn reserve_request(
        &mut self,
        id: MemberId,
        ticket: Ticket,
        request: ClientRequest,
        caller: Caller,
    ) {
        let is_client = caller.sender.is_some() || matches!(request, ClientRequest::Lease(_));
        if is_client
            && self.stage == Stage::Faults
            && self.is_pending(id, ticket)
            && let Some(pool_bytes) = self.waiting_size_bytes
            && let Some(admissions) = self.admissions_of(id)
        {
            let at = usize::try_from(ticket.0).unwrap_or_default() % NOMINAL_SIZES.len();
            let size_bytes =
                NOMINAL_SIZES[at].min(pool_bytes.saturating_sub(REQUEST_OVERHEAD_BYTES));
            let steps = steps_of(&request, size_bytes);
            let unsubmitted = Some((request, caller));
            let request =
                Request { size_bytes, steps, grants: Vec::new(), place: None, unsubmitted };
            admissions.requests.insert(ticket, request);
            self.advance_request(id, ticket);
        } else {
            self.submit_admitted(id, ticket, request, caller);
        }
    }

    fn advance_request(&mut self, id: MemberId, ticket: Ticket) {
        while let Some([demand, decision]) =
            self.admissions_of(id).and_then(|it| it.reserve(ticket))
        {
            self.report(&AdmissionReport(id, ticket, demand));
            self.report(&AdmissionReport(id, ticket, decision));
            match decision {
                AdmissionEvent::Queued => return self.resume_requests(id, ticket),
                AdmissionEvent::Rejected => {
                    let outcome = Outcome::Failed(Failure::Busy);
                    return self.end_request(id, Reply { ticket, outcome, index: Index::ZERO });
                }
                _ => {}
            }
        }
        let admitted = self.admissions_of(id).and_then(|it| it.requests.get_mut(&ticket));
        if let Some((request, caller)) = admitted.and_then(|it| it.unsubmitted.take()) {
            self.submit_admitted(id, ticket, request, caller);
        }
    }

    /// Frees the memory of a request that was answered or cancelled.
    pub(in crate::world) fn release_request(&mut self, id: MemberId, ticket: Ticket) {
        let Some(Admissions { pools, requests }) = self.admissions_of(id) else { return };
        let Some(request) = requests.remove(&ticket) else { return };
        if let Some(place) = request.place {
            pools.cancel(place);
        }
        request.grants.into_iter().for_each(|grant| pools.release(grant));
        self.report(&AdmissionReport(id, ticket, AdmissionEvent::Ended));
        self.resume_requests(id, ticket);
    }

    /// Resumes the queued requests that fit, after a change to the request `changed`.
    fn resume_requests(&mut self, id: MemberId, changed: Ticket) {
        while let Some(ticket) = self.admissions_of(id).and_then(Admissions::grant_next) {
            self.report(&AdmissionReport(id, ticket, AdmissionEvent::Granted));
            self.defer(move |world| world.advance_request(id, ticket));
        }
        self.report(&AdmissionReport(id, changed, AdmissionEvent::Settled));
    }
}
