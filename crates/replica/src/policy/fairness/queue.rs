//! Start-time fair queuing on two levels: between clients, and between the flows of a client
//! (Goyal, Vin, Cheng: "Start-time Fair Queuing", 1996).

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::Instant;

use super::{
    Backlog, Place,
    job::{Class, FlowId, Job, REQUEST_COST},
    load::Load,
};

/// The maximum number of flows per client. Further flows share [`OVERFLOW`].
pub(super) const FLOW_COUNT_MAX: usize = 1024;
const OVERFLOW: u64 = u64::MAX;

/// The order of service among the clients, or among the flows of one client.
///
/// Each client or flow has a tag (its virtual start time), which grows by the cost of its requests.
/// The one with the lowest tag is served first.
#[derive(Debug, Default)]
pub(super) struct FairOrder {
    /// The tag (virtual start time) of the client or flow that was served last.
    virtual_time: u64,
    /// The tag (virtual start time) and key of each client or flow that has queued requests.
    waiting: BTreeSet<(u64, u64)>,
}

impl FairOrder {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn first(&self) -> Option<u64> {
        self.waiting.first().map(|(_, key)| *key)
    }

    /// Adds a client or flow, without credit for the time in which it was idle. Its tag is at least
    /// one request's cost past the virtual time. If newcomers started at the virtual time itself, a
    /// steady supply of them would keep it from advancing and starve those already waiting.
    fn join(&mut self, key: u64, tag: &mut u64) {
        *tag = (*tag).max(self.virtual_time + REQUEST_COST);
        self.waiting.insert((*tag, key));
    }

    fn leave(&mut self, key: u64, tag: u64) {
        self.waiting.remove(&(tag, key));
    }

    fn charge(&mut self, key: u64, tag: &mut u64, cost: u64) {
        let was_waiting = self.waiting.remove(&(*tag, key));
        *tag += cost;
        if was_waiting {
            self.waiting.insert((*tag, key));
        }
    }

    /// Charges the client or flow at the head of the order for a request that starts.
    fn serve(&mut self, key: u64, tag: &mut u64, cost: u64, has_more: bool) {
        self.virtual_time = *tag;
        if !has_more {
            self.leave(key, *tag);
        }
        self.charge(key, tag, cost);
    }
}

/// A queued request.
#[derive(Debug)]
pub(super) struct Waiting<T> {
    pub(super) job: Job,
    pub(super) queued_at: Instant,
    pub(super) waiter: T,
}

#[derive(Debug)]
struct Flow<T> {
    load: Load,
    /// For each class, the flow's tag (virtual start time) and its queued requests by sequence
    /// number.
    queues: [(u64, BTreeMap<u64, Waiting<T>>); Class::COUNT],
}

impl<T> Default for Flow<T> {
    fn default() -> Self {
        Self { load: Load::default(), queues: Default::default() }
    }
}

/// The state of a flow after a new request was added to its load.
pub(super) struct Arrival {
    /// The key of the flow that the request belongs to.
    pub(super) flow: u64,
    pub(super) load: Load,
    /// Whether earlier requests of the same class are queued.
    pub(super) has_queued: bool,
}

/// A user or connection, and its flows.
#[derive(Debug)]
pub(super) struct Client<T> {
    pub(super) load: Load,
    /// The highest load among this client's flows. [`OVERFLOW`] is excluded, because it combines
    /// many flows.
    pub(super) heaviest_flow: u64,
    pub(super) queued_size_bytes: usize,
    flows: BTreeMap<u64, Flow<T>>,
    /// For each class, the client's tag (virtual start time) and the service order of its flows.
    orders: [(u64, FairOrder); Class::COUNT],
}

impl<T> Default for Client<T> {
    fn default() -> Self {
        Self {
            load: Load::default(),
            heaviest_flow: 0,
            queued_size_bytes: 0,
            flows: BTreeMap::new(),
            orders: Default::default(),
        }
    }
}

impl<T> Client<T> {
    pub(super) fn add_load(&mut self, key: u64, job: Job) -> Arrival {
        let has_room = self.flows.len() < FLOW_COUNT_MAX || self.flows.contains_key(&key);
        let key = if has_room { key } else { OVERFLOW };
        let flow = self.flows.entry(key).or_default();
        flow.load.add(job.cost);
        self.load.add(job.cost);
        let load = flow.load;
        let has_queued = !flow.queues[job.class as usize].1.is_empty();
        self.note_flow(key, load);
        Arrival { flow: key, load, has_queued }
    }

    pub(super) fn remove_load(&mut self, key: u64, estimate: u64, actual: u64) {
        let flow = self.flows.get_mut(&key).expect("a flow with load is known");
        flow.load.remove(estimate, actual);
        self.load.remove(estimate, actual);
        let load = flow.load;
        self.note_flow(key, load);
    }

