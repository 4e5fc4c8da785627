//! The parts of the replicated state besides the index, each with its rows in the table, and the
//! overlay that queues their changes.

pub(crate) mod alarms;
pub(crate) mod auth;
pub(crate) mod backup_rows;
pub(crate) mod leases;
mod limits;
pub(crate) mod metadata_log;
pub(crate) mod overlay;
pub(crate) mod pending_checkpoint;
pub(crate) mod quotas;
mod rows;
pub(crate) mod sessions;
