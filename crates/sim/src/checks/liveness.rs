//! Checks that a cluster makes progress, and fails or does work only for a cause.

pub(super) mod failures;
pub(super) mod health;
pub(super) mod idle;
pub(super) mod outages;
pub(super) mod policies;
pub(super) mod progress;
pub(super) mod quiescence;
pub(super) mod syncing;
