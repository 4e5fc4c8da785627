//! A busy client that sends everything that the API offers.
//!
//! Each `api` line is one request. It is sent at its time, or as soon as one of the client's
//! connections is free, so requests that an outage has delayed arrive in a burst. A request that
//! certainly had no effect is sent again to another server. The checks compare each response with
//! the model, so the client keeps no history.
//!
//! A `burst` line goes to the server that a `prolong` line holds. It has its own connection, and is
//! not sent again.

mod draw;
mod scan;
mod syntax;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, OpId, Prng};
use kvraft_kv::{Answer, Query, RangeResponse, Response, SessionOp};
use kvraft_replica::{Failure, Outcome};

use self::syntax::{Context, Planned, Sequel};
use super::{count_response, endpoints};
use crate::{
    model::Model,
    plan::{
        Milestone,
        directive::{self, ApiRequest, Burst},
    },
    trace::digest,
    types::Counter,
    world::{Actor, Call, CallRequest, Draw, Purpose, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| Api::new(world).map(|it| Box::new(it) as _),
    draw: Some(Draw::of::<directive::Api>(draw::draw)),
};

/// Checks the syntax of a request.
pub(super) fn validate(request: &ApiRequest) -> Result<(), String> {
    syntax::parse(request, &Context { revision: 0, model: &Model::default(), next_op: None })
        .map(drop)
}

/// The number of connections, each with one request at a time.
const CONNECTION_COUNT: u64 = 6;

/// A list is abandoned after this many pages.
const PAGE_COUNT_MAX: u64 = 6;

/// After a response, a connection moves to another server with a probability of one in this many.
const MOVE_ONE_IN: u64 = 16;

#[derive(Clone, Copy, Debug)]
struct Connection {
    client: u64,
    server: MemberId,
    is_for_burst: bool,
}

struct Api {
    /// The unsent lines, in the order of their times.
    lines: VecDeque<directive::Api>,
    /// The unsent `burst` lines.
    bursts: Vec<Burst>,
    prolong_count: u64,
    /// The `burst` lines whose event has occurred, and whose time has not come.
    delayed_count: usize,
    idle: Vec<Connection>,
    is_timer_set: bool,
    /// The newest revision in any response.
    revision: i64,
    /// The next operation in the session that the client opened last.
    next_op: Option<SessionOp>,
    /// How often each request has been sent, by its digest.
    sent_counts: BTreeMap<u64, u64>,
}

impl Actor for Api {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match signal {
            Signal::Stage(Stage::Faults) => self.send_due(world),
            Signal::Milestone(id, Milestone::Prolong) => self.send_burst(world, *id),
            Signal::Stage(Stage::Quorum) => {
                let count = std::mem::take(&mut self.lines).len();
                let note =
                    || format!("{count} `api` requests were not sent before the first phase ended");
                world.notes.set(("api", 0), (count > 0).then(note));
                let count = self.bursts.len() + self.delayed_count;
                let note = || format!("{count} `burst` requests were not sent in the first phase");
                world.notes.set(("burst", 0), (count > 0).then(note));
            }
            _ => {}
        }
    }

    fn awaits(&self, world: &World) -> Option<&'static str> {
        let is_due = world.stage == Stage::Recovery && (self.idle.len() as u64) < CONNECTION_COUNT;
        is_due.then_some("an `api` request does not end")
    }
}

impl Api {
    fn new(world: &World) -> Option<Self> {
        let mut lines: Vec<directive::Api> = world.plan.all().cloned().collect();
        lines.sort_by_key(|line| line.at);
        let connect = |number| Connection {
            client: endpoints::API + number,
            server: MemberId(1 + number % world.config.servers),
            is_for_burst: false,
        };
        let idle = (0..CONNECTION_COUNT).map(connect).collect();
        let bursts: Vec<Burst> = world.plan.all().cloned().collect();
        (!lines.is_empty() || !bursts.is_empty()).then(|| Self {
            bursts,
            prolong_count: 0,
            delayed_count: 0,
            lines: lines.into(),
            idle,
            is_timer_set: false,
            revision: 1,
            next_op: None,
            sent_counts: BTreeMap::new(),
        })
    }

    fn send_due(&mut self, world: &mut World) {
        while !self.idle.is_empty()
            && let Some(line) = self.lines.front()
        {
            if let Some(delay) =
                line.at.checked_sub(world.now.since(Instant::ZERO)).filter(|it| !it.is_zero())
            {
                if !std::mem::replace(&mut self.is_timer_set, true) {
                    world.later(delay, |it: &mut Self, world| {
                        it.is_timer_set = false;
                        it.send_due(world);
                    });
                }
                return;
            }
            let request = self.lines.pop_front().expect("a line is due").request;
            let planned = self.prepare(world, &request);
            let text = format!("{} {}", request.user, request.text);
            let connection = self.take_connection(digest(text.as_bytes()));
            Self::send(world, connection, planned, 1);
        }
    }

