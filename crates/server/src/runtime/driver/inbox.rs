//! The core's input queue, and the choice of the thread that steps it.
//!
//! The core has its own thread, but waking it costs more than processing a single client's input.
//! So a thread that delivers an input to an idle core calls `Core::turn` itself. With several
//! clients the core thread is better, because the inputs that arrive while it wakes form one batch,
//! which shares a disk sync and peer messages.
//!
//! Invariants:
//! - the thread that steps the core takes it out of the inbox, so access is exclusive;
//! - the thread that puts it back wakes the core thread if work remains, or if a deadline precedes
//!   that thread's wake-up time.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use kvraft_base::Instant;
use tokio::sync::Notify;

use super::{Clock, Condvar, Core, CoreIn, Mutex, MutexGuard};

/// Maximum sleep time. Bounds the delay in noticing a stop.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// After several clients were waiting at once, only the core thread processes inputs for this long.
const CONCURRENCY_WINDOW: Duration = Duration::from_millis(10);

/// Maximum number of consecutive `Core::turn` calls on a thread other than the core thread.
const CALLER_TURN_COUNT_MAX: usize = 2;

/// The core's inbox, which also holds the core while it is idle.
pub(super) struct CoreInbox {
    state: Mutex<State>,
    filled: Condvar,
    read_queued: Notify,
    clock: Clock,
}

struct State {
    inputs: VecDeque<CoreIn>,
    /// The idle core. `None` while a thread is running it, and after the driver has stopped.
    core: Option<Box<Core>>,
    /// The core thread's wake-up time, if it is sleeping.
    sleeps_until: Option<Instant>,
    is_stopping: bool,
}

impl CoreInbox {
    pub(super) fn new(core: Core, clock: Clock) -> Self {
        let state = State {
            inputs: VecDeque::new(),
            core: Some(Box::new(core)),
            sleeps_until: None,
            is_stopping: false,
        };
        Self { state: Mutex::new(state), filled: Condvar::new(), read_queued: Notify::new(), clock }
    }

    /// Queues an input for the core thread.
    pub(super) fn send(&self, input: CoreIn) {
        let mut state = self.state.lock();
        state.put(input);
        self.wake(state);
    }

    /// Queues an input without waking the core. The caller must then call [`CoreInbox::step`].
    pub(super) fn put(&self, input: CoreIn) {
        self.state.lock().put(input);
    }

    /// Processes the queued inputs on this thread if the core is idle, or else leaves them to the
    /// core thread. The caller must not hold any lock that
    /// [`ServerEdge`](crate::runtime::edge::ServerEdge) needs.
    pub(super) fn step(&self) {
        self.step_if_idle(self.state.lock());
    }

    pub(super) fn put_and_step(&self, input: CoreIn) {
        let mut state = self.state.lock();
        state.put(input);
        self.step_if_idle(state);
    }

    /// Like [`CoreInbox::put_and_step`], for an input that may block in a table read. A separate
    /// task processes the input, because the caller's task serves a connection and must stay able
    /// to end that connection's streams. The runtime normally runs the separate task next, on the
    /// same thread.
    pub(super) fn put_read(&self, input: CoreIn) {
        let mut state = self.state.lock();
        state.put(input);
        if state.core.as_ref().is_none_or(|core| self.is_concurrent(core)) {
            return self.wake(state);
        }
        drop(state);
        self.read_queued.notify_one();
    }

    /// The task that processes the inputs queued by [`CoreInbox::put_read`].
    pub(super) async fn step_for_readers(self: Arc<Self>) {
        loop {
            self.read_queued.notified().await;
            let state = self.state.lock();
            if state.is_stopping {
                return;
            }
            self.step_if_idle(state);
        }
    }

    /// Whether several clients were recently waiting at once.
    fn is_concurrent(&self, core: &Core) -> bool {
        self.clock.instant().since(core.concurrent_at) < CONCURRENCY_WINDOW
    }

    fn step_if_idle<'a>(&'a self, mut state: MutexGuard<'a, State>) {
        // If another thread is stepping the core, it will see the new inputs.
        let Some(core) = &state.core else { return };
        if state.inputs.is_empty() {
            return;
        }
        if !self.is_concurrent(core) {
            state = self.run_turns(state, CALLER_TURN_COUNT_MAX);
        }
        let would_wake_late = state.sleeps_until.is_some_and(|until| state.due() < until);
        if would_wake_late {
            self.wake(state);
        }
    }

    /// Wakes the core thread if it sleeps, unless another thread is stepping the core.
    fn wake(&self, mut state: MutexGuard<'_, State>) {
        if state.core.is_some() && state.sleeps_until.take().is_some() {
            // Unlock first, or the core thread would wake only to wait for the lock.
            drop(state);
            self.filled.notify_one();
        }
    }

    /// Calls `Core::turn` while there is work, at most `count_max` times.
    fn run_turns<'a>(
        &'a self,
        mut state: MutexGuard<'a, State>,
        count_max: usize,
    ) -> MutexGuard<'a, State> {
        let Some(mut core) = state.core.take() else { return state };
        for _ in 0..count_max {
            core.take(&mut state.inputs);
            drop(state);
            core.turn();
            state = self.state.lock();
            let is_idle = state.inputs.is_empty() && !core.has_work();
            if state.is_stopping || is_idle {
                break;
            }
        }
        state.core = Some(core);
        state
    }

    /// The main loop of the core thread.
    pub(super) fn run(&self) {
        let mut state = self.state.lock();
        loop {
            if state.is_stopping
                && let Some(core) = state.core.take()
            {
                // Dropping these inputs signals to their waiters that the server has stopped.
                let unprocessed = std::mem::take(&mut state.inputs);
                drop(state);
                drop(unprocessed);
                return core.finish();
            }
            let now = self.clock.instant();
            let due = state.due();
            if due <= now {
                state = self.run_turns(state, usize::MAX);
                continue;
            }
            let sleep = due.since(now).min(SLEEP_MAX);
            state.sleeps_until = Some(now + sleep);
            self.filled.wait_for(&mut state, sleep);
            state.sleeps_until = None;
        }
    }

    /// Stops the core thread. Unprocessed inputs are dropped.
    pub(super) fn stop(&self) {
        self.state.lock().is_stopping = true;
        self.read_queued.notify_one();
        self.filled.notify_one();
    }
}

impl State {
    fn put(&mut self, input: CoreIn) {
        if !self.is_stopping {
            self.inputs.push_back(input);
        }
    }

    /// The time at which the core thread next has work. It is `Instant::NEVER` while another thread
    /// is running the core, because that thread wakes the core thread afterwards.
    fn due(&self) -> Instant {
        match &self.core {
            None => Instant::NEVER,
            Some(core) if self.inputs.is_empty() && !self.is_stopping && !core.has_work() => {
                core.deadline()
            }
            Some(_) => Instant::ZERO,
        }
    }
}
