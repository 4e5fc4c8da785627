//! Commands that back up, restore, migrate and inspect stored data.

pub(crate) mod backup;
pub(crate) mod backup_file;
pub(crate) mod export;
pub(crate) mod follow;
pub(crate) mod log;
pub(crate) mod recover;
pub(crate) mod restore;
