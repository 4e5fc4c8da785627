//! Skips the optional syncs within a large append while syncs are slow.
//!
//! They keep the journal's syncs short on a fast disk. At a second each, they would limit
//! checkpoints to a megabyte per second.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A write-back that takes this long is slow.
const SLOW_DURATION: Duration = Duration::from_millis(100);

/// After a slow write-back, further ones are skipped for this multiple of its duration.
const PAUSE_FACTOR: u32 = 30;

/// The pause of one file's write-backs.
#[derive(Debug, Default)]
pub(super) struct WriteBackPause {
    until: Mutex<Option<Instant>>,
}

impl WriteBackPause {
    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.until.lock().is_some_and(|until| now < until)
    }

    pub(super) fn on_finished(&self, began: Instant, took: Duration) {
        *self.until.lock() = (took >= SLOW_DURATION).then(|| began + took * PAUSE_FACTOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_write_back_pauses_the_next_ones() {
        let pause = WriteBackPause::default();
        let now = Instant::now();
        let second = Duration::from_secs(1);
        pause.on_finished(now, SLOW_DURATION / 2);
        assert!(!pause.is_active(now));
        pause.on_finished(now, second);
        assert!(pause.is_active(now + second * 2) && !pause.is_active(now + second * PAUSE_FACTOR));
    }
}
