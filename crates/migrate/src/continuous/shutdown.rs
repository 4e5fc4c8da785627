//! Decides when a backup that was asked to stop has every change from before that request.

use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

/// The time to wait for the cluster and for a missing base.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The first sample after the request may have been read before it.
const SAMPLE_COUNT: u32 = 2;

pub(super) struct Shutdown<'a> {
    request: &'a CancellationToken,
    noticed_at: Option<Instant>,
    sample_count: u32,
}

impl<'a> Shutdown<'a> {
    pub(super) fn new(request: &'a CancellationToken) -> Self {
        Self { request, noticed_at: None, sample_count: 0 }
    }

    /// Whether to keep polling. The last sample fixes the revision that the watch must reach.
    pub(super) fn needs_samples(&self) -> bool {
        self.sample_count < SAMPLE_COUNT
    }

    pub(super) fn on_sample(&mut self, lacks_base: bool) {
        self.sample_count += u32::from(self.request.is_cancelled() && !lacks_base);
    }

    /// Once the backup must stop receiving, returns whether it has caught up.
    pub(super) fn outcome(&mut self, is_watch_behind: bool, now: Instant) -> Option<bool> {
        if !self.request.is_cancelled() {
            return None;
        }
        let deadline = *self.noticed_at.get_or_insert(now) + CATCH_UP_TIMEOUT;
        let has_caught_up = !self.needs_samples() && !is_watch_behind;
        (has_caught_up || now >= deadline).then_some(has_caught_up)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catching_up_needs_a_base_a_fresh_sample_and_its_changes() {
        let request = CancellationToken::new();
        let now = Instant::now();
        let mut shutdown = Shutdown::new(&request);
        shutdown.on_sample(false);
        request.cancel();
        for lacks_base in [true, false, false] {
            assert_eq!(shutdown.outcome(false, now), None);
            shutdown.on_sample(lacks_base);
        }
        assert_eq!(shutdown.outcome(true, now), None);
        assert_eq!(shutdown.outcome(true, now + CATCH_UP_TIMEOUT), Some(false));
        assert_eq!(shutdown.outcome(false, now), Some(true));
    }
}
