//! Locks, elections and updates, built on leases, transactions and watches.

pub(crate) mod claim;
pub(crate) mod election;
pub(crate) mod lock;
pub(crate) mod update;
