//! The set of servers, and the links between them.

pub(super) mod members;
pub(super) mod peers;
pub(super) mod servers;
