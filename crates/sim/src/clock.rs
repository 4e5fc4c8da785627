//! The monotonic and wall clocks of a simulated machine, with drift, jumps and pauses.
//!
//! Invariants:
//! - the monotonic clock never decreases, even when its rate changes;
//! - the wall clock advances with the monotonic clock and may jump in either direction;
//! - a stopped clock shows the same time until it resumes. The wall clock may then catch up.

use kvraft_base::Instant;

/// The rate of a clock that does not drift.
pub(crate) const RATE_PPM: u64 = 1_000_000;

/// Both clocks of a machine, as functions of simulation time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// The simulation time at which the clock last changed its rate, stopped or resumed.
    since: Instant,
    /// The monotonic clock's reading at `since`.
    reading: Instant,
    rate_ppm: u64,
    is_stopped: bool,
    /// The start of a suspend that the wall clock counts.
    suspended_at: Option<Instant>,
    /// Wall clock minus monotonic clock, in milliseconds.
    wall_offset_ms: i64,
}

impl Clock {
    /// Creates clocks that follow simulation time, with the wall clock at `wall_ms` at time zero.
    pub(crate) fn new(wall_ms: i64) -> Self {
        Self {
            since: Instant::ZERO,
            reading: Instant::ZERO,
            rate_ppm: RATE_PPM,
            is_stopped: false,
            suspended_at: None,
            wall_offset_ms: wall_ms,
        }
    }

    pub(crate) fn rate_ppm(&self) -> u64 {
        self.rate_ppm
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    pub(crate) fn monotonic(&self, now: Instant) -> Instant {
        if self.is_stopped {
            return self.reading;
        }
        if self.rate_ppm == RATE_PPM {
            return self.reading + now.since(self.since);
        }
        let passed = now.since(self.since).as_nanos() * u128::from(self.rate_ppm);
        let passed = u64::try_from(passed / u128::from(RATE_PPM)).unwrap_or(u64::MAX);
        Instant(self.reading.0.saturating_add(passed))
    }

    /// The wall clock, in milliseconds since 1970. A jump to before 1970 yields 0.
    pub(crate) fn wall_ms(&self, now: Instant) -> u64 {
        let monotonic_ms = i64::try_from(self.monotonic(now).0 / 1_000_000).unwrap_or(i64::MAX);
        u64::try_from(monotonic_ms.saturating_add(self.wall_offset_ms)).unwrap_or(0)
    }

    /// Returns the simulation time at which the monotonic clock reaches `at`, or `NEVER` if it is
    /// stopped.
    pub(crate) fn world_at(&self, at: Instant) -> Instant {
        if self.is_stopped || at == Instant::NEVER {
            return Instant::NEVER;
        }
        let left = u128::from(at.0.saturating_sub(self.reading.0)) * u128::from(RATE_PPM);
        let left = left.div_ceil(u128::from(self.rate_ppm));
        Instant(self.since.0.saturating_add(u64::try_from(left).unwrap_or(u64::MAX)))
    }

    pub(crate) fn set_rate(&mut self, now: Instant, rate_ppm: u64) {
        self.rebase(now);
        self.rate_ppm = rate_ppm.max(1);
    }

    pub(crate) fn set_stopped(&mut self, now: Instant, is_stopped: bool) {
        self.rebase(now);
        self.is_stopped = is_stopped;
        if let Some(at) = self.suspended_at.take() {
            self.jump(i64::try_from(now.since(at).as_millis()).unwrap_or(i64::MAX));
        }
    }

    /// Stops both clocks. With `keeps_time`, the wall clock catches up when they resume.
    pub(crate) fn suspend(&mut self, now: Instant, keeps_time: bool) {
        self.set_stopped(now, true);
        self.suspended_at = keeps_time.then_some(now);
    }

    pub(crate) fn jump(&mut self, by_ms: i64) {
        self.wall_offset_ms = self.wall_offset_ms.saturating_add(by_ms);
    }

    fn rebase(&mut self, now: Instant) {
        self.reading = self.monotonic(now);
        self.since = now;
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::{Instant, Prng};

    use super::Clock;

    /// The clock stays monotonic across rate changes, and reaches a deadline at the time that
    /// `world_at` predicts.
    #[test]
    fn clock_is_monotonic_and_meets_deadlines() {
        let mut prng = Prng::new(7);
        let mut clock = Clock::new(5_000);
        let mut now = Instant::ZERO;
        let mut last = Instant::ZERO;
        for _ in 0..2_000 {
            now = Instant(now.0 + prng.below(1_000_000_000));
            let reading = clock.monotonic(now);
            assert!(last <= reading, "the clock never goes back");
            last = reading;
            let deadline = Instant(reading.0 + prng.below(1_000_000_000));
            let at = clock.world_at(deadline);
            if at < Instant::NEVER {
                assert!(deadline <= clock.monotonic(at), "the deadline is reached as predicted");
                assert!(now <= at || deadline <= reading);
            }
            match prng.below(4) {
                0 => clock.set_rate(now, prng.between(250_000, 4_000_000)),
                1 => clock.set_stopped(now, prng.chance(1, 2)),
                2 => clock.jump(-1_000),
                _ => {}
            }
        }
    }

    #[test]
    fn wall_clock_follows_jumps_and_saturates_at_zero() {
        let mut clock = Clock::new(5_000);
        let now = Instant(2_000_000_000);
        assert_eq!(clock.wall_ms(now), 7_000);
        clock.jump(-3_000);
        assert_eq!(clock.wall_ms(now), 4_000);
        clock.jump(-30_000);
        assert_eq!(clock.wall_ms(now), 0);
        clock.set_stopped(now, true);
        assert_eq!(clock.monotonic(Instant(9_000_000_000)), now);
    }
}
