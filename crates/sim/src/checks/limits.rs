//! Checks of the use of memory and disk space, and of each client's share.

pub(super) mod admission;
pub(super) mod fair_shares;
pub(super) mod memory;
pub(super) mod queues;
pub(super) mod reserves;
pub(super) mod resources;
pub(super) mod retention;
pub(super) mod set_aside;
pub(super) mod space;
pub(super) mod unflushed;
