//! The flight recorder, which stores the inputs of the Raft node and the state machine in a ring of
//! files for replay and inspection.
//!
//! The core thread encodes each batch of inputs ([`kvraft_replica::flight::TurnWriter`]) into a
//! bounded buffer. A writer thread drains it every `BATCH_DELAY`, or every second while there are
//! only heartbeats. Files are never synced: they survive a process crash, and most survive a power
//! loss.
//!
//! Invariants:
//! - the core never waits for the recorder. If the buffer is full, inputs go unrecorded and the
//!   segment (the current file) ends. The next segment starts with an image of the core's state;
//! - the ring never exceeds its size limit, and the oldest segment is evicted first;
//! - while the disk is nearly full, recording pauses and the ring shrinks to a quarter;
//! - files and their directory may be deleted at any time. Recording continues in the next file;
//! - a write error stops only the recording. The ring then also shrinks to a quarter, since the
//!   disk is probably full.
//!
//! Limitation: if the state machine's image exceeds a sixteenth of the ring, only the Raft node is
//! recorded, without large values.

mod ring;

use std::{
    collections::VecDeque,
    path::PathBuf,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use kvraft_base::{ClusterId, MemberId};
use kvraft_replica::{
    LaneOutput, MachineIn, MachineLane, MemoryBudget, MemoryShare, Node, NodeIn, Now,
    flight::{Cut, Follows, Image, KIND_RECORDS, TurnWriter},
};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::os::contain::contain;
use ring::Ring;
pub(crate) use ring::make_private;
pub use ring::{flight_file_name, flight_files};

/// Maximum size of the write buffer, unless the memory limit lowers it.
const BUFFER_SIZE_BYTES_MAX: usize = 8 << 20;

/// The capacity up to which a buffer is reused even if it was mostly empty. Growing a buffer copies
/// it on the core's thread.
const SPARE_SIZE_BYTES_MAX: usize = 256 << 10;

/// How long the writer collects records before it writes them. A killed process loses the records
/// of this period. A delay a quarter as long would double the cost of recording.
const BATCH_DELAY: Duration = Duration::from_millis(40);

/// Maximum write delay while there are only heartbeats.
const QUIET_TIME_MAX: Duration = Duration::from_secs(1);

/// Timeout for flushing the buffer before the process exits.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(1);

/// How long recording pauses after a segment did not fit into the ring, usually because of
/// large requests in progress. The pause doubles with each further failure, since each attempt
/// copies the state.
const SEGMENT_RETRY_DELAY: Duration = Duration::from_millis(500);

pub(crate) struct FlightConfig {
    pub(crate) directory: PathBuf,
    /// The ring's size limit, in bytes.
    pub(crate) size_bytes: u64,
    pub(crate) cluster: ClusterId,
    pub(crate) member: MemberId,
    pub(crate) incarnation: u64,
}

/// A unit of work for the writer thread.
enum Item {
    /// Begins a segment with this state.
    Image(Box<Image>, Follows),
    /// A block of encoded input batches.
    Records(Vec<u8>),
    /// Ends the segment, for this reason.
    Cut(Cut),
    /// Deletes most of the recording because the disk is nearly full.
    Shrink,
}

#[derive(Default)]
struct State {
    items: VecDeque<Item>,
    size_bytes: usize,
    /// The allocation of an already written block, for reuse.
    spare: Vec<u8>,
    /// Whether the writer is asleep and must be woken for an urgent item. Otherwise it will soon
    /// poll the buffer on its own.
    is_idle: bool,
    /// Whether the buffer holds records other than heartbeats, which should be written promptly.
    is_urgent: bool,
    /// A flush is waiting for the buffer to drain.
    is_flushing: bool,
    is_stopping: bool,
    is_writing: bool,
}

impl State {
    fn has_unwritten_items(&self) -> bool {
        !self.items.is_empty() || self.is_writing
    }

    fn must_write_promptly(&self) -> bool {
        self.is_urgent || self.is_flushing || self.is_stopping
    }
}

/// State shared by the core and the writer.
struct Sink {
    size_bytes_max: usize,
    state: Mutex<State>,
    filled: Condvar,
    drained: Condvar,
    /// Set when the current file is full, to ask the core for the state image that starts the next.
    wants_image: AtomicBool,
    /// The last segment or its state image did not fit into the ring, so the inputs recorded since
    /// then are discarded.
    has_overflowed: AtomicBool,
    /// Recording has stopped after an error. Set while `state` is locked.
    has_failed: AtomicBool,
}

/// All recorders in the process, for flushing before exit.
static SINKS: Mutex<Vec<Weak<Sink>>> = Mutex::new(Vec::new());

/// Writes out all buffered recordings, with a timeout of one second. Call this before ending the
/// process.
pub fn flush_flight_recorders() {
    let sinks = SINKS.lock().clone();
    sinks.iter().filter_map(Weak::upgrade).for_each(|sink| sink.flush());
}

/// The part of the flight recorder that the core calls. It encodes inputs for the writer thread.
pub(crate) struct Flight {
    sink: Arc<Sink>,
    writer: Option<JoinHandle<()>>,
    machine_image_size_bytes_max: u64,
    /// Encodes each batch of inputs. `None` while recording is paused.
    turns: Option<TurnWriter>,
    /// How the next segment follows the previous one: as the first, directly, or after a gap.
    next: Follows,
    /// Recording stays paused until this time, after a segment did not fit into the ring.
    retry_at: kvraft_base::Instant,
    retry_delay: Duration,
    /// Recording is paused because the disk is nearly full.
    is_disk_scarce: bool,
    /// Whether the current batch of inputs caused more than heartbeats, and so should be written
    /// promptly.
    is_urgent: bool,
}

impl Flight {
    pub(crate) fn start(config: FlightConfig, budget: MemoryBudget) -> std::io::Result<Self> {
        let sink = Arc::new(Sink::new(budget.cap(BUFFER_SIZE_BYTES_MAX, MemoryShare::Backlog)));
        let machine_image_size_bytes_max = config.size_bytes / 16;
        let ring = Ring::open(config)?;
        let shared = Arc::clone(&sink);
        let writer = std::thread::Builder::new()
            .name("kvraft-flight".to_owned())
            .spawn(move || write(&shared, ring))?;
        let mut sinks = SINKS.lock();
        sinks.retain(|sink| sink.strong_count() > 0);
        sinks.push(Arc::downgrade(&sink));
        Ok(Self {
            sink,
            writer: Some(writer),
            machine_image_size_bytes_max,
            turns: None,
            next: Follows::Start,
            retry_at: kvraft_base::Instant::ZERO,
            retry_delay: Duration::ZERO,
            is_disk_scarce: false,
            is_urgent: false,
        })
    }

    /// Records a batch of inputs before the core processes it, so that the recording has it even if
    /// processing fails.
    pub(crate) fn begin(
        &mut self,
        now: Now,
        (node, node_inbox): (&mut Node, &[NodeIn]),
        (machine, machine_inbox): (&mut MachineLane, &[MachineIn]),
    ) {
        if self.sink.has_failed.load(Ordering::Relaxed) {
            return self.pause(machine, None);
        }
        if self.pause_if_scarce(node.is_disk_scarce(), machine) {
            return self.count_missed_turn();
        }
        if self.sink.has_overflowed.load(Ordering::Relaxed) {
            self.back_off(now, machine);
        }
        if now.instant < self.retry_at {
            return self.count_missed_turn();
        }
        if self.turns.is_none() || self.sink.wants_image.load(Ordering::Relaxed) {
            self.begin_segment(node, machine);
        }
        let Some(turns) = &mut self.turns else {
            return self.count_missed_turn();
        };
        // An installed snapshot replaces the state, so recording must continue from a new image.
        if !turns.turn(now, node_inbox, machine_inbox) {
            return self.pause(machine, Some(Cut::Installed));
        }
        self.flush_turns(machine);
    }

    /// Pauses recording after a segment did not fit; see [`SEGMENT_RETRY_DELAY`].
    fn back_off(&mut self, now: Now, machine: &mut MachineLane) {
        self.sink.has_overflowed.store(false, Ordering::Relaxed);
        self.pause(machine, Some(Cut::Lost));
        let is_repeated = now.instant < self.retry_at + self.retry_delay;
        self.retry_delay = if is_repeated { self.retry_delay * 2 } else { SEGMENT_RETRY_DELAY };
        self.retry_at = now.instant + self.retry_delay;
        tracing::info!(
            retry_in = ?self.retry_delay,
            "flight recorder: paused, because one file would exceed the recorder's size limit"
        );
    }

    /// Pauses recording and frees space while the disk is nearly full. Returns `is_scarce`.
    fn pause_if_scarce(&mut self, is_scarce: bool, machine: &mut MachineLane) -> bool {
        if is_scarce && !self.is_disk_scarce {
            self.pause(machine, Some(Cut::Lost));
            self.sink.push(Item::Shrink);
        }
        self.is_disk_scarce = is_scarce;
        is_scarce
    }

    /// Ends the current segment, and begins the next with an image of the core's state. Does
    /// nothing if the buffer is half full, or if no image can be taken now.
    fn begin_segment(&mut self, node: &mut Node, machine: &mut MachineLane) {
        if !self.sink.has_room() {
            return;
        }
        let max = self.machine_image_size_bytes_max;
        let Some(image) = Image::of(node, machine, max) else { return };
        self.sink.wants_image.store(false, Ordering::Relaxed);
        if self.turns.is_some() {
            self.sink.push(Item::Cut(Cut::Full));
        }
        self.turns.get_or_insert_with(|| TurnWriter::new(machine)).begin_segment(&image);
        let follows = std::mem::replace(&mut self.next, Follows::Nothing);
        self.sink.push(Item::Image(Box::new(image), follows));
    }

    /// Records the result of the node's step.
    pub(crate) fn node_done(&mut self, node: &Node, outputs: &[LaneOutput]) {
        if let Some(turns) = &mut self.turns {
            turns.node_done(node, outputs);
            self.is_urgent = outputs.iter().any(is_urgent);
        }
    }

    /// Records that the core has finished a batch of inputs, and queues its records for the writer.
    pub(crate) fn end(&mut self, machine: &mut MachineLane, outputs: &[LaneOutput]) {
        if let Some(turns) = &mut self.turns {
            turns.end(machine, outputs);
            self.is_urgent |= outputs.iter().any(is_urgent);
            self.flush_turns(machine);
            self.is_urgent = false;
        }
    }

    /// Moves the encoded inputs to the writer's buffer, or pauses recording if they do not fit.
    fn flush_turns(&mut self, machine: &mut MachineLane) {
        let Some(turns) = &mut self.turns else { return };
        let size_bytes = turns.bytes().len();
        let has_room = self.sink.push_records(turns.bytes(), self.is_urgent);
        turns.clear();
        if !has_room {
            if size_bytes > self.sink.size_bytes_max / 2 {
                tracing::debug!(
                    size_bytes,
                    "flight recorder: skipped a batch of inputs with large requests"
                );
            } else {
                tracing::warn!("flight recorder: skipping inputs because the disk is too slow");
            }
            self.pause(machine, Some(Cut::Lost));
        }
    }

    /// Ends the current segment of the recording. Nothing is recorded until a new segment starts.
    fn pause(&mut self, machine: &mut MachineLane, cut: Option<Cut>) {
        if let Some(turns) = self.turns.take() {
            turns.stop(machine);
            self.next = Follows::Gap(1);
            if let Some(cut) = cut {
                self.sink.push(Item::Cut(cut));
            }
        }
    }

    fn count_missed_turn(&mut self) {
        if let Follows::Gap(count) = &mut self.next {
            *count += 1;
        }
    }

    /// Records that the core has stopped. Dropping `self` then waits for the writer to finish.
    pub(crate) fn finish(mut self) {
        if self.turns.take().is_some() {
            self.sink.push(Item::Cut(Cut::Stopped));
        }
    }
}

/// Whether the inputs that produced `output` should be written to the recording promptly. Peer
/// frames do not count, because an idle server mostly sends or answers heartbeats.
fn is_urgent(output: &LaneOutput) -> bool {
    !matches!(output, LaneOutput::Peer { .. })
}

impl Drop for Flight {
    fn drop(&mut self) {
        self.sink.state.lock().is_stopping = true;
        self.sink.filled.notify_one();
        // The result of `join` can be ignored: a panic in the writer would have ended the process.
        drop(self.writer.take().map(JoinHandle::join));
    }
}

impl Sink {
    fn new(size_bytes_max: usize) -> Self {
        Self {
            size_bytes_max,
            state: Mutex::default(),
            filled: Condvar::new(),
            drained: Condvar::new(),
            wants_image: AtomicBool::new(false),
            has_overflowed: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
        }
    }

    fn has_room(&self) -> bool {
        self.state.lock().size_bytes < self.size_bytes_max / 2
    }

    /// Queues a small or rare item, without a size check.
    fn push(&self, item: Item) {
        let mut state = self.state.lock();
        state.items.push_back(item);
        self.wake(&mut state);
    }

    fn wake(&self, state: &mut State) {
        state.is_urgent = true;
        if std::mem::take(&mut state.is_idle) {
            self.filled.notify_one();
        }
    }

    /// Returns false if the buffer is full.
    fn push_records(&self, bytes: &[u8], is_urgent: bool) -> bool {
        let mut state = self.state.lock();
        if state.size_bytes + bytes.len() > self.size_bytes_max {
            return false;
        }
        state.size_bytes += bytes.len();
        // Also wake the writer once the buffer is an eighth full. That much data means real
        // traffic, not just heartbeats, and the buffer could overflow before the writer wakes on
        // its own.
        if is_urgent || state.size_bytes >= self.size_bytes_max / 8 {
            self.wake(&mut state);
        }
        if let Some(Item::Records(last)) = state.items.back_mut() {
            last.extend_from_slice(bytes);
            return true;
        }
        let mut block = std::mem::take(&mut state.spare);
        block.push(KIND_RECORDS);
        block.extend_from_slice(bytes);
        state.items.push_back(Item::Records(block));
        true
    }

    /// Waits until the writer has written all items or has failed, for at most [`FLUSH_TIME_MAX`].
    fn flush(&self) {
        let until = Instant::now() + FLUSH_TIME_MAX;
        let mut state = self.state.lock();
        while state.has_unwritten_items() && !self.has_failed.load(Ordering::Relaxed) {
            state.is_flushing = true;
            self.filled.notify_one();
            if self.drained.wait_until(&mut state, until).timed_out() {
                return;
            }
        }
    }

    /// Returns the next items to write, or `None` after a stop. Under load, the writer polls every
    /// `BATCH_DELAY` and needs no wake-up.
    fn take(&self) -> Option<VecDeque<Item>> {
        let mut state = self.state.lock();
        self.wait_for_batch(&mut state);
        let until = Instant::now() + QUIET_TIME_MAX;
        while !state.must_write_promptly() && Instant::now() < until {
            state.is_idle = true;
            self.filled.wait_until(&mut state, until);
            self.wait_for_batch(&mut state);
        }
        if state.is_stopping && state.items.is_empty() {
            return None;
        }
        state.is_idle = false;
        state.is_urgent = false;
        state.is_flushing = false;
        state.is_writing = true;
        state.size_bytes = 0;
        Some(std::mem::take(&mut state.items))
    }

    /// Waits briefly for more data, unless a flush or a stop is pending.
    fn wait_for_batch(&self, state: &mut MutexGuard<'_, State>) {
        self.filled.wait_while_for(state, |it| !it.is_flushing && !it.is_stopping, BATCH_DELAY);
    }

    /// Keeps a written block's allocation for reuse, unless it is oversized or a larger one is kept.
    fn recycle(&self, mut block: Vec<u8>) {
        let is_oversized = block.capacity() > SPARE_SIZE_BYTES_MAX.max(block.len() * 8);
        block.clear();
        let spare = &mut self.state.lock().spare;
        if spare.capacity() < block.capacity() && !is_oversized {
            *spare = block;
        }
    }

    /// Ends the write that [`Self::take`] began, and wakes any waiting flush.
    fn finish_write(&self, has_failed: bool) {
        let mut state = self.state.lock();
        state.is_writing = false;
        if has_failed {
            state.items.clear();
            self.has_failed.store(true, Ordering::Relaxed);
        }
        self.drained.notify_all();
    }
}

/// The main loop of the writer thread.
fn write(sink: &Sink, mut ring: Ring) {
    while let Some(items) = sink.take() {
        let note_overflow = |fits: bool| {
            sink.has_overflowed.fetch_or(!fits, Ordering::Relaxed);
        };
        let write_item = |item| match item {
            Item::Image(image, follows) => ring.begin(&image, follows).map(note_overflow),
            Item::Records(block) => {
                let appended = ring.append(&block);
                sink.recycle(block);
                appended.map(note_overflow)
            }
            Item::Cut(cut) => ring.end(cut),
            Item::Shrink => ring.shrink(),
        };
        let written = contain("flight recorder", || items.into_iter().try_for_each(write_item));
        let written = written.unwrap_or_else(|| Err(std::io::Error::other("internal error")));
        if written.is_ok() && ring.is_full() {
            sink.wants_image.store(true, Ordering::Relaxed);
        }
        if let Err(error) = &written {
            tracing::warn!("flight recorder: {error}; recording is disabled until the next start");
            if let Err(error) = ring.abort() {
                tracing::warn!("flight recorder: cannot delete old files: {error}");
            }
        }
        sink.finish_write(written.is_err());
        if written.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_buffer_is_reused_unless_oversized() {
        let sink = Sink::new(BUFFER_SIZE_BYTES_MAX);
        for size in [100, SPARE_SIZE_BYTES_MAX, 200, SPARE_SIZE_BYTES_MAX + 1] {
            sink.recycle(Vec::with_capacity(size));
        }
        assert!(sink.push_records(b"x", false));
        let Some(Item::Records(block)) = sink.state.lock().items.pop_front() else { panic!() };
        assert_eq!(block, [KIND_RECORDS, b'x']);
        assert_eq!(block.capacity(), SPARE_SIZE_BYTES_MAX);
    }

    /// Records of forwarded client writes do not wake the writer on their own, but they pile up
    /// when the leader hangs.
    #[test]
    fn large_backlog_wakes_the_writer() {
        let sink = Sink::new(BUFFER_SIZE_BYTES_MAX);
        assert!(sink.push_records(b"heartbeat", false));
        assert!(!sink.state.lock().is_urgent);
        assert!(sink.push_records(&[0; BUFFER_SIZE_BYTES_MAX / 8], false));
        assert!(sink.state.lock().is_urgent);
    }
}
