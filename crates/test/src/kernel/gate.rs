//! Passes control from one real thread to the next.

use std::{
    sync::{Condvar, Mutex, PoisonError},
    thread,
    time::Duration,
};

use rustix::thread::{Pid, gettid, sched_getaffinity};

use super::lock;

const EXIT_POLL_INTERVAL: Duration = Duration::from_micros(20);

/// Bounds the wait for an exit, because a destructor of a C library may block.
const EXIT_POLL_COUNT_MAX: usize = 20_000;

/// The real id of a thread that has left the simulation, and may still be running.
static EXITING: Mutex<Option<Pid>> = Mutex::new(None);

/// The place at which a thread waits for its turn.
#[derive(Default)]
pub(super) struct Gate {
    is_open: Mutex<bool>,
    opened: Condvar,
}

impl Gate {
    pub(super) fn open(&self) {
        *lock(&self.is_open) = true;
        self.opened.notify_one();
    }

    pub(super) fn wait(&self) {
        let waited = self.opened.wait_while(lock(&self.is_open), |is_open| !*is_open);
        *waited.unwrap_or_else(PoisonError::into_inner) = false;
        wait_for_exit();
    }
}

/// Makes the next thread wait until this one has exited. An exit frees a stack and a heap for
/// reuse, so later addresses would otherwise depend on a race.
pub(super) fn announce_exit() {
    *lock(&EXITING) = Some(gettid());
}

fn wait_for_exit() {
    let Some(id) = lock(&EXITING).take() else { return };
    for _ in 0..EXIT_POLL_COUNT_MAX {
        // This fails once the thread is gone, and allocates nothing.
        if sched_getaffinity(Some(id)).is_err() {
            return;
        }
        thread::sleep(EXIT_POLL_INTERVAL);
    }
}
