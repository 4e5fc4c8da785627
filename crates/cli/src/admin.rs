//! Commands that set up, inspect and change a cluster.

mod audit_files;
pub(crate) mod init;
pub(crate) mod member;
pub(crate) mod move_leader;
mod queues;
pub(crate) mod quota;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod ui;
pub(crate) mod who;
