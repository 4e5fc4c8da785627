//! Selects where the viewer opens for a violation: at the event that caused it, or at the
//! operations that the final verdict blames.

use kvraft_history::{OpName, explain};
use kvraft_trace::run::{EventId, Operation, Violation as Broken};

use super::Recording;
use crate::{
    network::Endpoint,
    types::{Rule, Violation},
    world::World,
};

impl Recording {
    /// Converts a violation to the form that the viewer shows. The run's client operations must
    /// already be recorded.
    pub(crate) fn broken(&self, world: &World, violation: &Violation) -> Broken {
        let mut broken = Broken::new(world.now.0, violation.check.name(), violation.message());
        let mut names = world.blamed();
        let is_about_order = matches!(
            violation.check,
            Rule::Linearizable | Rule::LinearizableSearch | Rule::ExactlyOnce
        );
        if is_about_order && let Some(explanation) = explain(&world.history) {
            broken.summary = Some(explanation.text.into());
            names.extend(explanation.operations);
        }
        let is_involved = |(_, operation): &(usize, &Operation)| {
            names.iter().any(|OpName { client, op }| {
                *op == operation.number
                    && self.nodes.get(&Endpoint::Client(*client)) == Some(&operation.client)
            })
        };
        let mut involved: Vec<_> =
            self.run.operations.iter().enumerate().filter(is_involved).collect();
        involved.sort_by_key(|(_, operation)| operation.to.unwrap_or(operation.from));
        if let Some((_, last)) = involved.last() {
            broken.at = last.to.unwrap_or(last.from);
            broken.nodes = vec![last.client];
            broken.operations = involved.iter().map(|(index, _)| *index).collect();
            return broken;
        }
        broken.event = if violation.check == Rule::RunEnds { None } else { self.last_event() };
        broken.nodes.extend(broken.event.map(|id| self.run.events[id.0 as usize].node));
        broken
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
