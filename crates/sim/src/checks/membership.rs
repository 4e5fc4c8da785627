//! Checks of membership changes, member identities and cluster versions.

pub(super) mod change_requests;
pub(super) mod configurations;
pub(super) mod copies;
pub(super) mod decisions;
pub(super) mod rejoin;
pub(super) mod versions;
