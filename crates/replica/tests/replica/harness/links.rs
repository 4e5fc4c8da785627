//! Connections with a limited rate and a delay.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId};
use kvraft_replica::{ConnectionKind, NodeIn};

use super::{Group, Servers, frame_from};

/// Carries the frames of a group. Each connection is lossless, ordered and has its own rate.
pub(crate) struct SlowLinks {
    bytes_per_second: u32,
    delay: Duration,
    /// The time at which each connection has transmitted its queue.
    idle_at: BTreeMap<(MemberId, MemberId, ConnectionKind), Instant>,
    /// The recipients and frames, by arrival time and position in [`Group::sent`].
    in_flight: BTreeMap<(Instant, usize), (MemberId, NodeIn)>,
    carried_count: usize,
}

impl SlowLinks {
    /// Takes over the delivery of all further frames of `group`, and clears [`Group::sent`].
    pub(crate) fn new<S>(group: &mut Group<S>, kbit_per_second: u32, round_trip: Duration) -> Self {
        group.pass = Box::new(|_| false);
        group.sent.clear();
        Self {
            bytes_per_second: kbit_per_second * 125,
            delay: round_trip / 2,
            idle_at: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            carried_count: 0,
        }
    }

    /// Queues the frames that were sent since the last call, and delivers those that are due.
    pub(crate) fn carry<S: Servers>(&mut self, group: &mut Group<S>) {
        for (position, sent) in group.sent.iter().enumerate().skip(self.carried_count) {
            let size_bytes = sent.frame.encode().len() as u64;
            let idle_at = self.idle_at.entry((sent.from, sent.to, sent.kind)).or_default();
            *idle_at =
                group.now.max(*idle_at) + Duration::from_secs(size_bytes) / self.bytes_per_second;
            let frame = frame_from(sent.from, &sent.frame);
            self.in_flight.insert((*idle_at + self.delay, position), (sent.to, frame));
        }
        self.carried_count = group.sent.len();
        while let Some(due) = self.in_flight.first_entry().filter(|it| it.key().0 <= group.now) {
            let (to, frame) = due.remove();
            S::submit(group, to, frame);
        }
    }
}
