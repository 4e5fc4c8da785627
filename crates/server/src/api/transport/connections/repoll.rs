//! Handles the wake-ups that a task causes itself, without the scheduler.
//!
//! `h2` and `FuturesUnordered` wake their own task during most requests. Tokio treats that as a
//! yield, and wakes another worker thread, which then has nothing to do.
//!
//! Invariant: every wake-up is followed by a poll.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::task::AtomicWaker;

/// After this many consecutive polls, the task yields to other tasks.
const POLL_COUNT_MAX: usize = 3;

const IDLE: u8 = 0;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

struct Relay {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // During a poll, `repoll_fn` sees the new state itself.
        if self.state.swap(WOKEN, Ordering::AcqRel) == IDLE {
            self.task.wake();
        }
    }
}

/// Like [`poll_fn`], but calls `poll` again at once if it was woken during the call.
pub(super) fn repoll_fn<T>(
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> impl Future<Output = T> {
    let relay = Arc::new(Relay { state: AtomicU8::new(IDLE), task: AtomicWaker::new() });
    let waker = Waker::from(Arc::clone(&relay));
    poll_fn(move |context| {
        relay.task.register(context.waker());
        for _ in 0..POLL_COUNT_MAX {
            // A swap, so that this poll sees everything that preceded an earlier wake-up.
            relay.state.swap(POLLING, Ordering::AcqRel);
            let polled = poll(&mut Context::from_waker(&waker));
            let is_woken = relay.state.swap(IDLE, Ordering::AcqRel) == WOKEN;
            if polled.is_ready() || !is_woken {
                return polled;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, pin::pin, sync::atomic::AtomicUsize};

    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicUsize);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn only_late_or_repeated_wake_ups_reach_the_scheduler() {
        for (own_wake_count, expected_polls, expected_wakes) in [(0, 1, 0), (2, 3, 0), (9, 3, 1)] {
            let poll_count = Cell::new(0);
            let inner_waker = Cell::new(None);
            let future = pin!(repoll_fn(|context| {
                if poll_count.get() < own_wake_count {
                    context.waker().wake_by_ref();
                }
                poll_count.set(poll_count.get() + 1);
                inner_waker.set(Some(context.waker().clone()));
                Poll::<()>::Pending
            }));
            let wakes = Arc::new(WakeCount::default());
            let waker = Waker::from(Arc::clone(&wakes));
            assert!(future.poll(&mut Context::from_waker(&waker)).is_pending());
            assert_eq!(poll_count.get(), expected_polls);
            assert_eq!(wakes.0.load(Ordering::Relaxed), expected_wakes);
            inner_waker.take().unwrap().wake();
            assert_eq!(wakes.0.load(Ordering::Relaxed), expected_wakes + 1);
        }
    }
}
