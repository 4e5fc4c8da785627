//! Runs a replica's state machines ("lanes") with threads, channels and the real clock.
//!
//! The Raft node and the key-value state machine are stepped together, because a handoff between
//! threads costs more than either spends on a put. They run on their own thread, or on the thread
//! that delivers an input; see [`inbox`]. The journal and the table each have a thread. Short-lived
//! threads prefetch records from disk; see [`read_ahead`]. Large responses are read on the
//! blocking pool; see [`direct_reads`]. Replies are handed to the async runtime once per batch.
//!
//! Invariants:
//! - one thread at a time steps a lane;
//! - completions from the journal and table are never dropped. Client requests beyond a limit are
//!   rejected. Peer frames beyond a limit are dropped, which Raft tolerates;
//! - the first [`Fatal`](kvraft_replica::Fatal) error ends the server through `on_fatal`;
//!   nothing is retried.

mod bulk_reads;
mod condition;
mod core;
mod direct_reads;
mod disk_lanes;
mod inbox;
#[cfg(test)]
mod inbox_model;
mod limits_observer;
mod quota_warning;
mod read_ahead;
mod watchdog;

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
        mpsc::{Sender, channel},
    },
    thread::JoinHandle,
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Damage, DiskError, Instant, MemberId, Ticket, limits};
use kvraft_kv::{Alarm, AlarmKind, PairBatch, RequestLimits, StoredPairs};
use kvraft_raft::Status;
use kvraft_replica::{
    ClientRequest, ConnectionKind, LaneIn, NodeIn, Now, OperationCounts, Outcome, Replica, Reply,
    Stall, first_client_ticket, policy::read_buffers::ReadBuffers,
};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::{
    mpsc::{UnboundedReceiver, unbounded_channel},
    oneshot,
};

pub(crate) use self::{condition::Condition, disk_lanes::TableRequest};
use self::{
    core::Core,
    direct_reads::DirectReads,
    disk_lanes::{DiskLaneHost, TableMsg, run_journal, run_table},
    inbox::CoreInbox,
    limits_observer::LimitsObserver,
    read_ahead::{ParallelReads, run_prefetches},
};
use crate::{
    observe::audit::ExpiryObserver,
    observe::metrics::{Metrics, ReadTimer, TurnObserver},
    runtime::{
        edge::ServerEdge,
        flight::Flight,
        request_memory::{AdmissionPermit, RequestMemory, Urgency},
        watch::{WatchStream, WatchTask, Watchers, watchers},
    },
};

/// The status that the core publishes after each batch of inputs.
#[derive(Clone, Debug)]
pub(crate) struct ServerStatus {
    pub(crate) raft: Status,
    /// See [`kvraft_replica::Node::is_current_leader`].
    pub(crate) is_current_leader: bool,
    pub(crate) revision: i64,
    /// The revision of the last compaction.
    pub(crate) compacted: i64,
    pub(crate) key_count: u64,
    pub(crate) operation_counts: OperationCounts,
    /// The cluster version in the applied state.
    pub(crate) cluster_version: u32,
    /// Members that are out of space. While there are any, requests that write a value are
    /// rejected.
    pub(crate) out_of_space: Vec<MemberId>,
    /// Members that are stalled, or whose disks are nearly full.
    pub(crate) degraded_members: Vec<MemberId>,
    pub(crate) condition: Condition,
    /// Alarms raised through the API.
    pub(crate) raised_alarms: Vec<Alarm>,
    /// The request limits of the cluster.
    pub(crate) limits: RequestLimits,
    /// The request limits in this member's configuration.
    pub(crate) configured_limits: RequestLimits,
}

impl ServerStatus {
    /// Returns all alarms in order: those raised through the API, and those of full disks.
    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let of_disk = |member: &MemberId| Alarm { member: *member, kind: AlarmKind::NoSpace };
        let mut alarms: Vec<_> = self.out_of_space.iter().map(of_disk).collect();
        alarms.extend(&self.raised_alarms);
        alarms.sort();
        alarms.dedup();
        alarms
    }
}

