//! The long-running programs: the server, the coordinator and the tracing server.

mod acceptance;
mod auto_tls;
pub(crate) mod collector;
pub(crate) mod coord;
pub(crate) mod peer_events;
pub(crate) mod preflight;
pub(crate) mod root_password;
pub(crate) mod security_check;
pub(crate) mod server;
pub(crate) mod startup;
mod version_hold;
