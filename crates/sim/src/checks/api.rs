//! Checks of the responses and events that clients receive.

pub(super) mod delivery;
pub(super) mod history;
pub(super) mod lease_timers;
pub(super) mod leases;
pub(super) mod lock_queues;
pub(super) mod online_backups;
pub(super) mod redirects;
pub(super) mod responses;
pub(super) mod watches;
