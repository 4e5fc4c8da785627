//! One server's process, lanes and disk.

pub(super) mod backlog;
pub(super) mod controls;
pub(super) mod disks;
pub(super) mod exits;
pub(super) mod flight;
pub(super) mod lanes;
pub(super) mod processes;
pub(super) mod server;
pub(super) mod slow_reads;
pub(super) mod transient;
