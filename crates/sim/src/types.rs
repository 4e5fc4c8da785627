//! The values that describe a run and its outcome.

pub(crate) mod config;
pub(crate) mod settings;
pub(crate) mod sometimes;
pub(crate) mod violation;
