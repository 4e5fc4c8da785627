//! The workloads.

pub(crate) mod administrator;
pub(crate) mod clients;
pub(crate) mod greedy;
pub(crate) mod late_renewals;
pub(crate) mod locks;
pub(crate) mod service;
pub(crate) mod watchers;
