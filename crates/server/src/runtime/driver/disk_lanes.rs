//! The journal and table threads, which block on disk IO.

mod migration_log;
mod table_queue;
mod upkeep_timer;

use std::{
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant as StdInstant},
};

use bytes::Bytes;
use kvraft_base::{Damage, DiskError, Index, MemberId};
use kvraft_replica::{
    ConnectionKind, Fatal, Host, IntegrityEvent, JournalIn, JournalLane, LaneIn, LaneOutput,
    MachineIn, NodeIn, NotSent, TableIn, TableLane, policy::UpkeepPace, route,
};
use kvraft_store::TableView;
use tokio::sync::oneshot;

use self::{table_queue::TableQueue, upkeep_timer::UpkeepTimer};
use super::{Clock, CoreIn, inbox::CoreInbox, quota_warning::QuotaWarning};
use crate::runtime::edge::ServerEdge;

/// A journal batch with this many entries indicates concurrent writers.
const SHARED_BATCH_ENTRY_COUNT: usize = 4;

/// How often the table checks whether responses in progress still need compacted records.
const PIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The longest time between two calls of `TableLane::step`. It is called even without input, to
/// pick up any corruption that a running backup has found.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) enum JournalMsg {
    In(JournalIn),
    Stop,
}

pub(super) enum TableMsg {
    In(TableIn),
    Request(TableRequest, TableWaiter),
    Backup(oneshot::Sender<Result<TableView, Damage>>),
    Stop,
}

/// A table operation that an API handler can wait for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TableRequest {
    /// Completes when everything up to this index is checkpointed.
    Checkpointed(Index),
    /// Completes when the log up to this index is checkpointed, and the revisions that it compacted
    /// are removed from the table.
    Compacted(Index),
    /// Completes when the table has been rewritten.
    Defragmented,
}

impl TableRequest {
    /// The result, once the request has completed or failed.
    fn outcome(self, lane: &TableLane) -> Option<Result<(), DiskError>> {
        match self {
            Self::Checkpointed(index) => (index <= lane.checkpointed()).then_some(Ok(())),
            Self::Compacted(index) => lane.is_compacted(index).then_some(Ok(())),
            Self::Defragmented => lane.defragmented().map(|it| it.map_err(Clone::clone)),
        }
    }

    /// Whether the request waits for background work: compaction or defragmentation.
    fn needs_upkeep(self) -> bool {
        matches!(self, Self::Compacted(_) | Self::Defragmented)
    }

    /// Whether the state machine must produce a checkpoint before this request can complete.
    fn needs_checkpoint(self, lane: &TableLane) -> bool {
        match self {
            Self::Checkpointed(index) | Self::Compacted(index) => lane.checkpointed() < index,
            Self::Defragmented => false,
        }
    }
}

/// Receives the result of a `TableRequest`.
pub(super) type TableWaiter = oneshot::Sender<Result<(), DiskError>>;

/// The main loop of the journal thread. All inputs that are waiting share one sync.
pub(super) fn run_journal(
    mut lane: JournalLane,
    inputs: &Receiver<JournalMsg>,
    host: &DiskLaneHost,
) {
    let mut inbox = Vec::new();
    let mut outputs = Vec::new();
    let mut is_running = true;
    let mut last_entry_count = 0;
    while is_running {
        let Ok(first) = inputs.recv() else {
            return;
        };
        // Many clients are writing. If all CPUs are busy, the waiting threads add their writes to
        // this batch, which saves syncs. With an idle CPU, this returns at once.
        if last_entry_count >= SHARED_BATCH_ENTRY_COUNT {
            std::thread::yield_now();
        }
        for message in std::iter::once(first).chain(inputs.try_iter()) {
            match message {
                JournalMsg::In(input) => inbox.push(input),
                JournalMsg::Stop => is_running = false,
            }
        }
        last_entry_count = inbox.iter().map(entry_count).sum();
        let began = StdInstant::now();
        lane.persist(&mut inbox, &mut outputs);
        if outputs.iter().any(|output| matches!(output, LaneOutput::Node(NodeIn::Durable(_)))) {
            host.edge.metrics.on_journal_synced(began.elapsed());
        }
        // Acknowledge the writes first, because releasing a segment takes further syncs.
        host.route(&mut outputs);
        lane.maintain(&mut outputs);
        if !outputs.is_empty() {
            host.route(&mut outputs);
        }
    }
    if let Err(error) = lane.stop() {
        tracing::warn!(
            %error,
            "cannot record the end of the journal; the next start treats this stop as a crash"
        );
    }
}

fn entry_count(input: &JournalIn) -> usize {
    match input {
        JournalIn::Write(write) => write.entries.len(),
        _ => 0,
    }
}

