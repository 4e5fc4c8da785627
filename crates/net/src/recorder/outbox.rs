//! A node's vector clock, and the buffer of records for the tracing server.

use std::{collections::VecDeque, sync::Arc};

use kvraft_trace::{
    action::Action, clock::VectorClock, record::Record, token::Token, tracer::Tracer,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

/// The tracing state of a node. Cheap to share.
#[derive(Debug)]
pub struct Outbox {
    buffer: Mutex<Buffer>,
    /// Signals that there are records to send.
    pub(crate) filled: Notify,
    /// Whether tokens are being issued.
    started: watch::Sender<bool>,
}

/// The pending records, and the vector clock that stamps them.
#[derive(Debug)]
pub struct Buffer {
    pub(crate) tracer: Tracer,
    /// Whether the tracing server has reported this node's clock.
    is_started: bool,
    /// Whether another process has taken over this node's name.
    is_replaced: bool,
    /// Whether the tracing server was unreachable at any time.
    was_unreachable: bool,
    /// Whether a message was sent or received while `is_started` was false.
    has_early_messages: bool,
    /// The highest record number of this node's previous run that appears in a trace token from
    /// another node.
    known_by_others: u64,
    pub(crate) waiting: VecDeque<Record>,
    waiting_size_bytes: usize,
    lost_count: u64,
}

/// Maximum size of the pending records in bytes: a few seconds' worth on a busy server.
pub const BUFFER_SIZE_BYTES_MAX: usize = 16 << 20;

/// Memory overhead of a record, in addition to its text.
const RECORD_OVERHEAD_BYTES: usize = 256;

/// A process that cannot tell how many records its predecessor made continues at a multiple of
/// this number.
const NUMBER_STEP: u64 = 1_000_000_000;

/// Returns the number after which a process continues, if an earlier process of its name has made
/// at least `known` records. Other nodes may have seen more of them, and a reused number could make
/// the clocks form a cycle.
///
/// Returns `None` if `known` is too large to be genuine.
#[must_use]
pub fn skip_numbers(known: u64) -> Option<u64> {
    const RECORD_NUMBER_MAX: u64 = 1 << 52;
    (known < RECORD_NUMBER_MAX).then(|| (known / NUMBER_STEP + 1) * NUMBER_STEP)
}

impl Outbox {
    /// Creates the outbox for the node `identity`, which must satisfy
    /// [`is_identity`](kvraft_trace::clock::is_identity).
    #[must_use]
    pub fn new(identity: &str) -> Self {
        let buffer = Buffer {
            tracer: Tracer::new(identity),
            is_started: false,
            is_replaced: false,
            was_unreachable: false,
            has_early_messages: false,
            known_by_others: 0,
            waiting: VecDeque::new(),
            waiting_size_bytes: 0,
            lost_count: 0,
        };
        let started = watch::Sender::new(false);
        Self { buffer: Mutex::new(buffer), filled: Notify::new(), started }
    }

    /// Adopts the clock that the tracing server reported. See [`Buffer::start`].
    pub(crate) fn start(&self, clock: &VectorClock) {
        self.buffer().start(clock);
        self.started.send_replace(true);
    }

    /// Waits until the tracing server has reported this node's vector clock, so that trace tokens
    /// can be created.
    pub async fn gives_tokens(&self) {
        // The wait can fail only if the outbox is dropped.
        drop(self.started.subscribe().wait_for(|is_started| *is_started).await);
    }

    /// Runs `update` on the buffer under one lock, then wakes the sender.
    pub fn with<T>(&self, update: impl FnOnce(&mut Buffer) -> T) -> T {
        let result = update(&mut self.buffer());
        self.filled.notify_one();
        result
    }

    /// Records one action.
    pub fn record(&self, trace: u64, action: &Action) {
        self.with(|buffer| buffer.record(trace, action));
    }

    /// Like [`Buffer::token`], but returns the token in base64.
    pub fn token(&self, trace: u64) -> Option<String> {
        Some(self.with(|buffer| buffer.token(trace))?.to_base64())
    }

    /// Records the receipt of a base64 trace token. Ignores an invalid token.
    pub fn receive(&self, token: Option<&str>) {
        if let Some(Ok(token)) = token.map(Token::from_base64) {
            self.with(|buffer| buffer.receive(&token));
        }
    }

    /// Locks the buffer of pending records.
    pub fn buffer(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock()
    }
}

impl Buffer {
    /// Starts a trace. The caller generates its id at random.
    pub fn create_trace(&mut self, trace: u64) {
        self.put(|tracer| tracer.create_trace(trace));
    }

    /// Records an action, unless the buffer is full.
    pub fn record(&mut self, trace: u64, action: &Action) {
        self.put(|tracer| tracer.record(trace, action));
    }

    /// Creates a trace token for a message. Returns `None` until the tracing server has reported
    /// this node's vector clock, while the buffer is full, and once another process has this name.
    pub fn token(&mut self, trace: u64) -> Option<Token> {
        self.has_early_messages |= !self.is_started;
        if !self.is_started || self.is_replaced {
            return None;
        }
        let mut made = None;
        self.put(|tracer| {
            let (token, record) = tracer.generate_token(trace);
            made = Some(token);
            record
        });
        made
    }

    /// Records the receipt of a trace token that was attached to a message.
    pub fn receive(&mut self, token: &Token) {
        let own = token.clock.get(self.tracer.identity());
        if !self.is_started {
            self.known_by_others = self.known_by_others.max(own);
            self.has_early_messages = true;
        } else if own > self.tracer.clock().get(self.tracer.identity()) {
            self.continue_after(own);
        }
        if self.waiting_size_bytes >= BUFFER_SIZE_BYTES_MAX {
            // Merge the clock even though the record is dropped, to preserve causality.
            self.tracer.merge(&token.clock);
        }
        self.put(|tracer| tracer.receive_token(token));
    }

    /// The records that the tracing server has not acknowledged, in order.
    pub fn waiting(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.waiting.iter()
    }

    /// Size of the pending records in bytes.
    #[must_use]
    pub fn waiting_size_bytes(&self) -> usize {
        self.waiting_size_bytes
    }

    /// Number of records dropped because the buffer was full.
    #[must_use]
    pub fn lost_count(&self) -> u64 {
        self.lost_count
    }

    /// Resumes from `clock`, the vector clock of this node's last record on the tracing server.
    /// Records that this process has already created are renumbered to come after that record.
    pub fn start(&mut self, clock: &VectorClock) {
        if self.is_started {
            return;
        }
        self.is_started = true;
        let identity = Arc::clone(self.tracer.identity());
        let base = match (clock.get(&identity), self.known_by_others) {
            (0, known @ 1..) => skip_numbers(known).unwrap_or_default(),
            (reported, known) => reported.max(known),
        };
        let mut last = clock.clone();
        last.merge(self.tracer.clock());
        last.set(&identity, base.saturating_add(self.tracer.clock().get(&identity)));
        for record in &mut self.waiting {
            let own = base.saturating_add(record.own());
            record.clock.merge(clock);
            record.clock.set(&identity, own);
        }
        // The merged clocks have more entries, so recompute the size.
        self.waiting_size_bytes = self.waiting.iter().map(size_bytes).sum();
        self.tracer = Tracer::resume(identity, last);
        if self.was_unreachable && self.has_early_messages {
            self.mark_incomplete();
        }
    }

    /// Notes a failure to reach the tracing server.
    pub fn on_unreachable(&mut self) {
        self.was_unreachable = true;
    }

    /// Stops issuing tokens, because their numbers now belong to another process of this name.
    pub fn on_replaced(&mut self) {
        self.is_replaced = true;
    }

    /// Continues after the records of an earlier process, of which another node has seen `known`.
    fn continue_after(&mut self, known: u64) {
        let Some(number) = skip_numbers(known) else { return };
        let identity = Arc::clone(self.tracer.identity());
        let mut clock = self.tracer.clock().clone();
        clock.set(&identity, number);
        self.tracer = Tracer::resume(identity, clock);
        self.record(0, &Action::TraceIncomplete {});
    }

    /// Records that earlier messages may have no causal links, even if the buffer is full.
    fn mark_incomplete(&mut self) {
        let record = self.tracer.record(0, &Action::TraceIncomplete {});
        self.push(record);
    }

    /// Drops the records up to number `own`, which the tracing server has acknowledged.
    pub fn acknowledge(&mut self, own: u64) {
        while let Some(record) = self.waiting.pop_front_if(|record| record.own() <= own) {
            self.waiting_size_bytes -= size_bytes(&record);
        }
    }

    /// Creates and buffers a record, unless the buffer is full.
    fn put(&mut self, make: impl FnOnce(&mut Tracer) -> Record) {
        if self.waiting_size_bytes >= BUFFER_SIZE_BYTES_MAX {
            self.lost_count += 1;
            return;
        }
        let record = make(&mut self.tracer);
        self.push(record);
    }

    fn push(&mut self, record: Record) {
        self.waiting_size_bytes += size_bytes(&record);
        self.waiting.push_back(record);
    }
}

fn size_bytes(record: &Record) -> usize {
    RECORD_OVERHEAD_BYTES + record.body.len() + 32 * record.clock.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token_that_knows(number: u64) -> Token {
        let clock = VectorClock::from_iter([("a".into(), number), ("b".into(), 1)]);
        Token { sender: "b".into(), trace_id: 1, clock }
    }

    fn numbers(outbox: &Outbox) -> Vec<u64> {
        outbox.buffer().waiting().map(Record::own).collect()
    }

    #[test]
    fn numbers_of_an_earlier_process_are_skipped() {
        let outbox = Outbox::new("a");
        outbox.start(&VectorClock::new());
        outbox.buffer().create_trace(1);
        for number in [1, u64::MAX, 50, 60] {
            outbox.buffer().receive(&token_that_knows(number));
        }
        assert_eq!(numbers(&outbox), [1, 2, 3, NUMBER_STEP + 1, NUMBER_STEP + 2, NUMBER_STEP + 3]);

        let outbox = Outbox::new("a");
        outbox.buffer().receive(&token_that_knows(50));
        outbox.start(&VectorClock::new());
        assert_eq!(numbers(&outbox), [NUMBER_STEP + 1]);
    }

    #[test]
    fn messages_without_tokens_during_an_outage_mark_the_trace() {
        for is_down in [false, true] {
            let outbox = Outbox::new("a");
            assert_eq!(outbox.token(1), None);
            if is_down {
                outbox.buffer().on_unreachable();
            }
            outbox.start(&VectorClock::new());
            let action = outbox.buffer().waiting().next().and_then(Record::action);
            assert_eq!(action, is_down.then_some(Action::TraceIncomplete {}));
        }
    }
}