/// The monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
struct Clock {
    /// The [`crate::os::boot_time`] at the start.
    origin: Duration,
}

impl Clock {
    fn now(self) -> Now {
        Now { instant: self.instant(), wall_ms: crate::os::wall_ms() }
    }

    fn instant(self) -> Instant {
        Instant::ZERO + crate::os::boot_time().saturating_sub(self.origin)
    }
}

/// An input to the core.
enum CoreIn {
    /// A client request and the waiter for its outcome.
    Request(Ticket, ClientRequest, Waiter),
    /// The client has stopped waiting.
    Cancel(Ticket),
    Lane(LaneIn),
    /// Drops all waiters without a reply.
    Abandon,
}

/// The reply channel of a request, and its memory reservation.
struct Waiter {
    reply: oneshot::Sender<Reply>,
    _admission: AdmissionPermit,
}

impl Waiter {
    fn answer((waiter, reply): (Self, Reply)) {
        // An error means that the client has already cancelled the request.
        drop(waiter.reply.send(reply));
    }
}

/// The replies to one batch of inputs, with their waiters.
type Replies = Vec<(Waiter, Reply)>;

/// The API's and the peer transport's handle to the running replica. It is cheap to share and never
/// blocks.
pub(crate) struct Driver {
    core: Arc<CoreInbox>,
    table: Sender<TableMsg>,
    ticket_next: AtomicU64,
    request_memory: RequestMemory,
    /// Total size in bytes of the peer frames queued for the core.
    peer_frames_size: Arc<AtomicUsize>,
    peer_frames_size_max: usize,
    read_buffers: Mutex<ReadBuffers>,
    /// The size of `read_buffers`, so that a small frame takes no lock.
    read_buffers_size: AtomicUsize,
    threads: Mutex<Vec<JoinHandle<()>>>,
    clock: Clock,
    watchers: Watchers,
    direct_reads: Arc<DirectReads>,
    metrics: Arc<Metrics>,
}

/// A request was rejected because too many are pending.
#[derive(Debug)]
pub(crate) struct Overloaded;

/// A pending request. Dropping it cancels the request, so clients that give up leak nothing.
pub(crate) struct Pending<'a> {
    driver: &'a Driver,
    /// `None` once the request is answered.
    ticket: Option<Ticket>,
    receiver: oneshot::Receiver<Reply>,
    /// Set for a linearizable read.
    read_timer: Option<ReadTimer<'a>>,
}

impl Pending<'_> {
    /// Waits for the reply. Returns `None` if the server is stopping. Cancel-safe.
    pub(crate) async fn reply(&mut self) -> Option<Reply> {
        let reply = (&mut self.receiver).await.ok();
        if let Some(timer) = self.read_timer.take() {
            let is_answered = matches!(reply, Some(Reply { outcome: Outcome::Answered(_), .. }));
            timer.finish(!is_answered);
        }
        self.ticket = None;
        reply
    }

    /// Reports that the client would retry the request on another server.
    pub(crate) fn mark_redirectable(&self) {
        if let Some(ticket) = self.ticket {
            self.driver.core.send(CoreIn::Lane(LaneIn::Node(NodeIn::Redirectable(ticket))));
        }
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            // The memory stays reserved until the core processes the cancellation.
            self.driver.core.send(CoreIn::Cancel(ticket));
        }
    }
}

