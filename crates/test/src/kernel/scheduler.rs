//! The virtual clock, and the choice of the next thread. No IO.
//!
//! Invariants:
//! - every choice depends only on the seed and on earlier calls, never on an address;
//! - the clock jumps to a deadline only when no thread is ready, so computation takes no time.

use std::{cmp::Reverse, os::fd::RawFd, sync::Arc, time::Duration};

use kvraft_base::Prng;

use super::{Gate, Pid, usage::Burst};

/// The delay until a thread notices an event on its sockets. It serves as the network's latency.
const EVENT_DELAY_MIN: Duration = Duration::from_micros(20);
const EVENT_DELAY_MAX: Duration = Duration::from_micros(300);

/// The duration of a positioned write or a sync.
const DISK_DELAY_MIN: Duration = Duration::from_micros(50);
const DISK_DELAY_MAX: Duration = Duration::from_millis(1);

/// The duration of a yield or an empty poll. Without it, a polling loop would stop the clock.
pub(super) const YIELD_TIME: Duration = Duration::from_micros(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ThreadId {
    pub(super) pid: Pid,
    number: u64,
}

/// The event that a thread waits for, apart from its timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// Only its turn.
    Turn,
    Timer,
    Futex(usize),
    Epoll(RawFd),
    /// The end of the thread with this handle.
    Thread(libc::pthread_t),
    Process(Pid),
}

/// Orders the threads that are due at the same time, lowest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Woken(Reverse<u64>),
    Random(u64),
}

struct Thread {
    id: ThreadId,
    handle: libc::pthread_t,
    gate: Arc<Gate>,
    wait: Wait,
    /// The time of its next turn: zero if it is ready, and `Duration::MAX` without a timeout.
    due: Duration,
    rank: Rank,
    is_paused: bool,
    burst: Burst,
}

impl Thread {
    fn wake(&mut self, at: Duration) {
        self.wait = Wait::Turn;
        self.due = self.due.min(at);
    }
}

pub(super) struct Scheduler {
    now: Duration,
    prng: Prng,
    threads: Vec<Thread>,
    created_count: u64,
    wake_count: u64,
    jump_count: u64,
    running_process: Pid,
    /// Whether reading the clock takes no time.
    is_clock_frozen: bool,
    /// The first process that ended during a long burst of yields.
    ended_spinning: Option<Pid>,
}

