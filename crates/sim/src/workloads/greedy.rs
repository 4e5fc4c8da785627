//! Greedy clients, which send bursts of requests during the fault phase, and one light client,
//! which sends one small request at a time.
//!
//! Their requests are not in the history, because they change no key: they read, or write nothing,
//! or put keys under a prefix whose quota is zero.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{LeaseId, MemberId, Prng, Ticket};
use kvraft_kv::{
    Action, Compare, CompareTarget, PutRequest, Query, RangeRequest, Request, RequestOp, TxnRequest,
};
use kvraft_replica::{
    ClientRequest,
    policy::fairness::{TICK_INTERVAL, key_of_write},
};

use crate::{
    checks::{
        fair_shares::Sender,
        prefix_quotas::{FULL_PREFIX, LiveRecords},
    },
    types::violation::Check,
    workloads::clients::operations::as_server,
    world::{Event, World, scheduling::Scheduling, server::Waiter},
};

/// The keys of these clients start with this. It sorts outside the other clients' ranges.
const ROOT: &str = "/greedy/";
const PREFIXES: [&str; 2] = ["/greedy/a/", FULL_PREFIX];

/// The connection id of the light client. The greedy clients use the next higher ids.
const LIGHT_CONNECTION: u64 = 1 << 32;

/// The number of bursts in a run, and of requests per prefix in a burst.
const BURST_COUNT: u64 = 12;
const BURST_SIZE: u64 = 16;

const PAUSE_MAX: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
pub(crate) enum LoadEvent {
    /// The greedy clients send a burst each.
    Burst,
    /// The schedulers tick, and the light client may send a request.
    Tick,
    /// A peer scheduler's load report arrives. `has_light` is true if that peer has a light client.
    /// Only the checks see this field; the receiving scheduler does not.
    Report { from: MemberId, to: MemberId, load: u64, has_light: bool },
}

/// The greedy clients, and the servers' schedulers.
#[derive(Debug)]
pub(crate) struct Greedy {
    prng: Prng,
    burst_count: u64,
    /// The light client's server, and its last request to that server.
    light: Option<(MemberId, Ticket)>,
    pub(crate) schedulers: BTreeMap<MemberId, Scheduling>,
    pub(crate) live: LiveRecords,
}

impl Greedy {
    pub(crate) fn new(root: &Prng) -> Self {
        let (schedulers, live) = Default::default();
        Self { prng: root.fork("greedy clients"), burst_count: 0, light: None, schedulers, live }
    }
}

/// Whether a command comes from a greedy or light client, or sets a quota.
pub(crate) fn is_load(request: &Request) -> bool {
    let is_own = |key: &Bytes| key.starts_with(ROOT.as_bytes());
    matches!(request, Request::SetQuota { .. }) || key_of_write(request).is_some_and(is_own)
}

/// The kind of a client's requests.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Write { size_bytes: usize },
    Read { linearizable: bool },
}

impl Kind {
    fn draw(prng: &mut Prng, size_bytes: usize) -> Self {
        let [linearizable, local] = [true, false].map(|linearizable| Self::Read { linearizable });
        prng.one_of(&[Self::Write { size_bytes }, Self::Write { size_bytes }, linearizable, local])
    }
}

impl World {
    pub(crate) fn start_greedy_clients(&mut self) {
        if self.greedy.is_some() {
            self.after(TICK_INTERVAL, Event::Load(LoadEvent::Tick));
            self.after(self.config.election_timeout * 2, Event::Load(LoadEvent::Burst));
        }
    }

    pub(crate) fn on_load_event(&mut self, event: LoadEvent) {
        match event {
            LoadEvent::Burst => self.send_bursts(),
            LoadEvent::Tick => {
                self.send_light_request();
                self.tick_schedulers();
                self.check_prefix_quotas();
                self.after(TICK_INTERVAL, Event::Load(LoadEvent::Tick));
            }
            LoadEvent::Report { from, to, load, has_light } => {
                self.on_load_report(from, to, load, has_light);
            }
        }
    }

    /// Returns a fresh random generator for the next request or burst, and a random running server
    /// to send it to. Returns `None` after the fault phase.
    fn draw_target(&mut self) -> Option<(Prng, Option<MemberId>)> {
        let mut servers = self.servers_in_use();
        servers.retain(|id| self.servers[id].is_up());
        let greedy = self.greedy.as_mut().filter(|_| !self.second_phase.has_begun())?;
        let mut prng = Prng::new(greedy.prng.next_u64());
        let server = prng.pick(&servers).copied();
        Some((prng, server))
    }

