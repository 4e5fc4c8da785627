//! The median of the latest few durations.
//!
//! A histogram counts from the server's start, so a single scrape cannot show that a disk or link
//! has just become slow. A median also ignores the outliers of a busy machine.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

const SAMPLE_COUNT_MAX: usize = 9;
const SAMPLE_COUNT_MIN: usize = 5;
const AGE_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(crate) struct RecentLatency(Mutex<VecDeque<(Instant, Duration)>>);

impl RecentLatency {
    /// Records a duration, unless that would wait for a scrape.
    pub(crate) fn observe(&self, took: Duration) {
        let Some(mut samples) = self.0.try_lock() else { return };
        samples.truncate(SAMPLE_COUNT_MAX - 1);
        samples.push_front((Instant::now(), took));
    }

    /// The median in seconds, or 0 if too few samples are recent.
    pub(crate) fn median_seconds(&self, now: Instant) -> f64 {
        let samples = self.0.lock().clone().into_iter();
        let recent = samples.filter(|(at, _)| now.saturating_duration_since(*at) <= AGE_MAX);
        let mut durations: Vec<Duration> = recent.map(|(_, took)| took).collect();
        if durations.len() < SAMPLE_COUNT_MIN {
            return 0.0;
        }
        durations.sort();
        durations[(durations.len() - 1) / 2].as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_ignores_outliers_and_follows_a_lasting_change() {
        let latency = RecentLatency::default();
        let median_after = |count, seconds| {
            (0..count).for_each(|_| latency.observe(Duration::from_secs(seconds)));
            latency.median_seconds(Instant::now())
        };
        assert_eq!(median_after(4, 7), 0.0);
        assert_eq!(median_after(1000, 1), 1.0);
        assert_eq!(median_after(4, 7), 1.0);
        assert_eq!(median_after(1, 7), 7.0);
        assert_eq!(latency.median_seconds(Instant::now() + 2 * AGE_MAX), 0.0);
    }
}
