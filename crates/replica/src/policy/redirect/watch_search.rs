//! Redirects the Go client's new watch stream before it has a watcher, because a watcher can make a
//! later redirect [harmful](super::Resumption).
//!
//! The client's `Watch` call blocks meanwhile, so these redirects have no hold. After
//! `REDIRECT_COUNT_MAX` consecutive redirects, the member creates the watchers, as etcd does.

use std::time::Duration;

use kvraft_base::Instant;

use super::{RECONNECT_RETURN_COUNT, Redirect};

/// The consecutive redirects after which the member assumes that the client has no other endpoint.
/// With two endpoints, about 1 in 4,000 streams returns this often by chance. The client's pauses
/// between these attempts add up to 0.06 s at first, and to 1.2 s after many errors.
const REDIRECT_COUNT_MAX: u32 = 12;

/// The time in which a stream returns: the client's pause of at most 0.1 s, and a round trip.
const RETURN_TIME_MAX: Duration = Duration::from_secs(1);

/// The recent redirects of one connection's new watch streams.
#[derive(Debug, Default)]
pub struct WatchSearch {
    redirect_count: u32,
    ends_at: Instant,
}

impl WatchSearch {
    /// Decides on a stream that opens while this member is unavailable. Returns `None` if the
    /// member should create its watchers.
    pub fn on_new_stream(&mut self, now: Instant, may_others_serve: bool) -> Option<Redirect> {
        let return_count = if now < self.ends_at { self.redirect_count } else { 0 };
        if !may_others_serve || return_count == REDIRECT_COUNT_MAX {
            *self = Self::default();
            return None;
        }
        *self = Self { redirect_count: return_count + 1, ends_at: now + RETURN_TIME_MAX };
        Some(Redirect { at: now, keeps_returning: return_count >= RECONNECT_RETURN_COUNT })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens 100 streams at this interval, and returns the numbers of those that are served.
    fn served(interval_ms: u32, may_others_serve: bool) -> Vec<u32> {
        let mut search = WatchSearch::default();
        let at = |number| Instant::ZERO + Duration::from_millis(interval_ms.into()) * number;
        (0..100).filter(|it| search.on_new_stream(at(*it), may_others_serve).is_none()).collect()
    }

    #[test]
    fn returning_stream_is_served_and_later_streams_are_redirected_again() {
        assert_eq!(served(5, true), [12, 25, 38, 51, 64, 77, 90]);
    }

    #[test]
    fn infrequent_streams_are_all_redirected() {
        assert_eq!(served(1500, true), [0; 0]);
    }

    #[test]
    fn no_stream_is_redirected_without_a_quorum_of_other_members() {
        assert_eq!(served(5, false).len(), 100);
    }
}
