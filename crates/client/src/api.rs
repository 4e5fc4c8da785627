//! The operations of etcd's API, and kvraft's extensions.

pub(crate) mod auth;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod members;
pub(crate) mod pipeline;
pub(crate) mod quotas;
pub(crate) mod scan;
pub(crate) mod snapshot;
pub(crate) mod transaction;
pub(crate) mod watch;
