//! Requests that a server's API layer sends to its own lanes, for workloads that run that layer's
//! policies.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Index, MemberId, Prng, Ticket};
use kvraft_kv::{Answer, AuthAnswer, AuthQuery, Login, Query, Request, Requester};
use kvraft_replica::{ClientRequest, Outcome, Replica, Reply, policy::Admission};

use crate::world::{Actor, Caller, World};

/// One run of a server. State in memory belongs to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Process {
    pub(super) id: MemberId,
    pub(super) incarnation: u64,
}

impl Process {
    /// The server's current process, unless it is down or paused.
    pub(super) fn of(world: &World, id: MemberId) -> Option<Self> {
        let server = world.servers.get(&id).filter(|it| it.is_up() && !it.paused)?;
        Some(Self { id, incarnation: server.incarnation })
    }

    /// Draws a server, and returns its process if that serves clients now.
    pub(super) fn draw(world: &mut World, prng: &mut Prng) -> Option<Self> {
        let id = *prng.pick(&world.servers_in_use())?;
        let process = Self::of(world, id)?;
        (world.admit(id) == Admission::Serve).then_some(process)
    }

    /// The process's lanes, unless it has ended.
    pub(super) fn replica(self, world: &World) -> Option<&Replica> {
        let lanes = world.servers.lanes(self.id)?;
        (world.servers[&self.id].incarnation == self.incarnation).then_some(&**lanes)
    }

    /// Proposes a write. `on_end` receives `None` after a timeout, and is not called if the process
    /// ends first.
    pub(super) fn propose<A: Actor>(
        self,
        world: &mut World,
        (request, by): (Request, Requester),
        on_end: impl FnOnce(&mut A, &mut World, Option<Reply>) + Send + 'static,
    ) {
        let Some(ticket) = self.ticket(world, on_end) else { return };
        let command = world.command(self.id, ticket, request, by).encode();
        world.submit(self.id, ticket, ClientRequest::Propose(command), Caller::default());
    }

    /// As [`Self::propose`], for a read.
    pub(super) fn read<A: Actor>(
        self,
        world: &mut World,
        (query, by): (Query, Requester),
        linearizable: bool,
        on_end: impl FnOnce(&mut A, &mut World, Option<Reply>) + Send + 'static,
    ) {
        let Some(ticket) = self.ticket(world, on_end) else { return };
        let query = Box::new(Query::OnBehalfOf { by, query: Box::new(query) });
        let request = ClientRequest::Query { query, linearizable };
        world.submit(self.id, ticket, request, Caller::default());
    }

    /// Reads a user's credentials, and the index at which they hold.
    pub(super) fn read_login<A: Actor>(
        self,
        world: &mut World,
        name: Bytes,
        linearizable: bool,
        on_end: impl FnOnce(&mut A, &mut World, Option<(Login, Index)>) + Send + 'static,
    ) {
        let query = (Query::Auth(AuthQuery::Login { name }), Requester::server());
        self.read(world, query, linearizable, |actor, world, reply| {
            let login = reply.and_then(|reply| match reply.outcome {
                Outcome::Answered(Ok(Answer::Auth { answer: AuthAnswer::Login(it), .. })) => {
                    Some((it, reply.index))
                }
                _ => None,
            });
            on_end(actor, world, login);
        });
    }

    fn ticket<A: Actor>(
        self,
        world: &mut World,
        on_end: impl FnOnce(&mut A, &mut World, Option<Reply>) + Send + 'static,
    ) -> Option<Ticket> {
        self.replica(world)?;
        Some(world.ticket(self.id, move |world, reply| {
            world.later(Duration::ZERO, move |actor, world| {
                if self.replica(world).is_some() {
                    on_end(actor, world, reply);
                }
            });
        }))
    }
}
