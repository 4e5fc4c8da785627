//! A final client that sends a write and a read to every server after all faults are repaired.
//!
//! The plan's clients eventually give up, as real ones do. Without this client, a cluster that
//! elects and replicates but serves no requests would pass.
//!
//! Not covered: clusters with users, who may have lost their permissions. In runs with a table
//! quota, the client only reads.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_history::{Action, HistoryEvent, OpName, Outcome, words::describe_operation};

use crate::plan::{ClientPlan, Intent, Plan, PlannedOperation};
use crate::{
    checks::history::operation_of,
    types::violation::{Check, Violation},
    workloads::clients::client::Client,
    world::{Event, World},
};

/// The number of attempts per operation. Many may fail in a row: on a lossy network, up to one in
/// three forwarded requests is lost.
const ATTEMPT_COUNT: u32 = 9;

/// The minimum timeout of the first attempt. It doubles with each retry.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(500);

/// The final client's id: one more than the highest client id in the plan.
pub(crate) fn number(plan: &Plan) -> u64 {
    1 + plan.clients().iter().map(|client| client.id).max().unwrap_or_default()
}

impl World {
    /// Queues the final client's requests for the server whose id follows `after`. Returns `None`
    /// if no server is left.
    pub(crate) fn probe_next_server(&mut self, after: Option<MemberId>) -> Option<MemberId> {
        let servers = if self.config.accounts { Vec::new() } else { self.members_in_use() };
        let server = servers.into_iter().find(|id| after < Some(*id))?;
        let id = number(&self.plan);
        if !self.clients.contains_key(&id) {
            let client = self.new_final_client(id);
            self.clients.insert(id, client);
        }
        let key = Bytes::from_static(b"last");
        let mut wanted = vec![Intent::get(key.clone())];
        if self.config.quota == 0 {
            let value = format!("s{server}").into();
            wanted.insert(0, Intent::One(Action::Put { key, value }));
        }
        let client = self.clients.get_mut(&id).expect("the client was created above");
        client.redirect_to(server);
        client.ask(wanted.into_iter().map(|intent| PlannedOperation::new(Duration::ZERO, intent)));
        self.after(Duration::ZERO, Event::ClientWake { client: id });
        Some(server)
    }

    fn new_final_client(&self, id: u64) -> Client {
        let attempt_timeout = (self.config.election_timeout * 2).max(ATTEMPT_TIME_MIN);
        let plan = ClientPlan {
            is_pinned: true,
            session: (self.config.quota == 0).then_some(Duration::from_secs(3_600)),
            attempt_timeout,
            operation_timeout: attempt_timeout * ((1 << ATTEMPT_COUNT) - 1),
            ..ClientPlan::plain(id)
        };
        Client::new(&plan, self.config.servers, id).expect("the default client plan is valid")
    }

    /// Fails if a server did not serve the final client. The failed operation is recorded in
    /// `evidence.blamed`.
    pub(crate) fn check_service(&mut self, server: MemberId) -> Result<(), Violation> {
        let id = number(&self.plan);
        let refused = self.evidence.history.events().iter().find_map(|event| match event {
            HistoryEvent::Completed {
                name: name @ OpName { client, .. },
                outcome: Outcome::Failed(why) | Outcome::Unknown(why),
                ..
            } if *client == id => Some((*name, why.clone())),
            _ => None,
        });
        let Some((name, why)) = refused else { return Ok(()) };
        let what = operation_of(&self.evidence, name).map(describe_operation).unwrap_or_default();
        self.evidence.blamed = vec![name];
        let detail = format!("healthy server {server} failed a request: {what}: {why}");
        Err(Violation::new(Check::Convergence, detail))
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::{Instant, MemberId};

    use super::{OpName, Outcome, World, number};
    use crate::{Choices, Scenario};

    /// An unanswered operation is recorded as the cause of the violation, so that reports and the
    /// viewer show it instead of the last event.
    #[test]
    fn unanswered_operation_is_blamed() {
        let mut world = World::new(&Scenario::draw(1, Choices::default())).unwrap();
        let name = OpName { client: number(&world.plan), op: 1 };
        assert_eq!(world.check_service(MemberId(1)), Ok(()));
        let outcome = Outcome::Unknown("no answer".to_owned());
        world.evidence.history.complete(Instant::ZERO, name, outcome);
        assert!(world.check_service(MemberId(1)).is_err());
        assert_eq!(world.evidence.blamed, [name]);
    }
}
