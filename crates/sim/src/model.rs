//! Reference models.

pub(crate) mod accounts;
