//! Lets the Go client's rejected keep-alive stream reach another member before its leases expire.
//!
//! The client reopens that stream every 0.5 s, on the next endpoint of the round robin that its
//! requests use too. With two endpoints, each completed request leaves this member as the next one,
//! because a redirected request ends on the other. So while the stream is searching, its client's
//! requests keep their turn for longer, and the stream's attempts have varying intervals.

use std::time::Duration;

use kvraft_base::Instant;

use super::KEEP_ALIVE_HOLD_MAX;

/// The client's pause before it reopens the stream.
const REOPEN_TIME: Duration = Duration::from_millis(500);

/// Outlasts the client's pause.
const REQUEST_HOLD: Duration = Duration::from_millis(600);

/// Without a further rejection in this time, the stream has found another member.
const SEARCH_TIME: Duration = Duration::from_millis(1200);

/// The recent rejections of one connection's keep-alive stream.
#[derive(Debug, Default)]
pub struct KeepAliveSearch {
    ends_at: Instant,
    is_last_held: bool,
}

impl KeepAliveSearch {
    /// Returns the hold of this rejection. The first of a search has none.
    pub fn on_rejection(&mut self, now: Instant) -> Option<Duration> {
        self.is_last_held = now < self.ends_at && !self.is_last_held;
        self.ends_at = now + SEARCH_TIME;
        self.is_last_held.then_some(REOPEN_TIME)
    }

    /// Returns the time to redirect a new keep-alive stream. A lasting stream, that of `KeepAlive`,
    /// starts or continues a search. A stream of `KeepAliveOnce` is held until `at`, for at most
    /// `KEEP_ALIVE_HOLD_MAX`.
    pub fn on_redirect(&mut self, now: Instant, at: Instant, is_lasting: bool) -> Instant {
        match is_lasting {
            true => now + self.on_rejection(now).unwrap_or_default(),
            false => at.min(now + KEEP_ALIVE_HOLD_MAX),
        }
    }

    /// The earliest time to redirect a request that arrives now.
    #[must_use]
    pub fn redirect_at_min(&self, now: Instant) -> Instant {
        if now < self.ends_at { now + REQUEST_HOLD } else { now }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_holds_requests_and_every_other_rejection_until_it_ends() {
        let at = |ms| Instant::ZERO + Duration::from_millis(ms);
        let mut search = KeepAliveSearch::default();
        assert_eq!(search.redirect_at_min(at(0)), at(0));
        let holds = [0, 500, 1500, 2000].map(|ms| search.on_rejection(at(ms)).is_some());
        assert_eq!(holds, [false, true, false, true]);
        assert!(search.redirect_at_min(at(3000)) > at(3000) + REOPEN_TIME);
        assert_eq!(search.redirect_at_min(at(4000)), at(4000));
        assert_eq!(search.on_rejection(at(4000)), None);
    }

    #[test]
    fn single_renewal_is_held_briefly_and_starts_no_search() {
        let now = Instant::ZERO;
        let mut search = KeepAliveSearch::default();
        assert_eq!(search.on_redirect(now, Instant::NEVER, false), now + KEEP_ALIVE_HOLD_MAX);
        assert_eq!(search.redirect_at_min(now), now);
    }
}
