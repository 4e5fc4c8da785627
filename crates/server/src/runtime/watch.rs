//! Runs the watchers of this server: a task that receives changes and sends them to streams.
//!
//! Invariant: [`WatchHub`] bounds the queued responses. A large response counts against that bound
//! until its last chunk has been copied out. It stays in the stream's [`Queue`] until then, so that
//! evicting the stream frees it.

#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Instant, Revision};
use kvraft_kv::{
    DeferredEvents, EventPiece, EvictionCause, WatchBacklog, WatchHub, WatchIn, WatchOptions,
    WatchOutbox, WatchRequest, WatchResponse,
};
use kvraft_replica::{Host, LaneIn, route};
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::{
    observe::metrics::{PendingEvents, WatchCounts},
    os::blocking::in_background,
};

/// Maximum inputs per call of `WatchHub::step`.
const TURN_INPUT_COUNT_MAX: usize = 4096;

/// After a step that took this long, such as one for thousands of watchers, the steps of the next
/// [`BLOCKING_TIME`] run as blocking work, so that they do not delay other clients' requests.
const SLOW_STEP_TIME: Duration = Duration::from_millis(3);
const BLOCKING_TIME: Duration = Duration::from_secs(1);

/// A step with this many bytes of changes is slow, too.
const SLOW_STEP_SIZE_BYTES: usize = 512 << 10;

type Queued = (WatchResponse, PendingEvents);

/// An input to the [`WatchTask`].
pub(crate) enum Message {
    /// A stream begins.
    Open(u64, UnboundedSender<Queued>, SharedQueue),
    In(WatchIn),
}

/// The handle with which the API opens watch streams on the [`WatchTask`].
pub(crate) struct Watchers {
    inbox: UnboundedSender<Message>,
    stream_next: AtomicU64,
}

/// The task that drives the [`WatchHub`] and passes its responses to the watch streams.
pub(crate) struct WatchTask {
    inbox: UnboundedReceiver<Message>,
    hub: WatchHub,
}

/// Routes the outputs of the [`WatchHub`]: responses to the open streams, and requests to the core.
struct Streams<D> {
    open: HashMap<u64, (UnboundedSender<Queued>, SharedQueue)>,
    counts: Arc<WatchCounts>,
    deliver: D,
}

/// Creates the watch task, the API's handle to it, and the sender for the core's messages to it.
pub(crate) fn watchers(hub: WatchHub) -> (Watchers, UnboundedSender<Message>, WatchTask) {
    let (sender, inbox) = unbounded_channel();
    let watchers = Watchers { inbox: sender.clone(), stream_next: AtomicU64::new(0) };
    (watchers, sender, WatchTask { inbox, hub })
}

impl WatchTask {
    /// Runs until the server stops. `deliver` passes an input to the core.
    pub(crate) async fn run(
        self,
        counts: Arc<WatchCounts>,
        now: impl Fn() -> Instant + Send,
        deliver: impl Fn(LaneIn) + Send,
    ) {
        let Self { mut inbox, mut hub } = self;
        let mut streams = Streams { open: HashMap::new(), counts, deliver };
        let mut inputs = Vec::new();
        let mut outputs = Vec::new();
        let mut blocks_until = Instant::ZERO;
        loop {
            let sleep = tokio::time::sleep(hub.deadline().since(now()));
            tokio::select! {
                message = inbox.recv() => match message {
                    Some(message) => streams.accept(message, &mut inputs),
                    None => return,
                },
                () = sleep => {}
            }
            while inputs.len() < TURN_INPUT_COUNT_MAX
                && let Ok(message) = inbox.try_recv()
            {
                streams.accept(message, &mut inputs);
            }
            let began = now();
            let size_bytes: usize = inputs.iter().map(changes_size_bytes).sum();
            let time = if began < blocks_until || size_bytes >= SLOW_STEP_SIZE_BYTES {
                // A slow step would delay the heartbeats that share this runtime thread.
                let step = move || {
                    let time = timed(|| hub.step(began, &mut inputs, &mut outputs));
                    (time, (hub, inputs, outputs))
                };
                let time;
                (time, (hub, inputs, outputs)) = in_background(step).await;
                time
            } else {
                timed(|| hub.step(began, &mut inputs, &mut outputs))
            };
            if time >= SLOW_STEP_TIME {
                blocks_until = now() + BLOCKING_TIME;
            }
            streams.counts.set_slow_watchers(hub.behind_count());
            streams.counts.memory_bytes.store(hub.memory_bytes(), Ordering::Relaxed);
            outputs.drain(..).for_each(|output| route(output.into(), &mut streams));
        }
    }
}

