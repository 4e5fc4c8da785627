//! The threads, channels and clock that run a replica, and the flight recorder.

pub(crate) mod announce;
pub(crate) mod client_memory;
pub(crate) mod compactor;
pub(crate) mod delegation;
pub(crate) mod driver;
pub(crate) mod edge;
pub(crate) mod flight;
pub(crate) mod guard_updater;
pub(crate) mod location;
pub(crate) mod memory;
pub(crate) mod redirects;
pub(crate) mod replace;
pub(crate) mod request_memory;
pub(crate) mod scheduler;
pub(crate) mod shared_gate;
pub(crate) mod start_error;
pub(crate) mod status_cache;
pub(crate) mod watch;
