//! Opens a data directory, and completes or removes interrupted work.

pub(crate) mod new_cluster;
pub(crate) mod open;
pub(crate) mod rebuild;
pub(crate) mod sole_voter;