impl Driver {
    /// Starts the replica's threads, and its tasks on the current runtime.
    pub(crate) fn start(
        replica: Replica,
        request_memory: RequestMemory,
        incarnation: u64,
        flight: Option<Flight>,
        edge: Arc<ServerEdge>,
    ) -> std::io::Result<Self> {
        let clock = Clock { origin: crate::os::boot_time() };
        let (journal_tx, journal_rx) = channel();
        let (table_tx, table_rx) = channel();
        let (replies, reply_batches) = unbounded_channel();
        tokio::spawn(send_replies(reply_batches));
        let (watchers, watch, watch_task) = watchers(replica.watch);
        let peer_frames_size = Arc::new(AtomicUsize::new(0));
        let peer_frames_size_max = edge.peer_buffers.inbox_size;
        let core_timeout = Stall::core_timeout(replica.node.raft().election_timeout());
        let (alive, watchdog) = watchdog::start(Arc::clone(&edge.status_cache), core_timeout)?;
        let metrics = Arc::clone(&edge.metrics);
        let mut core = Core {
            turns: TurnObserver::new(Arc::clone(&metrics), replica.machine.kv().applied().index),
            limits: LimitsObserver::new(request_memory.clone(), replica.node.configured_limits()),
            expiries: ExpiryObserver::new(replica.identity.member, &replica.node),
            node: replica.node,
            machine: replica.machine,
            node_inbox: Vec::new(),
            machine_inbox: Vec::new(),
            outputs: Vec::new(),
            has_unflushed_frames: false,
            pending_replies: Vec::new(),
            waiters: HashMap::new(),
            concurrent_at: Instant::ZERO,
            replies,
            arrived: VecDeque::new(),
            journal: journal_tx,
            table: table_tx.clone(),
            watch,
            peer_frames_size: Arc::clone(&peer_frames_size),
            edge: Arc::clone(&edge),
            flight,
            clock,
            gate_deadline: Instant::NEVER,
            direct_reads: Arc::default(),
            _alive: alive,
        };
        let (prefetch_tx, prefetch_rx) = channel();
        core.machine.set_read_ahead(Box::new(ParallelReads(prefetch_tx)));
        core.begin();
        let direct_reads = Arc::clone(&core.direct_reads);
        let core = Arc::new(CoreInbox::new(core, clock));
        start_tasks(&core, watch_task, &metrics, clock);
        edge.status_cache.set_space(replica.table.space());
        let host = DiskLaneHost { core: Arc::clone(&core), edge, clock };
        let table_host = host.clone();
        let run_core = Arc::clone(&core);
        let prefetch_core = Arc::clone(&core);
        let threads = vec![
            spawn("kvraft-core", move || run_core.run())?,
            spawn("kvraft-journal", move || run_journal(replica.journal, &journal_rx, &host))?,
            spawn("kvraft-table", move || run_table(replica.table, &table_rx, &table_host))?,
            spawn("kvraft-prefetch", move || run_prefetches(&prefetch_rx, &prefetch_core))?,
            watchdog,
        ];
        Ok(Self {
            core,
            table: table_tx,
            ticket_next: AtomicU64::new(first_client_ticket(incarnation).0),
            request_memory,
            peer_frames_size,
            peer_frames_size_max,
            read_buffers: Mutex::default(),
            read_buffers_size: AtomicUsize::new(0),
            threads: Mutex::new(threads),
            clock,
            watchers,
            direct_reads,
            metrics,
        })
    }

    /// The current time on the replica's monotonic clock.
    pub(crate) fn now(&self) -> Instant {
        self.clock.instant()
    }

    pub(crate) async fn sleep_until(&self, at: Instant) {
        tokio::time::sleep(at.since(self.now())).await;
    }

    /// The size of the peers' frames that wait for the core, and of their read buffers.
    pub(crate) fn peer_frames_size_bytes(&self) -> usize {
        self.peer_frames_size.load(Ordering::Relaxed)
            + self.read_buffers_size.load(Ordering::Relaxed)
    }

    pub(crate) fn request_memory(&self) -> &RequestMemory {
        &self.request_memory
    }

