//! The scrubber: verifies the records, the file `table` and the journal, one slice at a time.
//!
//! A pass reads at the rate that completes it in half of the interval, but at least at
//! [`RATE_MIN`]. Most stores thus finish within minutes, so servers that restart more often than
//! the interval still verify all their data. After damage, an urgent pass looks for more.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Index, Instant};
use kvraft_store::BlockScan;

use super::IntegrityOptions;
use crate::messages::IntegrityEvent;

/// The lowest rate of a pass, in bytes per second.
const RATE_MIN: u64 = 2 << 20;
/// The lowest rate of an urgent pass, in bytes per second.
const URGENT_RATE_MIN: u64 = 64 << 20;
/// The longest delay before the first pass. It leaves the disk to a server that is catching up.
const FIRST_PASS_DELAY_MAX: Duration = Duration::from_secs(5 * 60);

/// The part of the stored data that a scrub pass verifies next.
#[derive(Debug)]
pub(crate) enum Stage {
    /// Verify the records from this key on.
    Records(Bytes),
    /// Verify the next blocks of the file `table`.
    Blocks(BlockScan),
    /// Ask the journal lane to verify the entries from this index on.
    Journal(Index),
}

#[derive(Debug)]
struct Pass {
    began: Instant,
    /// The next part of the data to verify; `None` while a step of the pass is in progress.
    stage: Option<Stage>,
    size_bytes: u64,
    is_urgent: bool,
}

/// Schedules scrub passes over all stored data. A pass runs in small steps (slices).
#[derive(Debug)]
pub(crate) struct Scrubber {
    interval: Option<Duration>,
    pass: Option<Pass>,
    /// The earliest time for the next step of the current pass.
    slice_at: Instant,
    next_pass_at: Instant,
    /// An urgent pass must begin at or after this time.
    wanted_since: Option<Instant>,
    /// The start of the last complete pass.
    verified_since: Option<Instant>,
}

impl Scrubber {
    pub(crate) fn new(options: &IntegrityOptions, now: Instant) -> Self {
        let interval = options.scrub_interval;
        let first = interval.map_or(Instant::NEVER, |it| now + it.min(FIRST_PASS_DELAY_MAX));
        Self {
            interval,
            pass: None,
            slice_at: Instant::ZERO,
            next_pass_at: first,
            wanted_since: None,
            verified_since: None,
        }
    }

    /// Ensures that all data is verified soon, by a pass that begins at or after `since`.
    pub(crate) fn request_pass(&mut self, since: Instant) {
        if self.has_verified(since) {
            return;
        }
        let is_covered = self.pass.as_ref().is_some_and(|pass| pass.began >= since);
        if !is_covered {
            self.wanted_since = self.wanted_since.max(Some(since));
        }
        // A pass that began before `since` speeds up too, because the requested one waits for it.
        if let Some(pass) = &mut self.pass {
            pass.is_urgent = true;
        }
    }

    /// Whether a pass that began at or after `since` has finished.
    pub(crate) fn has_verified(&self, since: Instant) -> bool {
        self.verified_since >= Some(since)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.pass.is_some()
    }

    pub(crate) fn deadline(&self) -> Instant {
        match &self.pass {
            Some(Pass { stage: None, .. }) => Instant::NEVER,
            Some(_) => self.slice_at,
            None => self.wanted_since.unwrap_or(self.next_pass_at).max(self.slice_at),
        }
    }

    /// Takes the next slice if it is due. The caller reports it with [`Scrubber::on_verified`].
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<Stage> {
        if now < self.deadline() {
            return None;
        }
        if let Some(pass) = &mut self.pass {
            return pass.stage.take();
        }
        let is_urgent = self.wanted_since.take().is_some();
        self.pass = Some(Pass { began: now, stage: None, size_bytes: 0, is_urgent });
        self.next_pass_at = self.interval.map_or(Instant::NEVER, |interval| now + interval);
        Some(Stage::Records(Bytes::new()))
    }

    /// Records a slice of `size_bytes`, in a store of `total_bytes`. `next` is `None` after the
    /// last slice of the pass.
    pub(crate) fn on_verified(
        &mut self,
        now: Instant,
        (size_bytes, total_bytes): (u64, u64),
        next: Option<Stage>,
    ) -> Option<IntegrityEvent> {
        let pass = self.pass.as_mut()?;
        // Aim to finish in half the interval, which leaves a margin for delays.
        let half_ms = self.interval.map_or(u128::MAX, |it| (it / 2).as_millis().max(1));
        let needed = u64::try_from(u128::from(total_bytes) * 1000 / half_ms).unwrap_or(u64::MAX);
        let rate = needed.max(if pass.is_urgent { URGENT_RATE_MIN } else { RATE_MIN });
        self.slice_at = now + Duration::from_micros(size_bytes.saturating_mul(1_000_000) / rate);
        pass.size_bytes += size_bytes;
        pass.stage = next;
        let Pass { began, size_bytes, .. } = self.pass.take_if(|pass| pass.stage.is_none())?;
        // Data that was verified early in the pass may have been damaged since.
        self.verified_since = Some(began);
        Some(IntegrityEvent::PassFinished { size_bytes, took: now.since(began) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const HOUR: Duration = Duration::from_secs(60 * 60);

    /// Runs the next pass in four slices. Returns its start, and the time until the last slice's
    /// pause has ended.
    fn run_pass(scrubber: &mut Scrubber, total_bytes: u64) -> (Duration, Duration) {
        let began = scrubber.deadline();
        for slice in 1..=4 {
            let now = scrubber.deadline();
            let due = scrubber.take_due(now);
            let stage = if slice < 4 { due } else { None };
            let finished = scrubber.on_verified(now, (total_bytes / 4, total_bytes), stage);
            assert_eq!(finished.is_some(), slice == 4);
        }
        (began.since(Instant::ZERO), scrubber.slice_at.since(began))
    }

    fn scrubber(scrub_interval: Option<Duration>) -> Scrubber {
        Scrubber::new(&IntegrityOptions { scrub_interval, ..Default::default() }, Instant::ZERO)
    }

    #[test]
    fn pass_is_paced_by_size_and_interval() {
        let mut it = scrubber(Some(2 * HOUR));
        assert_eq!(run_pass(&mut it, 8 * MIB), (FIRST_PASS_DELAY_MAX, Duration::from_secs(4)));
        assert_eq!(run_pass(&mut it, 36_000 * MIB), (FIRST_PASS_DELAY_MAX + 2 * HOUR, HOUR));
    }

    #[test]
    fn requested_pass_runs_fast_even_without_an_interval() {
        let mut it = scrubber(None);
        let since = Instant::ZERO + HOUR;
        assert_eq!(it.deadline(), Instant::NEVER);
        it.request_pass(since);
        assert!(!it.has_verified(since));
        assert_eq!(run_pass(&mut it, 64 * MIB), (HOUR, Duration::from_secs(1)));
        it.request_pass(since);
        assert!(it.has_verified(since) && it.deadline() == Instant::NEVER);
    }
}
