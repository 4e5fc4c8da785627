//! Checks requests against the cluster's request limits before they are proposed.

use std::time::Duration;

use kvraft_kv::{RequestError, RequestLimits};

/// The decision on a request that exceeds the limits in force.
#[derive(Debug, PartialEq, Eq)]
pub enum LimitCheck {
    /// The request is checked again after this delay.
    Wait(Duration),
    /// The request is rejected as invalid.
    Reject(RequestError),
    /// The configured limits could not be committed, because there is no leader.
    TimedOut,
}

/// Checks a request with `check`, and returns `None` if it may be proposed.
///
/// This member's `configured` limits take effect only once they are committed, shortly after it
/// starts. Until then, a request that needs them waits.
pub fn check_limits(
    check: impl Fn(RequestLimits) -> Result<(), RequestError>,
    in_force: RequestLimits,
    configured: RequestLimits,
    time_left: Duration,
    is_led: bool,
) -> Option<LimitCheck> {
    let error = check(in_force).err()?;
    Some(match check(in_force.max_each(configured)) {
        Err(error) => LimitCheck::Reject(error),
        Ok(()) if !time_left.is_zero() => LimitCheck::Wait(Duration::from_millis(20)),
        // The limits were not raised although there is a leader. So a member with an older release
        // must be holding the cluster at a version with fixed limits.
        Ok(()) if is_led => LimitCheck::Reject(error),
        Ok(()) => LimitCheck::TimedOut,
    })
}
