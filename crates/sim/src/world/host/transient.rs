//! Detects the servers' transient states, and counts the requests that arrive in them.

use kvraft_base::MemberId;
use kvraft_replica::TransientState;

use crate::{
    types::{Counted, RequestKind},
    world::{Stage, World},
};

type Reaction = Box<dyn FnOnce(&mut World, MemberId) + Send>;

/// The states that actors wait for.
#[derive(Default)]
pub(in crate::world) struct AwaitedStates(Vec<(TransientState, Reaction)>);

impl World {
    /// Calls `react` with the next server that ends a step in `state` during the fault phase.
    pub(crate) fn await_state(
        &mut self,
        state: TransientState,
        react: impl FnOnce(&mut Self, MemberId) + Send + 'static,
    ) {
        self.awaited_states.0.push((state, Box::new(react)));
    }

    pub(super) fn detect_awaited_state(&mut self, id: MemberId) {
        let awaited = &mut self.awaited_states.0;
        if awaited.is_empty() || self.stage != Stage::Faults {
            return;
        }
        let Some(lanes) = self.servers.lanes(id) else { return };
        let states = lanes.transient_states();
        if let Some(place) = awaited.iter().position(|(state, _)| states.contains(*state)) {
            let (_, react) = awaited.remove(place);
            self.defer(move |world| react(world, id));
        }
    }

    /// Counts a request that the API layer refuses for the cluster version, in the states in which
    /// a server has applied no version. It cannot reach a lane in them.
    pub(in crate::world) fn count_stateless_pairs(&mut self, id: MemberId, kind: RequestKind) {
        let Some(lanes) = self.servers.lanes(id) else { return };
        for state in [TransientState::Unadmitted, TransientState::StateMissing] {
            if lanes.transient_states().contains(state) {
                self.counts.add(Counted::Pair(state, kind), 1);
            }
        }
    }

    pub(super) fn count_pairs(&mut self, id: MemberId, kind: RequestKind) {
        let Some(lanes) = self.servers.lanes(id) else { return };
        for state in lanes.transient_states().iter() {
            self.counts.add(Counted::Pair(state, kind), 1);
        }
    }
}
