//! The tracing server's state for each node.

use std::{collections::BTreeMap, io, iter, sync::Arc};

use kvraft_net::recorder::{
    skip_numbers,
    wire::{REPLACED, invalid_data},
};
use kvraft_trace::{
    action::Action,
    clock::{CLOCK_NODES_MAX, Identity, VectorClock, is_identity},
    record::Record,
    tracer::Tracer,
};

/// Trace records to be written to the output files, in order.
pub(super) type Batch = Vec<Record>;

/// All nodes that have ever connected.
#[derive(Debug, Default)]
pub(super) struct Nodes {
    nodes: BTreeMap<Identity, Node>,
    /// The highest sequence number of each name in any vector clock. It includes nodes that were
    /// connected only to an earlier tracing server.
    known_numbers: BTreeMap<Identity, u64>,
    session_last: u64,
}

#[derive(Debug, Default)]
struct Node {
    /// The clock of the node's last record.
    clock: VectorClock,
    /// The id of the node's latest connection, the only one that may send records.
    session: u64,
    /// The number of the node's open connections. Those that the tracing server closes at shutdown
    /// still count as open.
    connection_count: usize,
    /// The remaining budget for placeholder records on this connection, in bytes.
    budget: u64,
}

/// Maximum number of placeholders for one gap. A killed node cannot have buffered more records.
const PLACEHOLDERS_MAX: u64 = 100_000;

/// Approximate memory budget for placeholders per connection: enough for `PLACEHOLDERS_MAX` records
/// whose clocks have 32 nodes. Without it, a node could cause unbounded allocation by skipping
/// sequence numbers.
const PLACEHOLDER_BUDGET_BYTES: u64 = 128 << 20;
/// Estimated size of a record, and of each entry in its clock.
const RECORD_SIZE_BYTES: u64 = 256;
const COUNT_SIZE_BYTES: u64 = 24;

impl Nodes {
    /// Registers a connection. Returns its id and the clock from which the node resumes.
    pub(super) fn register(&mut self, identity: &str) -> io::Result<(u64, VectorClock)> {
        if self.nodes.len() >= CLOCK_NODES_MAX && !self.nodes.contains_key(identity) {
            return Err(invalid_data("too many distinct nodes"));
        }
        self.session_last += 1;
        let node = self.nodes.entry(identity.into()).or_default();
        let is_first_session = node.session == 0;
        node.session = self.session_last;
        node.connection_count += 1;
        node.budget = PLACEHOLDER_BUDGET_BYTES;
        let mut clock = node.clock.clone();
        let own = clock.get(identity);
        // Resume after the node's highest record number in other nodes' clocks. Placeholders fill
        // a short gap. Any other gap means that the node had records that this server never saw.
        let known = self.known_numbers.get(identity).copied().unwrap_or_default().max(own);
        let is_short_gap = own != 0 && known - own <= PLACEHOLDERS_MAX;
        // An earlier session may have issued tokens, even if none of its records arrived.
        let is_new = known == 0 && is_first_session;
        let last = if is_new || is_short_gap { Some(known) } else { skip_numbers(known) };
        clock.set(&identity.into(), last.unwrap_or(own));
        Ok((self.session_last, clock))
    }

    /// Records that a connection of the node `identity` has closed. Not called for connections that
    /// the tracing server closes at shutdown.
    pub(super) fn disconnect(&mut self, identity: &str) {
        if let Some(node) = self.nodes.get_mut(identity) {
            node.connection_count = node.connection_count.saturating_sub(1);
        }
    }

    /// Returns placeholders for records that a killed node never sent, but that other nodes' vector
    /// clocks refer to. Connected nodes get none, because they keep their unsent records for the
    /// next tracing server.
    pub(super) fn final_placeholders(&mut self) -> Batch {
        let mut batch = Vec::new();
        for (identity, node) in &mut self.nodes {
            let last = node.clock.get(identity);
            let known = self.known_numbers.get(identity).copied().unwrap_or_default();
            let has_lost_records = last != 0 && last < known;
            if node.connection_count == 0 && has_lost_records && known < u64::MAX {
                node.fill_gap(identity, known + 1, &mut batch);
            }
        }
        batch
    }

    /// Accepts records from a node. Returns the new ones, with placeholders for lost records, and
    /// the highest accepted sequence number. If any record is invalid, none is accepted.
    pub(super) fn append(
        &mut self,
        identity: &str,
        session: u64,
        records: Vec<Record>,
    ) -> io::Result<(Batch, u64)> {
        let node = self.nodes.get_mut(identity).expect("the node is registered");
        if node.session != session {
            return Err(invalid_data(REPLACED));
        }
        for record in &records {
            if *record.identity != *identity {
                return Err(invalid_data("record belongs to another node"));
            }
            if matches!(record.own(), 0 | u64::MAX) {
                return Err(invalid_data("invalid record number"));
            }
        }
        let mut batch = Vec::with_capacity(records.len());
        for record in records {
            let own = record.own();
            let last = node.clock.get(identity);
            // A node repeats its unacknowledged records after a reconnect.
            if own <= last {
                continue;
            }
            // The records before a node's first one may have gone to an earlier tracing server.
            if last != 0 {
                node.fill_gap(identity, own, &mut batch);
            }
            node.clock = record.clock.clone();
            batch.push(record);
        }
        let own = node.clock.get(identity);
        self.update_known_numbers(&batch);
        Ok((batch, own))
    }

