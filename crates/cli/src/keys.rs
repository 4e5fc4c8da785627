//! Commands for keys, watches, leases, locks and elections.

pub(crate) mod claims;
pub(crate) mod elect;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod watch;
