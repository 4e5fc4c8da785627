//! Buffers the input of a paused process and delivers it on resume.
//!
//! A resumed process finds input in the buffers of many connections, and reads them in arbitrary
//! order. A client request may therefore be handled before an older response from a peer, or long
//! after it.
//!
//! Invariant: input from one peer stays in order, and so do a request and its cancellation.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{MemberId, Ticket};
use kvraft_raft::RoleName;
use kvraft_replica::{LaneId, LaneIn, NodeIn};

use crate::{
    types::draw_index,
    world::{LANE_DELAY, Purpose, World},
};

/// A source of buffered input. Input from one source is delivered in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Request(Ticket),
    Peer(MemberId),
}

impl Source {
    /// Returns the source of `input`, or `None` if it comes from within the process.
    fn of(input: &LaneIn) -> Option<Self> {
        match input {
            LaneIn::Node(
                NodeIn::Client { ticket, .. }
                | NodeIn::Cancel(ticket)
                | NodeIn::Redirectable(ticket),
            ) => Some(Self::Request(*ticket)),
            LaneIn::Node(
                NodeIn::Frame { from: peer, .. }
                | NodeIn::Connected(peer)
                | NodeIn::Disconnected(peer)
                | NodeIn::Silent(peer),
            ) => Some(Self::Peer(*peer)),
            _ => None,
        }
    }
}

/// The input buffered in connections.
#[derive(Debug, Default)]
pub(crate) struct Backlog(BTreeMap<Source, Vec<LaneIn>>);

impl Backlog {
    /// Buffers input while the process is paused, or if its source already has buffered input.
    /// Otherwise returns it for delivery.
    pub(crate) fn keep(&mut self, input: LaneIn, is_blocked: bool) -> Option<LaneIn> {
        let source = Source::of(&input).filter(|it| is_blocked || self.0.contains_key(it));
        let Some(source) = source else { return Some(input) };
        self.0.entry(source).or_default().push(input);
        None
    }
}

impl World {
    /// Whether the server was replaced as leader during a pause, and still considers itself the
    /// leader.
    pub(in crate::world) fn is_stale_leader(&self, id: MemberId) -> bool {
        let Some(lanes) = &self.servers[&id].lanes else { return false };
        lanes.stale_term.is_some_and(|term| {
            let status = lanes.node.status();
            (status.role, status.term) == (RoleName::Leader, term)
        })
    }

    /// Called when a request reaches a server. If that server is a suspended leader, and a newer
    /// leader has applied entries beyond the first of the new term, resumes it. At that moment, the
    /// old leader is most likely to serve a stale read.
    pub(crate) fn wake_if_replaced(&mut self, id: MemberId) {
        if !self.servers[&id].sleeps {
            return;
        }
        let status = |id| self.servers[&id].lanes.as_ref().map(|lanes| lanes.node.status());
        let (Some(own), Some(other)) = (status(id), self.leader().and_then(status)) else { return };
        if own.term < other.term && own.last.index.next() < other.applied {
            // Delay the wake-up, so that the request is already buffered when the server resumes.
            self.awake_after(LANE_DELAY * 2, id);
        }
    }

    /// Delivers the backlog of a resumed process. It reads some connections immediately, in
    /// arbitrary order, and others slightly later.
    pub(in crate::world) fn deliver_backlog(&mut self, id: MemberId) {
        let Some(lanes) = &self.servers[&id].lanes else { return };
        let mut sources: Vec<Source> = lanes.backlog.0.keys().copied().collect();
        let prng = self.prng(Purpose::Backlog(id));
        let [for_requests, for_peers] = [(); 2].map(|()| prng.one_of(&READ_LATE_MAX));
        while !sources.is_empty() {
            let place = draw_index(self.prng(Purpose::Backlog(id)), sources.len());
            let source = sources.swap_remove(place);
            let late_max = match source {
                Source::Request(_) => for_requests,
                Source::Peer(_) => for_peers,
            };
            let late = self.prng(Purpose::Backlog(id)).duration(Duration::ZERO, late_max);
            if late.is_zero() {
                self.read(id, source);
            } else {
                self.read_after(late, id, source);
            }
        }
    }

    fn read_after(&mut self, late: Duration, id: MemberId, source: Source) {
        let incarnation = self.servers[&id].incarnation;
        self.after(late, move |world| world.on_read(id, incarnation, source));
    }

    /// Reads a connection's buffered input. Sometimes reads only a prefix, and schedules another
    /// read for the rest.
    fn read(&mut self, id: MemberId, source: Source) {
        let Some(lanes) = self.servers.lanes_mut(id) else { return };
        let Some(mut waiting) = lanes.backlog.0.remove(&source) else { return };
        let prng = self.draws.stream(self.now, Purpose::Backlog(id));
        let count = 1 + draw_index(prng, 2 * waiting.len());
        let rest = waiting.split_off(count.min(waiting.len()));
        if !rest.is_empty() {
            lanes.backlog.0.insert(source, rest);
            let late = prng.duration(Duration::from_nanos(1), READ_LATE_MAX[1]);
            self.read_after(late, id, source);
        }
        for input in waiting {
            self.enqueue_input(id, input);
        }
    }

    fn on_read(&mut self, id: MemberId, incarnation: u64, source: Source) {
        let server = &self.servers[&id];
        // If the process was paused again, it reads this connection when it next resumes.
        if server.incarnation != incarnation || server.paused {
            return;
        }
        self.read(id, source);
        self.run_if_ready(id, LaneId::Node);
    }
}

/// Choices for the longest delay before a resumed process reads a connection. Client and peer
/// connections each draw one.
const READ_LATE_MAX: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(2), Duration::from_millis(20)];

#[cfg(test)]
mod tests {
    use super::*;

    fn from(peer: u64) -> LaneIn {
        LaneIn::Node(NodeIn::Connected(MemberId(peer)))
    }

    /// While a peer has buffered input, its later input queues behind it. Input from other peers
    /// and from the process itself does not.
    #[test]
    fn backlog_keeps_the_order_of_each_source() {
        let mut backlog = Backlog::default();
        assert!(backlog.keep(from(1), true).is_none());
        assert!(backlog.keep(from(1), false).is_none());
        assert_eq!(backlog.0[&Source::Peer(MemberId(1))].len(), 2);
        assert!(backlog.keep(from(2), false).is_some());
        assert!(backlog.keep(LaneIn::Node(NodeIn::OverQuota(true)), true).is_some());
    }
}