    fn note_flow(&mut self, key: u64, load: Load) {
        if key != OVERFLOW {
            self.heaviest_flow = self.heaviest_flow.max(load.recent());
        }
    }

    /// Begins a new period, and forgets idle flows. Returns false if the client is idle.
    pub(super) fn begin_period(&mut self) -> bool {
        self.flows.retain(|_, flow| flow.load.begin_period());
        let loads = self.flows.range(..OVERFLOW).map(|(_, flow)| flow.load.recent());
        self.heaviest_flow = loads.max().unwrap_or(0);
        self.load.begin_period()
    }

    /// The lowest load among this client's light flows, or the client's total load if no flow is
    /// light.
    pub(super) fn lightest(&self, cost_min: u64) -> u64 {
        let light = |flow: &Flow<T>| flow.load.if_light(self.heaviest_flow, cost_min);
        self.flows.values().filter_map(light).min().unwrap_or_else(|| self.load.recent())
    }

    /// Queues a request. `clients` is the order of the clients in its class.
    pub(super) fn push(&mut self, clients: &mut FairOrder, place: Place, waiting: Waiting<T>) {
        let (client_tag, flows) = &mut self.orders[place.class as usize];
        let flow = self.flows.get_mut(&place.flow.flow).expect("a flow with load is known");
        let (flow_tag, queue) = &mut flow.queues[place.class as usize];
        if flows.is_empty() {
            clients.join(place.flow.client, client_tag);
        }
        if queue.is_empty() {
            flows.join(place.flow.flow, flow_tag);
        }
        self.queued_size_bytes += waiting.job.size_bytes;
        queue.insert(place.number, waiting);
    }

    /// The request that [`Client::pop`] would return.
    pub(super) fn peek(&self, class: Class) -> &Waiting<T> {
        let (_, flows) = &self.orders[class as usize];
        let key = flows.first().expect("a waiting client has a waiting flow");
        let (_, queue) = &self.flows[&key].queues[class as usize];
        queue.values().next().expect("a waiting flow has a request")
    }

    /// Dequeues this client's next request. `client` is this client's key, and must be at the head
    /// of `clients`.
    pub(super) fn pop(
        &mut self,
        clients: &mut FairOrder,
        client: u64,
        class: Class,
    ) -> (FlowId, Waiting<T>) {
        let (client_tag, flows) = &mut self.orders[class as usize];
        let key = flows.first().expect("a waiting client has a waiting flow");
        let flow = self.flows.get_mut(&key).expect("a flow with load is known");
        let (flow_tag, queue) = &mut flow.queues[class as usize];
        let (_, waiting) = queue.pop_first().expect("a waiting flow has a request");
        flows.serve(key, flow_tag, waiting.job.cost, !queue.is_empty());
        clients.serve(client, client_tag, waiting.job.cost, !flows.is_empty());
        self.queued_size_bytes -= waiting.job.size_bytes;
        (FlowId { client, flow: key }, waiting)
    }

    pub(super) fn remove(&mut self, clients: &mut FairOrder, place: Place) -> Option<Waiting<T>> {
        let (client_tag, flows) = &mut self.orders[place.class as usize];
        let flow = self.flows.get_mut(&place.flow.flow)?;
        let (flow_tag, queue) = &mut flow.queues[place.class as usize];
        let waiting = queue.remove(&place.number)?;
        if queue.is_empty() {
            flows.leave(place.flow.flow, *flow_tag);
        }
        if flows.is_empty() {
            clients.leave(place.flow.client, *client_tag);
        }
        self.queued_size_bytes -= waiting.job.size_bytes;
        Some(waiting)
    }

    /// Charges the client and one of its flows for additional cost.
    pub(super) fn charge(&mut self, clients: &mut FairOrder, id: FlowId, class: Class, cost: u64) {
        let (client_tag, flows) = &mut self.orders[class as usize];
        let flow = self.flows.get_mut(&id.flow).expect("a flow with load is known");
        flows.charge(id.flow, &mut flow.queues[class as usize].0, cost);
        clients.charge(id.client, client_tag, cost);
    }

    pub(super) fn backlogs(&self) -> impl Iterator<Item = Backlog<'_, T>> {
        let queues = self.flows.values().flat_map(|flow| Class::ALL.into_iter().zip(&flow.queues));
        queues.filter_map(|(class, (_, queue))| {
            let (_, oldest) = queue.first_key_value()?;
            Some(Backlog { class, count: queue.len(), oldest: &oldest.waiter })
        })
    }
}
