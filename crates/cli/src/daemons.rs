//! Commands that run servers until a signal arrives.

pub(crate) mod cluster;
pub(crate) mod coord;
pub(crate) mod etcd;
mod root_password;
pub(crate) mod server;
mod setting_flags;
pub(crate) mod tracing_server;
mod tuning;
