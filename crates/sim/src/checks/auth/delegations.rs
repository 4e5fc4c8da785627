//! Compares each access check that a follower delegates to its leader with the model.
//!
//! Invariant: the credentials and the verdict hold at some index that was the end of the committed
//! log during the check. For an admission, this is one index.

use kvraft_base::Index;
use kvraft_kv::{Action, Answer, AuthAnswer, AuthQuery, Query, RequestError, Requester};

use crate::{
    model::State,
    types::{Counter, Rule},
    wording::plain,
    world::{DelegatedCheck, Findings, Notice, Observer, World},
};

pub(crate) struct Delegations;

impl Observer for Delegations {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let Some(DelegatedCheck { request, floor, response }) = notice.report() else { return };
        let model = &world.ledger.model;
        // The request can build these queries too, but that code is under test.
        let action = request.lease.map_or(Action::Any, |lease| Action::KeepAlive { lease });
        let access = on_behalf_of(request.by.clone(), Query::CheckAccess(action));
        let name = request.by.user.clone();
        let login = on_behalf_of(Requester::server(), Query::Auth(AuthQuery::Login { name }));
        let has_verdict =
            |state: &State| model.answer(state, &access).map(drop) == response.verdict;
        let has_login = |state: &State| match model.answer(state, &login) {
            Ok(Answer::Auth { answer: AuthAnswer::Login(expected), .. }) => {
                expected == response.login
            }
            _ => false,
        };
        let lacks_permission = response.verdict == Err(RequestError::PermissionDenied);
        out.counts
            .add_if(Counter::DelegatedKeepAliveDenied, request.lease.is_some() && lacks_permission);
        let mut states =
            (floor.0..=world.ledger.end().0).filter_map(|index| model.at(Index(index)));
        let is_right =
            if out.counts.add_if(Counter::DelegatedCheckDenied, response.verdict.is_err()) {
                states.clone().any(has_login) && states.any(has_verdict)
            } else {
                states.any(|state| has_login(state) && has_verdict(state))
            };
        if !is_right {
            let detail = format!(
                "a leader answers {} with {}, which matches no state since entry {floor}",
                plain(request),
                plain(response)
            );
            out.fail(Rule::ResponsesMatchTheModel, detail);
        }
    }
}

fn on_behalf_of(by: Requester, query: Query) -> Query {
    Query::OnBehalfOf { by, query: Box::new(query) }
}