impl<D: Fn(LaneIn)> Host for Streams<D> {
    fn deliver(&mut self, input: LaneIn) {
        (self.deliver)(input);
    }

    fn on_watch_response(&mut self, stream: u64, response: WatchResponse) {
        let pending = self.counts.enqueue(&response);
        // If the stream is not in `open`, it has closed and its watchers are about to be removed.
        if let Some((sender, _)) = self.open.get(&stream) {
            drop(sender.send((response, pending)));
        }
    }

    fn on_watch_evicted(&mut self, stream: u64, cause: EvictionCause) {
        let Some((_sender, queue)) = self.open.remove(&stream) else { return };
        match cause {
            EvictionCause::Stalled => tracing::warn!(
                stream,
                "closed a watch stream whose client stopped reading; other watchers need its memory"
            ),
            EvictionCause::Damaged => tracing::warn!(
                stream,
                "closed a watch stream that needs a damaged record; no peer has sent a copy yet"
            ),
        }
        *queue.lock() = Err(StreamEnd::Evicted(cause));
    }
}

impl<D> Streams<D> {
    fn accept(&mut self, message: Message, inputs: &mut Vec<WatchIn>) {
        match message {
            Message::Open(stream, sender, queue) => {
                self.open.insert(stream, (sender, queue));
            }
            Message::In(input) => {
                if let WatchIn::Close(stream) = &input {
                    self.open.remove(stream);
                }
                inputs.push(input);
            }
        }
    }
}

/// The duration of `work` on the runtime's clock.
fn timed(work: impl FnOnce()) -> Duration {
    let began = tokio::time::Instant::now();
    work();
    began.elapsed()
}

fn changes_size_bytes(input: &WatchIn) -> usize {
    let WatchIn::Changes(changes) = input else { return 0 };
    let changes = changes.found.iter().flat_map(|page| &page.changes);
    changes.map(|change| change.kv.len() + change.prev_kv.as_ref().map_or(0, Bytes::len)).sum()
}

impl Watchers {
    /// Opens a stream with no watchers.
    pub(crate) fn open(&self) -> WatchStream {
        let id = self.stream_next.fetch_add(1, Ordering::Relaxed);
        let (sender, responses) = unbounded_channel();
        let inbox = self.inbox.clone();
        let queue = Queue {
            responses,
            outbox: WatchOutbox::new(WatchOptions::LARGE_SIZE_BYTES),
            sending: Bytes::new(),
            deferred: None,
        };
        let queue = Arc::new(Mutex::new(Ok(queue)));
        let stream = WatchStream { id, inbox, queue: queue.clone() };
        stream.send(Message::Open(id, sender, queue));
        stream
    }
}

/// The reason why a stream has no more responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamEnd {
    ServerStopped,
    Evicted(EvictionCause),
}

/// The unsent responses of one stream.
pub(crate) struct Queue {
    responses: UnboundedReceiver<Queued>,
    outbox: WatchOutbox,
    /// The unsent events of a large response.
    sending: Bytes,
    /// The unread events of a large revision.
    deferred: Option<Box<DeferredEvents>>,
}

/// A stream's channel during one poll.
struct Backlog<'a, 'c> {
    responses: &'a mut UnboundedReceiver<Queued>,
    /// Only the first response is awaited.
    context: Option<&'a mut Context<'c>>,
    is_closed: bool,
}

impl WatchBacklog for Backlog<'_, '_> {
    fn pop(&mut self) -> Option<WatchResponse> {
        let (response, pending) = match self.context.take().map(|it| self.responses.poll_recv(it)) {
            Some(Poll::Ready(queued)) => {
                self.is_closed = queued.is_none();
                queued?
            }
            Some(Poll::Pending) => return None,
            None => self.responses.try_recv().ok()?,
        };
        pending.mark_sent();
        Some(response)
    }

    fn is_empty(&self) -> bool {
        self.responses.is_empty()
    }
}

/// A stream's [`Queue`], or the cause of its eviction. It is shared so that the watch task can drop
/// it on eviction. The stream cannot do that itself, because the transport does not poll a stream
/// whose client has stopped reading.
type SharedQueue = Arc<Mutex<Result<Queue, StreamEnd>>>;

