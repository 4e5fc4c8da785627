//! The state of the simulated machines and clients that run a user-defined system.

use std::{collections::VecDeque, time::Duration};

use kvraft_base::Instant;
use kvraft_simdisk::SimDisk;

use super::{Input, System};
use crate::{clock::Clock, stage::script::Line};

pub(super) const WALL_ORIGIN_MS: i64 = 1_700_000_000_000;

/// A machine: its disk and clocks outlive its process.
pub(super) struct Host<S: System> {
    pub(super) disk: SimDisk,
    pub(super) clock: Clock,
    pub(super) process: Option<S::Server>,
    /// Increases with every process start. Events for an earlier incarnation are ignored.
    pub(super) incarnation: u64,
    pub(super) is_paused: bool,
    /// The time at which the last step's disk operations complete.
    pub(super) busy_until: Instant,
    /// Inputs queued while the server is paused or busy.
    pub(super) waiting: VecDeque<Input<S>>,
    /// The timer's deadline, on the server's own clock.
    pub(super) wake_at: Option<Instant>,
}

impl<S: System> Host<S> {
    pub(super) fn new(disk: SimDisk) -> Self {
        Self {
            disk,
            clock: Clock::new(WALL_ORIGIN_MS),
            process: None,
            incarnation: 0,
            is_paused: false,
            busy_until: Instant::ZERO,
            waiting: VecDeque::new(),
            wake_at: None,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Ends the process and drops its pending inputs.
    pub(super) fn end(&mut self) {
        self.process = None;
        self.is_paused = false;
        self.busy_until = Instant::ZERO;
        self.waiting.clear();
        self.wake_at = None;
        self.disk = self.disk.reboot();
        // Discard the disk latency that the dead process accrued, so that it does not delay the
        // next one.
        let _: Duration = self.disk.take_cost();
    }
}

/// A client and its remaining operations.
pub(super) struct ClientState<S: System> {
    pub(super) client: S::Client,
    pub(super) lines: VecDeque<Line<S::Operation>>,
    /// The index of the pending call.
    pub(super) pending_call: Option<usize>,
    pub(super) wake_at: Option<Instant>,
}

impl<S: System> ClientState<S> {
    pub(super) fn is_done(&self) -> bool {
        self.pending_call.is_none() && self.lines.is_empty()
    }
}
