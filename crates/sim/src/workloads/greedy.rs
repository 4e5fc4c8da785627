//! Greedy clients, which send bursts of requests during the fault phase, and one light client,
//! which sends one small request at a time.
//!
//! Their requests change no key: they read, or write nothing, or put keys under a prefix whose
//! quota is zero.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{LeaseId, MemberId, Prng, Ticket};
use kvraft_kv::{
    Action as AuthAction, Compare, CompareTarget, PutRequest, Query, RangeRequest, Request,
    RequestOp, Requester, TxnRequest,
};
use kvraft_replica::{ClientRequest, policy::fairness::TICK_INTERVAL};

use crate::world::{Actor, Caller, Registration, Sender, Stage, World, as_server};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let greedy =
            Greedy { prng: world.root.fork("greedy clients"), burst_count: 0, light: None };
        (world.config.greedy_clients > 0).then(|| Box::new(greedy) as _)
    },
    ..Registration::EMPTY
};

/// The prefix whose quota allows no key.
const FULL_PREFIX: &str = "/greedy/full/";
const PREFIXES: [&str; 2] = ["/greedy/a/", FULL_PREFIX];

/// The quotas. The plan's clients never reach theirs, so those test only the accounting.
const QUOTAS: [(&str, u64); 4] =
    [(FULL_PREFIX, 0), ("k", u64::MAX), ("k1", u64::MAX), ("lock-", u64::MAX)];

/// The connection id of the light client. The greedy clients use the next higher ids.
const LIGHT_CONNECTION: u64 = 1 << 32;

/// The number of bursts in a run, and of requests per prefix in a burst.
const BURST_COUNT: u64 = 12;
const BURST_SIZE: u64 = 16;

const PAUSE_MAX: Duration = Duration::from_millis(500);

struct Greedy {
    prng: Prng,
    burst_count: u64,
    /// The light client's server, and its last request to that server.
    light: Option<(MemberId, Ticket)>,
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

impl Actor for Greedy {
    fn start(&mut self, world: &mut World) {
        world.later(TICK_INTERVAL, Self::send_light_request);
        world.later(world.config.election_timeout * 2, Self::send_bursts);
    }
}

impl Greedy {
    fn draw_server(&mut self, world: &World) -> Option<MemberId> {
        let mut servers = world.servers_in_use();
        servers.retain(|id| world.servers[id].is_up());
        self.prng.pick(&servers).copied()
    }

    fn send_bursts(&mut self, world: &mut World) {
        if world.stage > Stage::Faults || self.burst_count == BURST_COUNT {
            return;
        }
        if let Some(id) = self.draw_server(world) {
            set_quotas(world, id);
            let is_write = self.prng.chance(1, 2);
            for number in 1..=world.config.greedy_clients {
                let size_bytes = self.prng.one_of(&[1, 2000]);
                let drawn = Kind::draw(&mut self.prng, size_bytes);
                let kind = if is_write { Kind::Write { size_bytes } } else { drawn };
                send_burst(world, id, LIGHT_CONNECTION + number, kind);
            }
        }
        self.burst_count += 1;
        world.later(self.prng.duration(Duration::ZERO, PAUSE_MAX), Self::send_bursts);
    }

    /// Sends the light client's next request, unless its previous one is still pending. The client
    /// uses the same server for as long as that server is up.
    fn send_light_request(&mut self, world: &mut World) {
        if world.stage > Stage::Faults {
            return;
        }
        world.later(TICK_INTERVAL, Self::send_light_request);
        let is_pending = self.light.is_some_and(|(id, ticket)| world.is_pending(id, ticket));
        let last = self.light.map(|(id, _)| id).filter(|id| world.servers[id].is_up());
        let Some(id) = last.or_else(|| self.draw_server(world)) else { return };
        if is_pending {
            return;
        }
        let sender = Sender {
            connection: LIGHT_CONNECTION,
            prefix: PREFIXES[0],
            is_light: true,
            ..Sender::default()
        };
        self.light = Some((id, send_load(world, id, sender, Kind::draw(&mut self.prng, 1))));
    }
}

fn has_quota(world: &World, prefix: &str) -> bool {
    world.ledger.model.newest().quotas.contains_key(prefix.as_bytes())
}

fn set_quotas(world: &mut World, id: MemberId) {
    for (prefix, size_bytes_max) in QUOTAS {
        if !has_quota(world, prefix) {
            let ticket = world.ticket(id, |_, _| ());
            world.propose(
                id,
                ticket,
                Request::SetQuota { prefix: prefix.into(), size_bytes_max: Some(size_bytes_max) },
            );
        }
    }
}

/// Sends a burst of requests for each key prefix, and then the permission check that a lease
/// keep-alive needs.
fn send_burst(world: &mut World, id: MemberId, connection: u64, kind: Kind) {
    let sender = |prefix| Sender { connection, prefix, ..Sender::default() };
    for prefix in PREFIXES {
        (0..BURST_SIZE).for_each(|_| _ = send_load(world, id, sender(prefix), kind));
    }
    // A single check would count as a light flow, which never waits. So send enough of them to form
    // a heavy flow when they compete with the burst, which only local reads do.
    let competes = matches!(kind, Kind::Read { linearizable: false });
    for _ in 0..if competes { 2 * BURST_SIZE } else { 1 } {
        let query =
            Box::new(as_server(Query::CheckAccess(AuthAction::KeepAlive { lease: LeaseId(1) })));
        let ticket = world.ticket(id, |_, _| ());
        let caller = Caller { sender: Some(sender("")), operation: None };
        world.submit(id, ticket, ClientRequest::Query { query, linearizable: false }, caller);
    }
}

fn send_load(world: &mut World, id: MemberId, sender: Sender, kind: Kind) -> Ticket {
    let ticket = world.ticket(id, |_, _| ());
    let key = Bytes::from_static(sender.prefix.as_bytes());
    let request = match kind {
        Kind::Write { size_bytes } => {
            let is_full = sender.prefix == FULL_PREFIX && has_quota(world, FULL_PREFIX);
            let write = futile_write(key, vec![b'x'; size_bytes].into(), is_full, ticket);
            ClientRequest::Propose(world.command(id, ticket, write, Requester::server()).encode())
        }
        Kind::Read { linearizable } => {
            let query = as_server(Query::Range(RangeRequest { key, ..Default::default() }));
            ClientRequest::Query { query: Box::new(query), linearizable }
        }
    };
    world.submit(id, ticket, request, Caller { sender: Some(sender), operation: None });
    ticket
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
