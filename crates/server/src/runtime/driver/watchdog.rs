//! Detects that the core (the Raft node and the state machine) is blocked in `Core::turn`.
//!
//! The core publishes its status at least once a second. The watchdog has its own thread, since
//! that call may also block a thread of the async runtime.

use std::{
    io,
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    thread::JoinHandle,
    time::Duration,
};

use crate::runtime::status_cache::StatusCache;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the thread, which runs until the returned sender is dropped.
pub(super) fn start(
    status_cache: Arc<StatusCache>,
    timeout: Duration,
) -> io::Result<(Sender<()>, JoinHandle<()>)> {
    let (alive, core_alive) = channel();
    let body = move || run(&status_cache, timeout, &core_alive);
    Ok((alive, super::spawn("kvraft-watchdog", body)?))
}

fn run(status_cache: &StatusCache, timeout: Duration, core_alive: &Receiver<()>) {
    let mut last_count = status_cache.publish_count();
    let mut silence = Duration::ZERO;
    while core_alive.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let count = status_cache.publish_count();
        // Count samples, not elapsed time, so that a paused process is not mistaken for a stall.
        silence = if count == last_count { silence + SAMPLE_INTERVAL } else { Duration::ZERO };
        last_count = count;
        if silence >= timeout {
            status_cache.mark_core_blocked(count);
        }
    }
}
