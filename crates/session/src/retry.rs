//! The delays between retries.

use std::time::Duration;

use kvraft_base::Prng;
use thiserror::Error;

/// Exponential backoff with jitter.
///
/// The n-th pause is drawn uniformly from the upper half of `min(pause_min * 2^n, pause_max)`. The
/// lower bound relieves an overloaded server, and the randomness spreads out the retries of clients
/// that failed together.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RetryPolicy {
    /// The upper bound of the first pause. Greater than zero.
    pub pause_min: Duration,
    /// The upper bound of any pause. At least `pause_min`.
    pub pause_max: Duration,
    /// The timeout of one attempt of a retryable operation, after which another server is tried. It
    /// doubles after each timeout. Greater than zero.
    pub attempt_timeout: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            pause_min: Duration::from_millis(20),
            pause_max: Duration::from_millis(500),
            attempt_timeout: Duration::from_secs(2),
        }
    }
}

/// An invalid retry policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RetryPolicyError {
    /// `pause_min` is zero, which would retry in a busy loop.
    #[error("the shortest pause must be greater than zero")]
    PauseMinZero,
    /// `pause_max` is below `pause_min`.
    #[error("the longest pause must not be below the shortest")]
    PauseMaxBelowMin,
    /// `attempt_timeout` is zero, so no attempt could succeed.
    #[error("the attempt timeout must be greater than zero")]
    AttemptTimeoutZero,
}

impl RetryPolicy {
    /// Checks the documented bounds of the fields.
    ///
    /// # Errors
    /// The first bound that is violated.
    pub fn validate(&self) -> Result<(), RetryPolicyError> {
        if self.pause_min.is_zero() {
            return Err(RetryPolicyError::PauseMinZero);
        }
        if self.pause_max < self.pause_min {
            return Err(RetryPolicyError::PauseMaxBelowMin);
        }
        if self.attempt_timeout.is_zero() {
            return Err(RetryPolicyError::AttemptTimeoutZero);
        }
        Ok(())
    }

    /// Draws the next pause, given that the operation has already paused `count` times.
    pub(crate) fn pause(&self, count: u32, prng: &mut Prng) -> Duration {
        let factor = 1_u32.checked_shl(count).unwrap_or(u32::MAX);
        let greatest = self.pause_min.saturating_mul(factor).min(self.pause_max);
        prng.duration(greatest / 2, greatest)
    }
}
