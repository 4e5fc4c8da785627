//! The search for bugs.

pub(crate) mod smaller;
pub mod sweep;
