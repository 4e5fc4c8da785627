//! The puts and gets that a user adds to a live run.
//!
//! Each request becomes an operation of an additional client that is pinned to the chosen server.
//! An idle client is used again, so that a request never waits and the page needs few lanes.

use std::collections::BTreeMap;

use kvraft_base::{Instant, MemberId};
use kvraft_history::HistoryEvent;

use super::{ITEM_DELAY, Live, has_event_until};
use crate::{
    plan::{CLIENT_MAX, ClientPlan, Intent, PlannedOperation, TimedFault},
    run::Scenario,
    world::Stage,
};

impl Live {
    /// Like [`Self::with_injected`], and also adds the [`Self::own_clients`] of an earlier run.
    ///
    /// # Errors
    /// Returns a description if the scenario cannot be run with these faults and clients.
    pub(crate) fn with_interventions(
        mut scenario: Scenario,
        faults: Vec<TimedFault>,
        own_clients: &[ClientPlan],
    ) -> Result<Self, String> {
        let planned_client_max = scenario.plan.clients().last().map_or(0, |client| client.id);
        if let Some(client) = own_clients.iter().find(|client| client.id <= planned_client_max) {
            return Err(format!("the run already has a client {}", client.id));
        }
        let clients = [scenario.plan.clients(), own_clients].concat();
        scenario.plan = scenario.plan.with_clients(clients);
        Ok(Self { planned_client_max, ..Self::with_injected(scenario, faults)? })
    }

    /// The clients that send the user's requests.
    pub(crate) fn own_clients(&self) -> &[ClientPlan] {
        let clients = self.scenario.plan.clients();
        &clients[clients.partition_point(|client| client.id <= self.planned_client_max)..]
    }

    /// Sends a request to `server` now.
    ///
    /// # Errors
    /// Returns a description if this run cannot take the request. The run is then unchanged.
    pub(crate) fn request(&mut self, server: MemberId, intent: Intent) -> Result<(), String> {
        self.check_not_ended()?;
        if self.simulation().world.stage != Stage::Faults {
            return Err("the final checks have begun: rewind to an earlier moment".to_owned());
        }
        let mut clients = self.scenario.plan.clients().to_vec();
        let (mut client, idle_since) = self.idle_client(server)?;
        let sent_at = self.progress().1 + ITEM_DELAY;
        client.operations.push(PlannedOperation::new(sent_at.since(idle_since), intent));
        clients.retain(|other| other.id != client.id);
        clients.push(client);
        let plan = self.scenario.plan.clone().with_clients(clients);
        let replayed =
            self.replay(plan, self.done.clone(), |world| has_event_until(world, sent_at))?;
        // Some faults and workloads draw their decisions from the set of clients or keys.
        if !replayed.continues(self) {
            return Err("another client would change the past of this run: send the request in \
                        a run of 'kvraft sim --ui' without further options"
                .to_owned());
        }
        *self = replayed;
        Ok(())
    }

    /// Returns an idle or new client of `server`, and the time at which it became idle.
    fn idle_client(&self, server: MemberId) -> Result<(ClientPlan, Instant), String> {
        for client in self.own_clients().iter().filter(|client| client.home == server) {
            let world = &self.simulation().world;
            let mut ends = world.history.events().iter().filter_map(|event| match event {
                HistoryEvent::Completed { at, name, .. } if name.client == client.id => Some(*at),
                _ => None,
            });
            if let Some(end) = ends.nth(client.operations.len().saturating_sub(1)) {
                return Ok((client.clone(), end));
            }
        }
        let id = self.scenario.plan.clients().last().map_or(0, |client| client.id) + 1;
        if id > CLIENT_MAX {
            return Err(format!(
                "a run has at most {CLIENT_MAX} clients: wait until an earlier request has ended"
            ));
        }
        Ok((ClientPlan { home: server, is_pinned: true, ..ClientPlan::plain(id) }, Instant::ZERO))
    }

    /// The clients, without the operations that start after `until`. Reserve operations remain,
    /// because they belong to the final checks.
    pub(super) fn clients_until(&self, until: Instant) -> Vec<ClientPlan> {
        let mut started_counts = BTreeMap::<u64, usize>::new();
        for event in self.simulation().world.history.events() {
            if let HistoryEvent::Invoked { at, name, .. } = event
                && *at <= until
            {
                *started_counts.entry(name.client).or_default() += 1;
            }
        }
        let mut clients = self.scenario.plan.clients().to_vec();
        for client in &mut clients {
            let started_count = started_counts.get(&client.id).copied().unwrap_or(0);
            // A client opens its session only if it has another operation.
            let kept_count = started_count + usize::from(client.session.is_some());
            let mut number = 0;
            client.operations.retain(|operation| {
                number += usize::from(!operation.is_reserve);
                operation.is_reserve || number <= kept_count
            });
        }
        clients
    }

    /// The clients, without the user's requests that start after `until`.
    pub(super) fn clients_without_requests_after(&self, until: Instant) -> Vec<ClientPlan> {
        let is_own = |client: &ClientPlan| client.id > self.planned_client_max;
        let planned = self.scenario.plan.clients().iter().filter(|client| !is_own(client));
        let own = self.clients_until(until).into_iter().filter(is_own);
        planned.cloned().chain(own.filter(|client| !client.operations.is_empty())).collect()
    }
}
