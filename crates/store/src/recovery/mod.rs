//! Opens a data directory, and completes or removes interrupted work.

pub(crate) mod open;
pub(crate) mod rebuild;
pub(crate) mod sole_voter;