    fn update_known_numbers(&mut self, batch: &[Record]) {
        let empty = VectorClock::new();
        let clocks = batch.iter().map(|record| &record.clock);
        let steps = clocks.clone().zip(iter::once(&empty).chain(clocks));
        for (identity, count) in steps.flat_map(|(clock, last)| clock.increased_since(last)) {
            let has_room = self.known_numbers.len() < CLOCK_NODES_MAX;
            if let Some(known) = self.known_numbers.get_mut(identity) {
                *known = count.max(*known);
            } else if self.nodes.contains_key(identity) || (has_room && is_identity(identity)) {
                self.known_numbers.insert(Arc::clone(identity), count);
            }
        }
    }
}

impl Node {
    /// Adds placeholders for the records between the last one and `next`.
    fn fill_gap(&mut self, identity: &str, next: u64, batch: &mut Batch) {
        let missing = next - self.clock.get(identity) - 1;
        let size_bytes = RECORD_SIZE_BYTES + COUNT_SIZE_BYTES * self.clock.len() as u64;
        let needed_bytes = missing.saturating_mul(size_bytes);
        if missing > PLACEHOLDERS_MAX || needed_bytes > self.budget {
            // Too many placeholders would be needed. Leave the gap, which the trace verifier
            // reports.
            return;
        }
        self.budget -= needed_bytes;
        let mut tracer = Tracer::resume(Arc::from(identity), self.clock.clone());
        for _ in 0..missing {
            batch.push(tracer.record(0, &Action::RecordsLost { count: 1 }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Skipping sequence numbers cannot make the server store much more than the node sends.
    #[test]
    fn placeholders_are_bounded() {
        let others = (1..CLOCK_NODES_MAX).map(|n| (format!("n{n}").into(), 1));
        let others: VectorClock = others.collect();
        let record = |own: u64| {
            let mut clock = others.clone();
            clock.set(&"a".into(), own - 1);
            Tracer::resume("a", clock).record(1, &Action::NoOpRequest {})
        };
        let mut nodes = Nodes::default();
        let (session, _) = nodes.register("a").unwrap();
        let sent = (0..200).map(|n| record(1 + 1000 * n)).collect();
        let (batch, own) = nodes.append("a", session, sent).unwrap();
        assert_eq!((batch.len(), own), (200 + 5 * 999, 199_001));
    }

    #[test]
    fn valid_records_of_a_rejected_batch_can_be_sent_again() {
        let mut nodes = Nodes::default();
        let (session, _) = nodes.register("a").unwrap();
        let valid = Tracer::new("a").create_trace(1);
        let foreign = Tracer::new("b").create_trace(2);
        nodes.append("a", session, vec![valid.clone(), foreign]).unwrap_err();

        let (session, _) = nodes.register("a").unwrap();
        let (batch, _) = nodes.append("a", session, vec![valid.clone()]).unwrap();
        assert_eq!(batch, [valid]);
    }

    #[test]
    fn numbers_that_an_earlier_process_may_have_used_are_skipped() {
        let mut nodes = Nodes::default();
        let (session, clock) = nodes.register("a").unwrap();
        assert!(clock.is_empty());
        let (token, _) = Tracer::new("b").generate_token(1);
        nodes.append("a", session, vec![Tracer::new("a").receive_token(&token)]).unwrap();
        assert_eq!(Some(nodes.register("b").unwrap().1.get("b")), skip_numbers(1));
        nodes.register("c").unwrap();
        assert_eq!(Some(nodes.register("c").unwrap().1.get("c")), skip_numbers(0));
    }

    /// Missing records get placeholders only once their node has disconnected and cannot send them.
    #[test]
    fn last_records_of_a_killed_node_get_placeholders() {
        let mut nodes = Nodes::default();
        let (first, _) = nodes.register("a").unwrap();
        let (second, _) = nodes.register("b").unwrap();
        let mut a = Tracer::new("a");
        let mut b = Tracer::new("b");
        nodes.append("a", first, vec![a.create_trace(1)]).unwrap();
        let (token, _) = a.generate_token(1);
        nodes.append("b", second, vec![b.receive_token(&token)]).unwrap();
        assert_eq!(nodes.final_placeholders(), []);
        nodes.disconnect("a");
        let lost = nodes.final_placeholders();
        assert_eq!(lost.iter().map(|it| (&*it.identity, it.own())).collect::<Vec<_>>(), [("a", 2)]);
    }
}
