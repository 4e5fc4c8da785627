//! Selects where the viewer opens for a violation: at the event that caused it, or at the
//! operations that the final verdict blames.

use kvraft_base::Instant;
use kvraft_history::{HistoryEvent, OpName};
use kvraft_trace::run::{EventId, NodeId, Violation as Broken};

use super::Recording;
use crate::{
    cluster::{
        violation::{Check, Violation},
        world::World,
    },
    network::Endpoint,
};

impl Recording {
    pub(super) fn broken(&mut self, world: &World, violation: &Violation) -> Broken {
        let (check, text) = (violation.check.name().into(), violation.detail.as_str().into());
        let blamed = &world.evidence.blamed;
        if let Some(at) = end_of(world.evidence.history.events(), blamed) {
            let mut nodes: Vec<NodeId> =
                blamed.iter().map(|name| self.node(Endpoint::Client(name.client))).collect();
            nodes.dedup();
            return Broken { at: at.0, event: None, nodes, check, text };
        }
        let event = self.last_event().filter(|_| violation.check != Check::RunEnds);
        let nodes = event.map(|id| self.event(id).node).into_iter().collect();
        Broken { at: world.now.0, event, nodes, check, text }
    }

    /// The last event recorded in the current simulation step. `None` during the checks at the end
    /// of a phase, which record no events.
    fn last_event(&self) -> Option<EventId> {
        let step = &self.run.events[self.step..];
        // A server's own event is more informative than the messages that it then sent.
        let shows = step.iter().rposition(|event| event.fate.is_none());
        let place = self.step + shows.or_else(|| step.len().checked_sub(1))?;
        Some(EventId(u32::try_from(place).expect("the event count is bounded")))
    }
}

/// The latest completion time of these operations, using the invocation time for those that never
/// completed.
fn end_of(events: &[HistoryEvent], names: &[OpName]) -> Option<Instant> {
    let at = |event: &HistoryEvent| match event {
        HistoryEvent::Invoked { at, name, .. } | HistoryEvent::Completed { at, name, .. } => {
            names.contains(name).then_some(*at)
        }
        HistoryEvent::Placed { .. } => None,
    };
    events.iter().filter_map(at).max()
}