/// The main loop of the table thread, which alternates between its inputs and background work.
pub(super) fn run_table(mut lane: TableLane, inputs: &Receiver<TableMsg>, host: &DiskLaneHost) {
    let DiskLaneHost { edge, clock, .. } = host;
    let mut inputs = TableQueue::new(inputs);
    let mut inbox = Vec::new();
    let mut outputs = Vec::new();
    let mut waiting = Vec::new();
    let mut quota_warning = QuotaWarning::new(edge.metrics.quota);
    let mut pace = UpkeepPace::default();
    let mut timer = UpkeepTimer::default();
    // When the next step of background work (compaction or defragmentation) is due, if any.
    let mut slice_due: Option<StdInstant> = None;
    loop {
        // Once a step of background work is due, at most one batch is handled before it, so
        // messages cannot starve it.
        let wait = match slice_due {
            None if lane.has_compacted_records() => PIN_POLL_INTERVAL,
            None => IDLE_INTERVAL,
            Some(due) => due.saturating_duration_since(StdInstant::now()),
        };
        let message = inputs.recv_timeout(wait.min(lane.deadline().since(clock.instant())));
        let is_request = matches!(message, Ok(TableMsg::Request(..)));
        match message {
            Ok(TableMsg::In(input)) => inputs.take_batch(input, &mut inbox),
            Ok(TableMsg::Request(request, waiter)) => {
                if matches!(request, TableRequest::Defragmented) {
                    inbox.push(TableIn::Defragment);
                }
                waiting.push((request, waiter));
            }
            // An error means that the client has disconnected, so the backup is dropped.
            Ok(TableMsg::Backup(waiter)) => drop(waiter.send(lane.begin_backup())),
            Err(RecvTimeoutError::Timeout) => {}
            Ok(TableMsg::Stop) | Err(RecvTimeoutError::Disconnected) => return,
        }
        let began = StdInstant::now();
        let before = lane.checkpointed();
        if slice_due.is_some_and(|due| due <= began) {
            slice_due = None;
            inbox.push(TableIn::GoOn);
        }
        timer.before_step(&inbox, &edge.metrics.operations);
        lane.step(clock.now(), &mut inbox, &mut outputs);
        timer.after_step(&lane, &edge.metrics.operations);
        let has_checkpointed = lane.checkpointed() > before;
        if has_checkpointed {
            edge.metrics.on_checkpoint(began.elapsed());
        }
        // The lane requests its next step of background work with `GoOn`, which is delayed until
        // `slice_due`.
        let is_go_on = |output: &mut LaneOutput| matches!(output, LaneOutput::Table(TableIn::GoOn));
        let has_upkeep = outputs.extract_if(.., is_go_on).count() > 0;
        host.route(&mut outputs);
        log_rejected_snapshot(&mut lane);
        edge.status_cache.set_space(lane.space());
        quota_warning.observe(lane.quota_used_bytes());
        complete_requests(&mut waiting, &lane);
        if has_upkeep {
            let status = edge.status_cache.snapshot();
            let is_needed = waiting.iter().any(|(request, _)| request.needs_upkeep())
                || quota_warning.is_raised()
                || !status.out_of_space.is_empty();
            let took = began.elapsed();
            let counts = status.operation_counts;
            let rest = pace.next_slice(&mut lane, clock.instant(), took, counts, is_needed);
            slice_due = Some(StdInstant::now() + rest.unwrap_or_default());
        }
        // A checkpoint may cover only some of the pending changes, so after each checkpoint, check
        // whether a waiting request needs another.
        let may_need = is_request || has_checkpointed;
        if may_need && waiting.iter().any(|(request, _)| request.needs_checkpoint(&lane)) {
            host.core.send(CoreIn::Lane(LaneIn::Machine(MachineIn::Checkpoint)));
        }
    }
}

fn log_rejected_snapshot(lane: &mut TableLane) {
    if let Some(defect) = lane.take_rejection() {
        tracing::error!(
            %defect,
            "rejected an invalid or unreadable snapshot and kept the table; if this repeats \
             and this server's disk is sound, move leadership to another member and replace \
             the sender"
        );
    }
}

/// Answers the finished requests, and drops the cancelled ones.
fn complete_requests(waiting: &mut Vec<(TableRequest, TableWaiter)>, lane: &TableLane) {
    for (request, waiter) in std::mem::take(waiting) {
        match request.outcome(lane) {
            Some(outcome) => drop(waiter.send(outcome)),
            None if waiter.is_closed() => {}
            None => waiting.push((request, waiter)),
        }
    }
}

/// The [`Host`] that routes the outputs of the journal and table threads. These include no replies
/// and no Raft events.
#[derive(Clone)]
pub(super) struct DiskLaneHost {
    pub(super) core: Arc<CoreInbox>,
    pub(super) edge: Arc<ServerEdge>,
    pub(super) clock: Clock,
}

impl DiskLaneHost {
    fn route(&self, outputs: &mut Vec<LaneOutput>) {
        outputs.drain(..).for_each(|output| route(output, &mut &*self));
        self.core.step();
    }
}

impl Host for &DiskLaneHost {
    fn deliver(&mut self, input: LaneIn) {
        self.core.put(CoreIn::Lane(input));
    }

    fn send(&mut self, to: MemberId, kind: ConnectionKind, frame: Bytes) -> Result<(), NotSent> {
        self.edge.enqueue_for_peer(to, kind, frame)?;
        self.edge.flush_peers();
        Ok(())
    }

    fn on_integrity(&mut self, event: IntegrityEvent) {
        self.edge.metrics.integrity.on_event(&event);
    }

    fn on_fatal(&mut self, fatal: Fatal) {
        self.edge.on_fatal(fatal);
    }
}
