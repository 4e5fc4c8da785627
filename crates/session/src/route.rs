//! Server selection.

use std::fmt;

/// An index into the client's list of servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EndpointId(pub usize);

impl fmt::Display for EndpointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// How a client chooses its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Always use this server, and wait for it if it is down.
    Pinned(EndpointId),
    /// Use the server that last worked or was suggested (such as the leader), and move to the next
    /// one on failure.
    Roaming,
}

/// The currently selected server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Route {
    mode: Mode,
    endpoint_count: usize,
    /// Invariant: `current < endpoint_count`. In pinned mode, it is the pinned server.
    current: EndpointId,
}

impl Route {
    pub(crate) fn new(mode: Mode, endpoint_count: usize) -> Self {
        let current = match mode {
            Mode::Pinned(endpoint) => endpoint,
            Mode::Roaming => EndpointId(0),
        };
        assert!(current.0 < endpoint_count, "the initial server is not in the endpoint list");
        Self { mode, endpoint_count, current }
    }

    pub(crate) fn current(&self) -> EndpointId {
        self.current
    }

    /// How many servers a failing operation may try in a row before it must pause.
    pub(crate) fn choice_count(&self) -> u32 {
        match self.mode {
            Mode::Pinned(_) => 1,
            Mode::Roaming => u32::try_from(self.endpoint_count).unwrap_or(u32::MAX),
        }
    }

    /// Switches to `endpoint`, unless the client is pinned to one server or `endpoint` is not in
    /// the list.
    pub(crate) fn prefer(&mut self, endpoint: EndpointId) {
        if self.mode == Mode::Roaming && endpoint.0 < self.endpoint_count {
            self.current = endpoint;
        }
    }

    /// Switches to the server after `failed`, unless another operation has already switched.
    pub(crate) fn leave(&mut self, failed: EndpointId) {
        if self.mode == Mode::Roaming && self.current == failed {
            self.current = EndpointId((failed.0 + 1) % self.endpoint_count);
        }
    }
}
