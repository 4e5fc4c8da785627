//! Sends the deferred pairs of a response as a real server does: batch by batch, at the client's
//! pace, while writes, compactions and snapshots continue.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, MemoryTable};
use kvraft_kv::{
    Answer, DeferredEvents, DeferredPairs, DeferredSizes, EventPiece, KeyValue, PairBatch,
    PutResponse, Query, RequestError, Response, ResponseOp, StoredPairs, TxnResponse,
    WatchResponse,
};
use kvraft_replica::{ClientRequest, Failure, LaneId, MachineLane, Outcome, Reply};

use crate::{
    types::Counter,
    world::{Caller, Purpose, Signal, Stage, World, as_server},
};

/// One client in this many stops reading, for up to this many election timeouts.
const SLOW_ONE_IN: u64 = 6;
const PAUSE_ELECTION_TIMEOUTS: u32 = 4;

/// A report on the deferred pairs of one operation.
#[derive(Debug)]
pub(crate) enum PairsReport {
    /// The encoded pairs, and the sizes from which the message's length was computed beforehand.
    Sent(DeferredSizes, Vec<Bytes>),
    /// A server rejects a batch of a response that began at this time of its own clock.
    Rejected(MemberId, Instant, RequestError),
}

/// A partly sent response.
struct Sending {
    id: MemberId,
    incarnation: u64,
    began: Instant,
    reply: Reply,
    /// The pairs of the current operation that have been read.
    rows: Vec<Bytes>,
    /// The time for which the client will stop reading.
    pause: Option<Duration>,
}

impl World {
    /// Sends a response once its deferred pairs, if any, have been read.
    pub(in crate::world) fn send_with_pairs(&mut self, id: MemberId, mut reply: Reply) {
        if !visit_pairs(&mut reply.outcome, &mut |_, deferred| deferred.is_some()) {
            return self.send_reply(id, reply);
        }
        self.counts.add(Counter::PairsDeferred, 1);
        let left = (Instant::ZERO + self.config.faults_until).since(self.now);
        // A saved live run has an earlier end of this phase, which must not change the draw.
        let pause_max = self.config.election_timeout * PAUSE_ELECTION_TIMEOUTS;
        let pause = (self.stage == Stage::Faults
            && self.prng(Purpose::Response(id)).chance(1, SLOW_ONE_IN))
        .then(|| self.prng(Purpose::Response(id)).duration(Duration::ZERO, pause_max).min(left));
        let incarnation = self.servers[&id].incarnation;
        self.await_client(Sending {
            id,
            incarnation,
            began: self.local_time(id),
            reply,
            rows: Vec::new(),
            pause,
        });
    }

    fn await_client(&mut self, mut sending: Sending) {
        let prng = self.prng(Purpose::Response(sending.id));
        let pauses_now = sending.pause.is_some() && prng.chance(1, 2);
        let pause = if pauses_now { sending.pause.take() } else { None };
        self.offer_batch(sending.id, sending.reply.ticket);
        self.after(pause.unwrap_or_default(), |world| world.begin_batch(sending));
    }

    fn begin_batch(&mut self, mut sending: Sending) {
        let id = sending.id;
        let mut batch = None;
        let batch_count = self.prng(Purpose::Response(id)).one_of(&[1, 2, 4]);
        if self.lanes_of(id, sending.incarnation).is_none() {
            return;
        }
        let ticket = sending.reply.ticket;
        self.release_batch(id, ticket);
        visit_pairs(&mut sending.reply.outcome, &mut |_, deferred| {
            batch =
                deferred.as_mut().and_then(|it| it.next_batch(it.sizes().encoded / batch_count));
            batch.is_some()
        });
        let Some(batch) = batch else { return self.send_reply(id, sending.reply) };
        self.reserve_batch((id, ticket), batch.encoded_size(), |it| it.read_batch(sending, batch));
    }

    fn read_batch(&mut self, sending: Sending, batch: PairBatch) {
        let id = sending.id;
        let Some(lanes) = self.lanes_of(id, sending.incarnation) else { return };
        let (stored, rest) = match lanes.machine.reader().view() {
            Ok(view) => batch.read_stored(&view),
            Err(_) => batch.read_stored(&MemoryTable::default()),
        };
        // These reads run on another thread, so they delay no lane.
        let _: Duration = self.servers[&id].disk.take_cost();
        match rest {
            Some(rest) => self.query_rest(sending, stored, rest),
            None => self.on_batch(sending, stored.complete(Vec::new())),
        }
    }

    fn query_rest(&mut self, sending: Sending, stored: StoredPairs, rest: PairBatch) {
        let id = sending.id;
        let query = Box::new(as_server(Query::Pairs(rest.clone())));
        if self.lanes_of(id, sending.incarnation).is_none() {
            return;
        }
        let ticket = self.ticket(id, move |world, reply| match reply.map(|it| it.outcome) {
            Some(Outcome::Answered(Ok(Answer::Pairs(rows)))) => {
                world.on_batch(sending, stored.complete(rows))
            }
            Some(Outcome::Failed(Failure::Busy)) if world.is_pending(id, sending.reply.ticket) => {
                let pause = world.config.heartbeat_interval;
                world.after(pause, |world| world.query_rest(sending, stored, rest));
            }
            failure => {
                if let Some(Outcome::Answered(Err(error))) = failure {
                    world.report(&PairsReport::Rejected(id, sending.began, error));
                }
                world.release_batch(id, sending.reply.ticket);
                world.cancel_after(Duration::ZERO, id, sending.reply.ticket);
            }
        });
        let request = ClientRequest::Query { query, linearizable: false };
        self.submit(id, ticket, request, Caller::default());
    }

