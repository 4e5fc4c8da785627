//! Carries a lagging follower's [access checks](kvraft_replica::policy::delegation) to its leader.
//!
//! Unlike in production, a lost frame is not resent. The check then fails.

use bytes::Bytes;
use kvraft_base::{Index, LeaseId, MemberId};
use kvraft_kv::{Answer, AuthAnswer, Query, RequestError, Requester};
use kvraft_replica::{
    ClientRequest, Outcome,
    policy::{
        Admission,
        delegation::{AccessFrame, AccessRequest, AccessResponse},
    },
};

use super::requests::Caller;
use crate::{network::Endpoint, types::Counter, world::World};

/// The user whose token carries an auth revision.
const JWT_USER: &str = "u1";

/// Reports the response that a follower has received from its leader.
#[derive(Debug)]
pub(crate) struct DelegatedCheck {
    pub(crate) request: AccessRequest,
    /// The end of the committed log when the follower sent the request.
    pub(crate) floor: Index,
    pub(crate) response: AccessResponse,
}

impl World {
    /// Checks a client's access on its server, or on the leader if that server lags. `on_end`
    /// receives `None` if neither can decide.
    pub(super) fn check_access(
        &mut self,
        id: MemberId,
        user: Option<Bytes>,
        lease: Option<LeaseId>,
        on_end: impl FnOnce(&mut Self, Option<Result<(), RequestError>>) + Send + 'static,
    ) {
        let by = user.clone().map_or_else(Requester::server, |user| self.identity(id, user));
        let mut request = AccessRequest { by, lease };
        if let Some(leader) = self.gate_of(id).and_then(|gate| gate.delegate()) {
            // A simple token or a certificate claims the leader's current auth revision.
            if let Some(user) = user.filter(|user| user != JWT_USER) {
                request.by = Requester { user, auth_revision: u64::MAX };
            }
            self.ask_leader((id, leader), request, move |world, response| {
                let gate = world.gate_of(id);
                let response =
                    response.filter(|it| gate.is_some_and(|gate| gate.accepts(it.login.status)));
                world.counts.add_if(Counter::LeaseCheckDelegated, response.is_some());
                on_end(world, response.map(|response| response.verdict));
            });
        } else if self.admit(id) != Admission::Serve {
            on_end(self, None);
        } else if request.by == Requester::server() || !self.config.accounts {
            on_end(self, Some(Ok(())));
        } else {
            self.query_on(id, request.access_query(), false, |world, answer| {
                on_end(world, answer.map(|answer| answer.map(drop)));
            });
        }
    }

    /// Has `leader` check a request of the server `id`. `on_end` is called exactly once, with
    /// `None` if that server's current process gets no response.
    pub(super) fn ask_leader(
        &mut self,
        (id, leader): (MemberId, MemberId),
        request: AccessRequest,
        on_end: impl FnOnce(&mut Self, Option<AccessResponse>) + Send + 'static,
    ) {
        let incarnation = self.servers[&id].incarnation;
        let floor = self.ledger.end();
        let frame = AccessFrame::Request(0, request.clone());
        let respond = move |world: &mut Self, response: Option<AccessResponse>| {
            let Some(response) = response else { return on_end(world, None) };
            world.carry((leader, id), &AccessFrame::Response(0, response), move |world, frame| {
                let is_same_process = world.servers[&id].incarnation == incarnation;
                match frame {
                    Some(AccessFrame::Response(_, response)) if is_same_process => {
                        world.report(&DelegatedCheck {
                            request,
                            floor,
                            response: response.clone(),
                        });
                        on_end(world, Some(response));
                    }
                    _ => on_end(world, None),
                }
            });
        };
        self.carry((id, leader), &frame, move |world, frame| match frame {
            Some(AccessFrame::Request(_, request)) => world.check_on(leader, request, respond),
            _ => respond(world, None),
        });
    }

    /// Sends a frame. `on_end` receives `None` if it is lost, or if its receiver does not run.
    fn carry(
        &mut self,
        (from, to): (MemberId, MemberId),
        frame: &AccessFrame,
        on_end: impl FnOnce(&mut Self, Option<AccessFrame>) + Send + 'static,
    ) {
        let bytes = frame.encode();
        let delay = self.send(Endpoint::Server(from), Endpoint::Server(to));
        self.after(delay.unwrap_or_default(), move |world| {
            let is_read = delay.is_some() && world.is_reading(to);
            let frame = AccessFrame::decode(bytes).expect("a server sends valid frames");
            on_end(world, is_read.then_some(frame));
        });
    }

    fn is_reading(&self, id: MemberId) -> bool {
        self.servers.get(&id).is_some_and(|server| server.is_up() && !server.paused)
    }

    fn check_on(
        &mut self,
        leader: MemberId,
        request: AccessRequest,
        on_end: impl FnOnce(&mut Self, Option<AccessResponse>) + Send + 'static,
    ) {
        self.query_on(leader, request.login_query(), true, move |world, answer| {
            let Some(Ok(Answer::Auth { answer: AuthAnswer::Login(login), .. })) = answer else {
                return on_end(world, None);
            };
            world.query_on(leader, request.access_query(), false, |world, access| {
                on_end(world, access.and_then(|access| AccessResponse::new(login, access)));
            });
        });
    }

    fn query_on(
        &mut self,
        id: MemberId,
        query: Query,
        linearizable: bool,
        on_end: impl FnOnce(&mut Self, Option<Result<Answer, RequestError>>) + Send + 'static,
    ) {
        if !self.is_reading(id) {
            return on_end(self, None);
        }
        let ticket = self.ticket(id, |world, reply| match reply.map(|reply| reply.outcome) {
            Some(Outcome::Answered(answer)) => on_end(world, Some(answer)),
            _ => on_end(world, None),
        });
        let request = ClientRequest::Query { query: Box::new(query), linearizable };
        self.submit(id, ticket, request, Caller::default());
    }
}