/// Sends the events of a large response in chunks.
pub(crate) struct LargeEvents {
    stream: u64,
    inbox: UnboundedSender<Message>,
    queue: SharedQueue,
}

impl LargeEvents {
    /// Stores encoded events for [`Self::next_chunk`], unless the stream was evicted.
    pub(crate) fn start(&self, events: Bytes) {
        if let Ok(queue) = self.queue.lock().as_mut() {
            queue.sending = events;
        }
    }

    /// Stores unread events for [`Self::next_piece`], unless the stream was evicted.
    pub(crate) fn start_deferred(&self, events: Box<DeferredEvents>) {
        if let Ok(queue) = self.queue.lock().as_mut() {
            queue.deferred = Some(events);
        }
    }

    /// Takes the next piece of the deferred events.
    pub(crate) fn next_piece(&self) -> Result<Option<EventPiece>, StreamEnd> {
        let mut queue = self.queue.lock();
        let deferred = &mut queue.as_mut().map_err(|end| *end)?.deferred;
        let piece = deferred.as_mut().and_then(|events| events.next_piece());
        deferred.take_if(|events| events.size_bytes() == 0);
        self.report_progress();
        Ok(piece)
    }

    /// Reports to the hub that the client still reads, so that its stream is not evicted as
    /// stalled.
    fn report_progress(&self) {
        let progress = WatchIn::Sent { stream: self.stream, size_bytes: 0 };
        drop(self.inbox.send(Message::In(progress)));
    }

    /// Returns a copy of the next chunk; a slice would keep the whole buffer in memory.
    pub(crate) fn next_chunk(&self) -> Result<Option<Bytes>, StreamEnd> {
        let mut queue = self.queue.lock();
        let sending = &mut queue.as_mut().map_err(|end| *end)?.sending;
        if sending.is_empty() {
            return Ok(None);
        }
        let chunk = sending.split_to(sending.len().min(WatchOptions::LARGE_SIZE_BYTES));
        if sending.is_empty() {
            // Even an empty slice may keep the buffer allocated.
            *sending = Bytes::new();
        } else {
            self.report_progress();
        }
        Ok(Some(Bytes::copy_from_slice(&chunk)))
    }
}

/// One client's stream.
pub(crate) struct WatchStream {
    id: u64,
    inbox: UnboundedSender<Message>,
    queue: SharedQueue,
}

impl WatchStream {
    fn send(&self, message: Message) {
        // A closed channel means that the server is stopping; the stream ends then, too.
        drop(self.inbox.send(message));
    }

    pub(crate) fn create(&self, request: WatchRequest, revision: i64) {
        let revision = Revision(revision);
        self.send(Message::In(WatchIn::Create { stream: self.id, request, revision }));
    }

    pub(crate) fn cancel(&self, watch_id: i64) {
        self.send(Message::In(WatchIn::Cancel { stream: self.id, watch_id }));
    }

    pub(crate) fn ask_progress(&self, revision: i64) {
        let revision = Revision(revision);
        self.send(Message::In(WatchIn::Progress { stream: self.id, revision }));
    }

    pub(crate) fn large_events(&self) -> LargeEvents {
        LargeEvents { stream: self.id, inbox: self.inbox.clone(), queue: self.queue.clone() }
    }

    /// The number of responses that the client has not consumed.
    pub(crate) fn waiting_count(&self) -> usize {
        self.queue
            .lock()
            .as_ref()
            .map_or(0, |queue| queue.responses.len() + queue.outbox.ready_count())
    }

    /// Waits for the next response. The caller must have sent any previous large one. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse, StreamEnd> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Returns the next response if it has arrived.
    pub(crate) fn next_ready(&mut self) -> Option<WatchResponse> {
        match self.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(response) => response.ok(),
            Poll::Pending => None,
        }
    }

    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<WatchResponse, StreamEnd>> {
        let mut report =
            |size_bytes| self.send(Message::In(WatchIn::Sent { stream: self.id, size_bytes }));
        let mut queue = self.queue.lock();
        let Queue { responses, outbox, .. } = queue.as_mut().map_err(|end| *end)?;
        let mut backlog = Backlog { responses, context: Some(context), is_closed: false };
        match outbox.next(&mut backlog, &mut report) {
            Some(response) => Poll::Ready(Ok(response)),
            None if backlog.is_closed => Poll::Ready(Err(StreamEnd::ServerStopped)),
            None => Poll::Pending,
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.send(Message::In(WatchIn::Close(self.id)));
    }
}