    fn on_batch(&mut self, mut sending: Sending, rows: Vec<Bytes>) {
        sending.rows.extend(rows);
        visit_pairs(&mut sending.reply.outcome, &mut |pairs, deferred| {
            let Some(sent) = deferred.take_if(|it| it.is_empty()) else {
                return deferred.is_some();
            };
            let rows = std::mem::take(&mut sending.rows);
            // The comparison with the model reports a row that is not a pair.
            pairs.extend(rows.iter().map(|row| KeyValue::decode(row.clone()).unwrap_or_default()));
            self.report(&PairsReport::Sent(sent.sizes(), rows));
            true
        });
        self.await_client(sending);
    }

    /// Encodes a watch response's deferred events, if any. If damage or a snapshot has removed a
    /// record, ends the stream and returns false.
    pub(in crate::world) fn load_events(
        &mut self,
        id: MemberId,
        stream: u64,
        response: &mut WatchResponse,
    ) -> bool {
        let Some(lanes) = self.servers.lanes_mut(id) else { return false };
        if lanes.aborted_streams.contains(&stream) {
            return false;
        }
        let Some(deferred) = response.deferred.take() else { return true };
        let events = encode_in_pieces(&lanes.machine, *deferred);
        if events.is_none() {
            lanes.aborted_streams.push(stream);
            self.signal(Signal::Watch(id, stream, None));
        }
        // These reads run on another thread, so they delay no lane.
        let _: Duration = self.servers[&id].disk.take_cost();
        let Some(events) = events else { return false };
        self.counts.add(Counter::WatchEventsDeferred, 1);
        response.events = events;
        true
    }

    /// Steps the tables that wait to remove records. As in production, no message reports that a
    /// response has stopped pinning them.
    pub(in crate::world) fn poll_pinned_records(&mut self) {
        for id in self.server_ids() {
            if let Some(lanes) = self.servers.lanes(id)
                && lanes.table.has_compacted_records()
                && !lanes.busy[LaneId::Table as usize]
                && !self.servers[&id].is_blocked(LaneId::Table)
            {
                self.run_lane(id, LaneId::Table);
            }
        }
    }
}

fn encode_in_pieces(machine: &MachineLane, mut events: DeferredEvents) -> Option<Bytes> {
    let mut encoded = Vec::new();
    while let Some(piece) = events.next_piece() {
        match piece {
            EventPiece::Loaded(loaded) => encoded.extend(loaded),
            EventPiece::Unread(batch) => {
                let query = as_server(Query::Pairs(batch));
                let answer = machine.kv().query(&machine.reader().view().ok()?, &query);
                let Ok(Ok(Answer::Pairs(rows))) = answer else { return None };
                encoded.extend(rows.concat());
            }
        }
    }
    Some(encoded.into())
}

type Deferred = Option<Box<DeferredPairs>>;

/// Calls `visit` with the inline and the deferred pairs of each part of a response, until it
/// returns true. Returns whether it did.
fn visit_pairs(
    outcome: &mut Outcome,
    visit: &mut dyn FnMut(&mut Vec<KeyValue>, &mut Deferred) -> bool,
) -> bool {
    type Visit<'a> = dyn FnMut(&mut Vec<KeyValue>, &mut Deferred) -> bool + 'a;
    fn of_put(put: &mut PutResponse, visit: &mut Visit<'_>) -> bool {
        let mut pairs = Vec::new();
        let stops = visit(&mut pairs, &mut put.deferred);
        put.prev_kv = pairs.pop().or_else(|| put.prev_kv.take());
        stops
    }
    fn of_txn(txn: &mut TxnResponse, visit: &mut Visit<'_>) -> bool {
        txn.responses.iter_mut().any(|response| match response {
            ResponseOp::Range(range) => visit(&mut range.kvs, &mut range.deferred),
            ResponseOp::Put(put) => of_put(put, visit),
            ResponseOp::DeleteRange(delete) => visit(&mut delete.prev_kvs, &mut delete.deferred),
            ResponseOp::Txn(inner) => of_txn(inner, visit),
        })
    }
    match outcome {
        Outcome::Answered(Ok(Answer::Range(range))) => visit(&mut range.kvs, &mut range.deferred),
        Outcome::Done(Ok(Response::Put(put))) => of_put(put, visit),
        Outcome::Done(Ok(Response::DeleteRange(it))) => visit(&mut it.prev_kvs, &mut it.deferred),
        Outcome::Answered(Ok(Answer::Txn(txn))) | Outcome::Done(Ok(Response::Txn(txn))) => {
            of_txn(txn, visit)
        }
        _ => false,
    }
}