impl Scheduler {
    pub(super) fn new(prng: Prng) -> Self {
        Self {
            now: Duration::ZERO,
            prng,
            threads: Vec::new(),
            created_count: 0,
            wake_count: 0,
            jump_count: 0,
            running_process: 0,
            is_clock_frozen: false,
            ended_spinning: None,
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.now
    }

    /// Returns a later time on each call, because histories order their events by it.
    pub(super) fn read_clock(&mut self) -> Duration {
        if !self.is_clock_frozen {
            self.now += Duration::from_nanos(1);
        }
        self.now
    }

    pub(super) fn set_clock_frozen(&mut self, is_frozen: bool) {
        self.is_clock_frozen = is_frozen;
    }

    /// A process that is in a long burst of yields, or that ended during one.
    pub(super) fn find_spinning(&self) -> Option<Pid> {
        let spinning = self.threads.iter().find(|thread| thread.burst.is_long());
        spinning.map(|thread| thread.id.pid).or(self.ended_spinning)
    }

    pub(super) fn end_burst(&mut self, id: ThreadId) {
        self.thread(id).burst.end();
    }

    /// Charges CPU time to the current bursts, and returns the process of an overdue one.
    pub(super) fn charge_bursts(&mut self, cpu_time: Duration) -> Option<Pid> {
        for thread in self.threads.iter_mut().filter(|thread| !thread.is_paused) {
            thread.burst.charge(cpu_time);
            if thread.burst.is_overdue() {
                return Some(thread.id.pid);
            }
        }
        None
    }

    /// The number of times that the clock has jumped.
    pub(super) fn jump_count(&self) -> u64 {
        self.jump_count
    }

    pub(super) fn running_process(&self) -> Pid {
        self.running_process
    }

    pub(super) fn draw_disk_delay(&mut self) -> Duration {
        self.prng.duration(DISK_DELAY_MIN, DISK_DELAY_MAX)
    }

    pub(super) fn add_thread(&mut self, pid: Pid) -> (ThreadId, Arc<Gate>) {
        self.created_count += 1;
        let id = ThreadId { pid, number: self.created_count };
        let gate = Arc::default();
        self.threads.push(Thread {
            id,
            handle: 0,
            gate: Arc::clone(&gate),
            wait: Wait::Turn,
            due: Duration::ZERO,
            rank: Rank::Random(self.prng.next_u64()),
            is_paused: false,
            burst: Burst::default(),
        });
        (id, gate)
    }

    pub(super) fn set_handle(&mut self, id: ThreadId, handle: libc::pthread_t) {
        self.thread(id).handle = handle;
    }

    pub(super) fn has_thread(&self, handle: libc::pthread_t) -> bool {
        self.threads.iter().any(|thread| thread.handle == handle)
    }

    pub(super) fn remove_thread(&mut self, id: ThreadId) {
        let handle = self.thread(id).handle;
        self.threads.retain(|thread| thread.id != id);
        self.wake(Wait::Thread(handle), usize::MAX);
    }

    pub(super) fn remove_process(&mut self, pid: Pid) {
        if self.threads.iter().any(|thread| thread.id.pid == pid && thread.burst.is_long()) {
            self.ended_spinning.get_or_insert(pid);
        }
        self.threads.retain(|thread| thread.id.pid != pid);
        self.wake(Wait::Process(pid), usize::MAX);
    }

    pub(super) fn set_paused(&mut self, pid: Pid, is_paused: bool) {
        for thread in self.threads.iter_mut().filter(|thread| thread.id.pid == pid) {
            thread.is_paused = is_paused;
        }
    }

    pub(super) fn suspend(
        &mut self,
        id: ThreadId,
        wait: Wait,
        timeout: Option<Duration>,
    ) -> Arc<Gate> {
        let due = match wait {
            Wait::Turn => Duration::ZERO,
            _ => self.now.saturating_add(timeout.unwrap_or(Duration::MAX)),
        };
        let rank = Rank::Random(self.prng.next_u64());
        let thread = self.thread(id);
        thread.wait = wait;
        thread.due = due;
        thread.rank = rank;
        if timeout.is_some_and(|time| time <= YIELD_TIME) {
            thread.burst.add_yield();
        } else if wait != Wait::Turn {
            thread.burst.end();
        }
        Arc::clone(&thread.gate)
    }

    /// Ends a thread's wait, and returns whether its event has occurred.
    pub(super) fn resume(&mut self, id: ThreadId) -> bool {
        std::mem::replace(&mut self.thread(id).wait, Wait::Turn) == Wait::Turn
    }

    /// Wakes the threads that wait for `event`, and returns their number.
    pub(super) fn wake(&mut self, event: Wait, count_max: usize) -> usize {
        let mut count = 0;
        for thread in self.threads.iter_mut().filter(|it| it.wait == event).take(count_max) {
            // `parking_lot` either hands a mutex to its waiter or only unlocks it, depending on a
            // hash of its address. Both have the same result only if the waiter runs next.
            self.wake_count += 1;
            thread.rank = Rank::Woken(Reverse(self.wake_count));
            thread.wake(Duration::ZERO);
            count += 1;
        }
        count
    }

    /// Chooses the next thread, and advances the clock to its turn. `find_readable` selects the
    /// epoll descriptors that have events.
    pub(super) fn choose(
        &mut self,
        find_readable: fn(&[RawFd]) -> Vec<RawFd>,
    ) -> Option<Arc<Gate>> {
        let mut next = self.earliest()?;
        if self.threads[next].due > self.now {
            self.deliver_events(find_readable);
            next = self.earliest()?;
        }
        let thread = &self.threads[next];
        if thread.due == Duration::MAX {
            return None;
        }
        if thread.due > self.now {
            self.now = thread.due;
            self.jump_count += 1;
        }
        self.running_process = thread.id.pid;
        Some(Arc::clone(&thread.gate))
    }

    fn deliver_events(&mut self, find_readable: fn(&[RawFd]) -> Vec<RawFd>) {
        let polled = self.threads.iter().filter_map(|thread| match thread.wait {
            Wait::Epoll(descriptor) => Some(descriptor),
            _ => None,
        });
        for descriptor in find_readable(&polled.collect::<Vec<_>>()) {
            for thread in self.threads.iter_mut().filter(|it| it.wait == Wait::Epoll(descriptor)) {
                thread.wake(self.now + self.prng.duration(EVENT_DELAY_MIN, EVENT_DELAY_MAX));
            }
        }
    }

    fn earliest(&self) -> Option<usize> {
        let eligible = self.threads.iter().enumerate().filter(|(_, thread)| !thread.is_paused);
        eligible.min_by_key(|(_, thread)| (thread.due, thread.rank)).map(|(index, _)| index)
    }

    fn thread(&mut self, id: ThreadId) -> &mut Thread {
        self.threads.iter_mut().find(|thread| thread.id == id).expect("the thread has not ended")
    }
}
