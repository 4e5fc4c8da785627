//! Model-checks [`inbox`] with `loom`, over all thread schedules with up to two preemptions.
//!
//! The inbox's source is compiled a second time here, against loom's locks and a stub core. Time
//! stands still and waits never time out, so a lost wake-up is a deadlock, which loom reports.

#[expect(clippy::duplicate_mod, reason = "this copy of the inbox uses the loom types below")]
#[path = "inbox.rs"]
mod inbox;

use std::{
    collections::VecDeque,
    ops::{Deref, DerefMut},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Waker},
    time::Duration,
};

use kvraft_base::Instant;

use self::inbox::CoreInbox;

const NOW: Instant = Instant(1_000_000_000);

struct Clock;

impl Clock {
    fn instant(&self) -> Instant {
        NOW
    }
}

/// Loom's locks with the interface of `parking_lot`.
struct Mutex<T>(loom::sync::Mutex<T>);
struct MutexGuard<'a, T>(Option<loom::sync::MutexGuard<'a, T>>, &'a Mutex<T>);

/// A condition variable for a single waiter. Loom's own `Condvar` is not used, because it keeps the
/// guard while it waits, and dropping that guard after a deadlock aborts the process.
struct Condvar(Mutex<Option<loom::thread::Thread>>);

impl<T> Mutex<T> {
    fn new(value: T) -> Self {
        Self(loom::sync::Mutex::new(value))
    }

    fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard(self.0.lock().ok(), self)
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().unwrap()
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().unwrap()
    }
}

impl Condvar {
    fn new() -> Self {
        Self(Mutex::new(None))
    }

    fn notify_one(&self) {
        let waiter = self.0.lock().take();
        waiter.inspect(|thread| thread.unpark());
    }

    fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, _timeout: Duration) {
        // Loom does not switch threads between these steps, so no notification is missed.
        *self.0.lock() = Some(loom::thread::current());
        guard.0 = None;
        loom::thread::park();
        *guard = guard.1.lock();
    }
}

enum CoreIn {
    /// An input that needs more calls of `Core::turn` than the thread that delivers it may make.
    Long,
    /// An input that completes at a deadline. Until then, the core reports no pending work.
    Timer,
}

struct Progress {
    completed: Mutex<usize>,
    changed: Condvar,
    is_stepping: AtomicBool,
}

struct Core {
    concurrent_at: Instant,
    arrived: VecDeque<CoreIn>,
    turns_left: usize,
    is_timer_set: bool,
    progress: Arc<Progress>,
}

impl Core {
    fn take(&mut self, inputs: &mut VecDeque<CoreIn>) {
        self.arrived.append(inputs);
    }

    fn has_work(&self) -> bool {
        self.turns_left > 0
    }

    fn deadline(&self) -> Instant {
        if self.is_timer_set { NOW } else { Instant::NEVER }
    }

    fn turn(&mut self) {
        assert!(!self.progress.is_stepping.swap(true, Ordering::Relaxed), "concurrent turns");
        let count = usize::from(self.is_timer_set) + usize::from(self.turns_left == 1);
        self.is_timer_set = false;
        self.turns_left = self.turns_left.saturating_sub(1);
        for input in self.arrived.drain(..) {
            match input {
                CoreIn::Long => self.turns_left = 2,
                CoreIn::Timer => self.is_timer_set = true,
            }
        }
        if count > 0 {
            *self.progress.completed.lock() += count;
            self.progress.changed.notify_one();
        }
        self.progress.is_stepping.store(false, Ordering::Relaxed);
    }

    fn finish(self) {
        assert!(!self.has_work() && !self.is_timer_set);
    }
}

/// Spawns a model thread whose stack has room for printing a backtrace.
fn spawn(body: impl FnOnce() + Send + 'static) {
    loom::thread::Builder::new().stack_size(1 << 16).spawn(body).unwrap();
}

/// Checks that both inputs complete and the core thread stops, when one thread calls `deliver` and
/// another `put_and_step`.
fn check(is_concurrent: bool, deliver: fn(&Arc<CoreInbox>)) {
    let scenario = move || {
        let completed = Mutex::new(0);
        let changed = Condvar::new();
        let progress = Arc::new(Progress { completed, changed, is_stepping: false.into() });
        let core = Core {
            concurrent_at: if is_concurrent { NOW } else { Instant::ZERO },
            arrived: VecDeque::new(),
            turns_left: 0,
            is_timer_set: false,
            progress: Arc::clone(&progress),
        };
        let inbox = Arc::new(CoreInbox::new(core, Clock));
        let of_core = Arc::clone(&inbox);
        let of_caller = Arc::clone(&inbox);
        spawn(move || of_core.run());
        spawn(move || deliver(&of_caller));
        inbox.put_and_step(CoreIn::Timer);
        let mut completed = progress.completed.lock();
        while *completed < 2 {
            progress.changed.wait_for(&mut completed, Duration::MAX);
        }
        drop(completed);
        inbox.stop();
    };
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(2);
    model.check(move || spawn(scenario));
}

#[test]
fn every_way_of_delivery_wakes_the_core() {
    for is_concurrent in [false, true] {
        check(is_concurrent, |inbox| inbox.send(CoreIn::Long));
        check(is_concurrent, |inbox| {
            inbox.put(CoreIn::Long);
            inbox.step();
        });
        check(is_concurrent, |inbox| {
            inbox.put_read(CoreIn::Long);
            let task = pin!(Arc::clone(inbox).step_for_readers());
            _ = task.poll(&mut Context::from_waker(Waker::noop()));
        });
    }
}

/// Shows that the model detects a lost wake-up.
#[test]
#[should_panic(expected = "deadlock")]
fn input_without_a_step_is_reported_as_a_deadlock() {
    check(false, |inbox| inbox.put(CoreIn::Long));
}