    fn send_burst(&mut self, world: &mut World, server: MemberId) {
        self.prolong_count += 1;
        let connection =
            Connection { client: endpoints::API + CONNECTION_COUNT, server, is_for_burst: true };
        for burst in self.bursts.extract_if(.., |burst| burst.number == self.prolong_count) {
            self.delayed_count += 1;
            world.later(burst.delay, move |api: &mut Self, world| {
                api.delayed_count -= 1;
                if world.stage == Stage::Faults {
                    let planned = api.prepare(world, &burst.request);
                    Self::send(world, connection, planned, 1);
                }
            });
        }
    }

    /// Builds a line's request from the current revision and session.
    fn prepare(&mut self, world: &World, request: &ApiRequest) -> Planned {
        let context =
            Context { revision: self.revision, model: &world.ledger.model, next_op: self.next_op };
        let planned = syntax::parse(request, &context).expect("the plan was validated");
        if let (Sequel::Repeat, Some(next)) = (&planned.sequel, &mut self.next_op) {
            // This may acknowledge a delayed operation, which must then be rejected.
            next.acked = OpId(next.op.0.saturating_sub(2));
            next.op = OpId(next.op.0 + 1);
        }
        planned
    }

    /// Selects an idle connection by the request's digest, so that removing a line does not move
    /// all later requests to other servers. Equal requests use the connections in turn.
    fn take_connection(&mut self, request: u64) -> Connection {
        let count = self.sent_counts.entry(request).or_default();
        *count += 1;
        let client = endpoints::API + request.wrapping_add(*count) % CONNECTION_COUNT;
        let place = self.idle.iter().position(|it| it.client == client);
        self.idle.remove(place.unwrap_or(0))
    }

    fn send(world: &mut World, connection: Connection, planned: Planned, page: u64) {
        let Connection { client, server, is_for_burst } = connection;
        let user = planned.user.clone();
        let ask = planned.ask.clone();
        // A burst must outlast the hold, and the recovery from a second fault.
        let timeout = if is_for_burst {
            world.config.request_time_max()
        } else {
            world.config.election_timeout
        };
        world.call(
            Call { client, server, user, ask, timeout },
            move |it: &mut Self, world, outcome| {
                it.on_end(world, connection, (planned, page), outcome);
            },
        );
    }

    fn on_end(
        &mut self,
        world: &mut World,
        mut connection: Connection,
        (mut planned, page): (Planned, u64),
        outcome: Option<Outcome>,
    ) {
        let mut prng = Prng::new(world.prng(Purpose::Client(connection.client)).next_u64());
        let is_served =
            matches!(outcome, Some(Outcome::Done(_) | Outcome::Answered(_) | Outcome::Lease(_)));
        if !is_served || prng.chance(1, MOVE_ONE_IN) {
            connection.server =
                prng.pick(&world.servers_in_use()).copied().unwrap_or(connection.server);
        }
        outcome.iter().for_each(|outcome| count_response(world, outcome));
        match outcome {
            _ if world.stage > Stage::Faults => {}
            Some(Outcome::Failed(Failure::NoRoom | Failure::TooLarge)) => {}
            Some(Outcome::Failed(_)) if !connection.is_for_burst => {
                let pause = prng.duration(Duration::ZERO, world.config.election_timeout / 2);
                return world
                    .after(pause, move |world| Self::send(world, connection, planned, page));
            }
            Some(Outcome::Done(Ok(response))) => {
                self.revision = self.revision.max(response.revision().0);
                if let Response::SessionOpened { client, .. } = response {
                    self.next_op = Some(SessionOp { client, op: OpId(1), acked: OpId(0) });
                }
            }
            Some(Outcome::Answered(Ok(Answer::Range(range)))) => {
                if let Some(ask) = next_page(world, &mut planned, range)
                    && page < PAGE_COUNT_MAX
                {
                    world.counts.add(Counter::NextPageRequested, 1);
                    return Self::send(world, connection, Planned { ask, ..planned }, page + 1);
                }
            }
            _ => {}
        }
        if matches!(planned.sequel, Sequel::Repeat) && world.stage == Stage::Faults {
            // After a pause, the stored result may have to be read from the table.
            let pause = prng.duration(Duration::ZERO, world.config.election_timeout);
            planned.sequel = Sequel::None;
            return world.after(pause, move |world| Self::send(world, connection, planned, page));
        }
        if !connection.is_for_burst {
            self.idle.push(connection);
            self.send_due(world);
        }
    }
}

/// The request that continues a range, if any.
fn next_page(world: &World, planned: &mut Planned, range: RangeResponse) -> Option<CallRequest> {
    match (&mut planned.sequel, &mut planned.ask) {
        (Sequel::NextPart(scan), _) => scan.on_part(world, range),
        (
            Sequel::NextPage,
            CallRequest::Read { query: Query::Range(next) | Query::RangePage(next), .. },
        ) if range.more => {
            next.key = [&range.kvs.last()?.key[..], b"\0"].concat().into();
            next.revision = if next.revision.0 == 0 { range.revision } else { next.revision };
            Some(planned.ask.clone())
        }
        _ => None,
    }
}
