//! Listening sockets, shared by the client, peer and service ports.

pub(crate) mod late_address;
pub(crate) mod listener;
pub(crate) mod lookup;
pub(crate) mod service_port;
