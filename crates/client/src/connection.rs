//! Connections to the servers, and the execution of calls with retries and failover.

pub(crate) mod builder;
pub(crate) mod call;
pub(crate) mod client;
pub(crate) mod coordinator;
pub(crate) mod dialer;
pub(crate) mod direct;
pub(crate) mod discovery;
pub(crate) mod joined;
pub(crate) mod login;
pub(crate) mod preface;
pub(crate) mod tracer;
pub(crate) mod transport;
