//! Logs, metrics, traces, activity tracking and the audit log.

pub(crate) mod activity;
pub(crate) mod audit;
pub(crate) mod command_log;
pub(crate) mod logs;
pub(crate) mod metrics;
pub(crate) mod slow_requests;
pub(crate) mod tracer;
