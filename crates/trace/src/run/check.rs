//! Validates the invariants that readers of a run rely on.

use super::{Change, EventId, NodeId, Run};

/// A violated invariant of a run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// An event has an earlier time than its predecessor.
    #[error("event {} has an earlier time than the previous event", .event.0)]
    TimeGoesBack {
        /// The event that comes later in the list.
        event: EventId,
    },
    /// An event's cause does not come before it.
    #[error("event {} comes before its cause", .event.0)]
    CauseAfter {
        /// The event.
        event: EventId,
    },
    /// A referenced node does not exist.
    #[error("{place} refers to unknown node {}", .node.0)]
    UnknownNode {
        /// The node's id.
        node: NodeId,
        /// The kind of item that refers to it.
        place: &'static str,
    },
    /// A referenced event does not exist.
    #[error("a violation refers to unknown event {}", .event.0)]
    UnknownEvent {
        /// The event's id.
        event: EventId,
    },
    /// A referenced operation does not exist.
    #[error("a violation refers to unknown operation {operation}")]
    UnknownOperation {
        /// The operation's index.
        operation: usize,
    },
    /// An interval ends before it begins.
    #[error("{place} {number} ends before it begins")]
    EndsBeforeItBegins {
        /// The kind of item that has the interval, such as "band".
        place: &'static str,
        /// The item's index.
        number: usize,
    },
}

impl Run {
    /// Checks every invariant of the module.
    ///
    /// # Errors
    /// The first violated invariant.
    pub fn check(&self) -> Result<(), RunError> {
        self.check_events()?;
        for (number, band) in self.bands.iter().enumerate() {
            self.check_nodes(&band.nodes, "a band")?;
            if band.to < band.from {
                return Err(RunError::EndsBeforeItBegins { place: "band", number });
            }
        }
        for (number, operation) in self.operations.iter().enumerate() {
            self.check_nodes(&[operation.client], "an operation")?;
            if operation.to.is_some_and(|to| to < operation.from) {
                return Err(RunError::EndsBeforeItBegins { place: "operation", number });
            }
        }
        for violation in &self.violations {
            self.check_nodes(&violation.nodes, "a violation")?;
            if let Some(event) = violation.event
                && self.events.len() <= event.0 as usize
            {
                return Err(RunError::UnknownEvent { event });
            }
            let is_unknown = |operation: &&usize| **operation >= self.operations.len();
            if let Some(&operation) = violation.operations.iter().find(is_unknown) {
                return Err(RunError::UnknownOperation { operation });
            }
        }
        Ok(())
    }

    fn check_events(&self) -> Result<(), RunError> {
        let mut before = 0;
        for (number, event) in self.events.iter().enumerate() {
            let id = EventId(u32::try_from(number).unwrap_or(u32::MAX));
            self.check_nodes(&[event.node], "an event")?;
            if event.at < before {
                return Err(RunError::TimeGoesBack { event: id });
            }
            if event.cause.is_some_and(|cause| id <= cause) {
                return Err(RunError::CauseAfter { event: id });
            }
            before = event.at;
            for change in &event.changes {
                if let Change::Vote(Some(node))
                | Change::Leader(Some(node))
                | Change::Progress { peer: node, .. } = change
                {
                    self.check_nodes(&[*node], "a change")?;
                }
            }
        }
        Ok(())
    }

    fn check_nodes(&self, nodes: &[NodeId], place: &'static str) -> Result<(), RunError> {
        let unknown = nodes.iter().find(|node| self.nodes.len() <= usize::from(node.0));
        unknown.map_or(Ok(()), |node| Err(RunError::UnknownNode { node: *node, place }))
    }
}
