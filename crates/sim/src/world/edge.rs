//! The path of a request between a client and a server's lanes, and the policies around it.

pub(super) mod admission;
pub(super) mod calls;
pub(super) mod deferred;
pub(super) mod delegation;
pub(super) mod memory;
pub(super) mod policies;
pub(super) mod redirects;
pub(super) mod requests;
pub(super) mod scheduling;