    fn send_bursts(&mut self) {
        let Some((mut prng, server)) = self.draw_target() else { return };
        if let Some(id) = server {
            self.set_prefix_quotas(id);
            let is_write = prng.chance(1, 2);
            for number in 1..=self.config.greedy_clients {
                let size_bytes = prng.one_of(&[1, 2000]);
                let drawn = Kind::draw(&mut prng, size_bytes);
                let kind = if is_write { Kind::Write { size_bytes } } else { drawn };
                self.send_burst(id, LIGHT_CONNECTION + number, kind);
            }
        }
        let greedy = self.greedy.as_mut().expect("this run has greedy clients");
        greedy.burst_count += 1;
        if greedy.burst_count < BURST_COUNT {
            self.after(prng.duration(Duration::ZERO, PAUSE_MAX), Event::Load(LoadEvent::Burst));
        }
    }

    /// Sends a burst of requests for each key prefix. Then sends the permission check that a lease
    /// keep-alive needs, and verifies that it is not queued behind the burst.
    fn send_burst(&mut self, id: MemberId, connection: u64, kind: Kind) {
        let sender = |prefix| Sender { connection, prefix, ..Sender::default() };
        for prefix in PREFIXES {
            (0..BURST_SIZE).for_each(|_| _ = self.send_load(id, sender(prefix), kind));
        }
        // A single check would count as a light flow, which never waits. So send enough of them to
        // form a heavy flow when they compete with the burst, which only local reads do.
        let competes = matches!(kind, Kind::Read { linearizable: false });
        for _ in 0..if competes { 2 * BURST_SIZE } else { 1 } {
            self.send_keep_alive(id, sender(""));
        }
    }

    fn send_keep_alive(&mut self, id: MemberId, sender: Sender) {
        let query =
            Box::new(as_server(Query::CheckAccess(Action::KeepAlive { lease: LeaseId(1) })));
        let ticket = self.server(id).ticket(Waiter::Administrator);
        self.schedule_edge_timeout(id, self.servers[&id].incarnation, ticket);
        let request = ClientRequest::Query { query, linearizable: false };
        if !self.schedule_request(id, ticket, sender, request) {
            let detail = format!("server {id}: a keep-alive waits behind other requests");
            self.checks.fail(Check::LightClientsDoNotWait, detail);
        }
    }

    /// Sends the light client's next request, unless its previous one is still pending. The client
    /// uses the same server for as long as that server is up.
    fn send_light_request(&mut self) {
        let Some((mut prng, Some(drawn))) = self.draw_target() else { return };
        let last = self.greedy.as_ref().and_then(|greedy| greedy.light);
        if last.is_some_and(|(id, ticket)| self.servers[&id].tickets.contains_key(&ticket)) {
            return;
        }
        let id = last.map(|(id, _)| id).filter(|id| self.servers[id].is_up()).unwrap_or(drawn);
        let (connection, prefix) = (LIGHT_CONNECTION, PREFIXES[0]);
        let sender = Sender { connection, prefix, is_light: true, ..Sender::default() };
        let ticket = self.send_load(id, sender, Kind::draw(&mut prng, 1));
        self.greedy.as_mut().expect("this run has greedy clients").light = Some((id, ticket));
    }

    fn send_load(&mut self, id: MemberId, sender: Sender, kind: Kind) -> Ticket {
        let ticket = self.server(id).ticket(Waiter::Administrator);
        let key = Bytes::from_static(sender.prefix.as_bytes());
        let request = match kind {
            Kind::Write { size_bytes } => {
                let value = Bytes::from(vec![b'x'; size_bytes]);
                let is_full = sender.prefix == FULL_PREFIX && self.has_full_prefix(id);
                self.own_proposal(id, ticket, futile_write(key, value, is_full, ticket))
            }
            Kind::Read { linearizable } => {
                let query = as_server(Query::Range(RangeRequest { key, ..Default::default() }));
                ClientRequest::Query { query: Box::new(query), linearizable }
            }
        };
        self.schedule_edge_timeout(id, self.servers[&id].incarnation, ticket);
        self.schedule_request(id, ticket, sender, request);
        ticket
    }
}

/// A write that changes nothing: a put or a transaction that exceeds its quota if the key's prefix
/// `is_full`, and otherwise a transaction without operations.
fn futile_write(key: Bytes, value: Bytes, is_full: bool, ticket: Ticket) -> Request {
    if !is_full {
        let compare = Compare { key, target: CompareTarget::Value(value), ..Compare::default() };
        return Request::Txn(TxnRequest { compare: vec![compare], ..TxnRequest::default() });
    }
    let put = PutRequest { key, value, ..PutRequest::default() };
    if ticket.0.is_multiple_of(2) {
        return Request::Put(put);
    }
    Request::Txn(TxnRequest { success: vec![RequestOp::Put(put)], ..TxnRequest::default() })
}
