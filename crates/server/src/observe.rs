//! Logs, metrics, traces and activity tracking.

pub(crate) mod activity;
pub(crate) mod logs;
pub(crate) mod metrics;
pub(crate) mod slow_requests;
pub(crate) mod tracer;