    /// Submits a request of approximately `size_bytes`. `make` builds the request from its id
    /// (`Ticket`), because commands contain that id.
    pub(crate) fn request(
        &self,
        size_bytes: usize,
        make: impl FnOnce(Ticket) -> ClientRequest,
    ) -> Result<Pending<'_>, Overloaded> {
        self.request_with_urgency(Urgency::Ordinary, size_bytes, make)
    }

    /// Like [`Self::request`], for a request of any urgency.
    pub(crate) fn request_with_urgency(
        &self,
        urgency: Urgency,
        size_bytes: usize,
        make: impl FnOnce(Ticket) -> ClientRequest,
    ) -> Result<Pending<'_>, Overloaded> {
        let admission = self.request_memory.admit(size_bytes, urgency).ok_or(Overloaded)?;
        Ok(self.submit(admission, make))
    }

    /// Like [`Self::request_with_urgency`], but waits for memory until `until`.
    pub(crate) async fn request_or_wait(
        &self,
        urgency: Urgency,
        until: tokio::time::Instant,
        size_bytes: usize,
        make: impl FnOnce(Ticket) -> ClientRequest,
    ) -> Result<Pending<'_>, Overloaded> {
        let mut admission = self.request_memory.admit(size_bytes, urgency);
        if admission.is_none() {
            // Boxed, so that the futures of requests that do not wait stay small.
            admission = Box::pin(self.request_memory.wait_for_admission(size_bytes, until)).await;
        }
        Ok(self.submit(admission.ok_or(Overloaded)?, make))
    }

    /// Assigns a ticket to an admitted request, and passes it to the core.
    fn submit(
        &self,
        admission: AdmissionPermit,
        make: impl FnOnce(Ticket) -> ClientRequest,
    ) -> Pending<'_> {
        let ticket = Ticket(self.ticket_next.fetch_add(1, Ordering::Relaxed));
        let (reply, receiver) = oneshot::channel();
        // If the core has stopped, the waiter is dropped here, which notifies the receiver.
        let waiter = Waiter { reply, _admission: admission };
        let request = make(ticket);
        let is_timed = matches!(request, ClientRequest::Query { linearizable: true, .. });
        let read_timer = is_timed.then(|| self.metrics.operations.time_read());
        let is_read = matches!(request, ClientRequest::Query { .. });
        let input = CoreIn::Request(ticket, request, waiter);
        if bulk_reads::is_bulk_read(&input) {
            self.core.send(input);
        } else if is_read {
            self.core.put_read(input);
        } else {
            self.core.put_and_step(input);
        }
        Pending { driver: self, ticket: Some(ticket), receiver, read_timer }
    }

    /// Submits a small internal request and waits for its outcome. Returns `None` if it was not
    /// admitted, or if the server is stopping.
    pub(crate) async fn ask(&self, make: impl FnOnce(Ticket) -> ClientRequest) -> Option<Outcome> {
        let mut pending = self.request_with_urgency(Urgency::Urgent, 0, make).ok()?;
        Some(pending.reply().await?.outcome)
    }

    /// Reads the pairs of a batch that are in the table, without the core. Also returns a batch of
    /// the others, if there are any.
    pub(crate) async fn read_stored(&self, batch: PairBatch) -> (StoredPairs, Option<PairBatch>) {
        Arc::clone(&self.direct_reads).read_in_background(batch).await
    }

    pub(crate) fn watch(&self) -> WatchStream {
        self.watchers.open()
    }

    /// Waits until the table has completed `request`. Returns `None` if the server is stopping.
    pub(crate) async fn request_from_table(
        &self,
        request: TableRequest,
    ) -> Option<Result<(), DiskError>> {
        // Wait for memory instead of failing, because the client request that needs this table
        // operation may already have taken effect.
        let _admission = self.request_memory.admit_follow_up().await?;
        let (waiter, outcome) = oneshot::channel();
        drop(self.table.send(TableMsg::Request(request, waiter)));
        outcome.await.ok()
    }

    /// Starts a backup of the current table. Returns `None` if the server is stopping.
    pub(crate) async fn begin_backup(&self) -> Option<Result<kvraft_store::TableView, Damage>> {
        let (waiter, begun) = oneshot::channel();
        drop(self.table.send(TableMsg::Backup(waiter)));
        begun.await.ok()
    }

    /// Queues a peer frame for the next [`Driver::on_delivered`]. Returns false if the inbox is
    /// full.
    pub(crate) fn on_frame(&self, from: MemberId, kind: ConnectionKind, frame: Bytes) -> bool {
        if frame.len() > ReadBuffers::NEGLIGIBLE_BYTES {
            self.update_read_buffers(|buffers| buffers.on_frame(from, kind, frame.len()));
        }
        let buffers_size = self.read_buffers_size.load(Ordering::Relaxed);
        let backlog_max = ReadBuffers::backlog_bytes_max(self.peer_frames_size_max, buffers_size);
        let size = limits::peer_frame_cost(frame.len());
        let backlog_size = self.peer_frames_size.fetch_add(size, Ordering::Relaxed);
        // Only the backlog counts against the share, or a larger frame could never be received.
        let size_max = limits::PEER_INBOX_SIZE_BYTES_MAX.min(backlog_max + size);
        let has_room = limits::peer_frame_fits(frame.len(), backlog_size, size_max);
        if has_room {
            self.core.put(CoreIn::Lane(LaneIn::Node(NodeIn::Frame { from, frame })));
        } else {
            self.peer_frames_size.fetch_sub(size, Ordering::Relaxed);
        }
        has_room
    }

    fn update_read_buffers(&self, change: impl FnOnce(&mut ReadBuffers)) {
        let mut buffers = self.read_buffers.lock();
        change(&mut buffers);
        self.read_buffers_size.store(buffers.size_bytes(), Ordering::Relaxed);
    }

    /// Processes the queued frames. The caller must not hold any lock.
    pub(crate) fn on_delivered(&self) {
        self.core.step();
    }

    pub(crate) fn on_connected(&self, peer: MemberId) {
        self.core.send(CoreIn::Lane(LaneIn::Node(NodeIn::Connected(peer))));
    }

    /// Reports a closed connection to the core. `is_silent` means that it has timed out.
    pub(crate) fn on_disconnected(&self, peer: MemberId, is_silent: bool) {
        self.update_read_buffers(|buffers| buffers.on_disconnected(peer));
        let input = if is_silent { NodeIn::Silent(peer) } else { NodeIn::Disconnected(peer) };
        self.core.send(CoreIn::Lane(LaneIn::Node(input)));
    }

    /// Handles the coordinator's report that it has lost the leader.
    pub(crate) fn on_coordinator_lost_leader(&self) {
        self.core.send(CoreIn::Lane(LaneIn::Node(NodeIn::CoordinatorLostLeader)));
    }

    /// Handles the coordinator's hint that this server should campaign.
    pub(crate) fn on_leader_suspected(&self) {
        self.core.send(CoreIn::Lane(LaneIn::Node(NodeIn::LeaderSuspected)));
    }

    /// Fails all pending requests because the server is stopping. Their outcomes are unknown.
    pub(crate) fn abandon(&self) {
        self.core.send(CoreIn::Abandon);
    }

    /// Stops the threads once accepted writes are complete, and joins them.
    pub(crate) fn stop(&self) {
        self.core.stop();
        for thread in self.threads.lock().drain(..) {
            // A thread that panicked has already ended the process through the panic hook.
            drop(thread.join());
        }
    }
}

/// Starts the tasks that step the core: one for reads, and one for the watchers.
fn start_tasks(core: &Arc<CoreInbox>, watch_task: WatchTask, metrics: &Metrics, clock: Clock) {
    tokio::spawn(Arc::clone(core).step_for_readers());
    let core = Arc::clone(core);
    let deliver = move |input| {
        let input = CoreIn::Lane(input);
        if bulk_reads::is_bulk_read(&input) { core.send(input) } else { core.put_and_step(input) }
    };
    tokio::spawn(watch_task.run(Arc::clone(&metrics.watch), move || clock.instant(), deliver));
}

/// Delivers replies on a runtime thread, where waking a task is cheap.
async fn send_replies(mut replies: UnboundedReceiver<Replies>) {
    while let Some(batch) = replies.recv().await {
        batch.into_iter().for_each(Waiter::answer);
    }
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.to_owned()).spawn(body)
}
