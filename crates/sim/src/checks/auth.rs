//! Checks of authentication and permissions.

pub(super) mod delegations;
pub(super) mod permissions;
pub(super) mod root_setup;
pub(super) mod tokens;
