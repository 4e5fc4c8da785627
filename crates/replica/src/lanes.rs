//! The lanes of a server. They share no state, and communicate only through messages.

pub(crate) mod journal;
pub(crate) mod machine;
pub(crate) mod node;
pub(crate) mod open;
pub(crate) mod table;
pub(crate) mod transient;
pub(crate) mod version_hold;
