//! Checks of Raft's rules: elections, replication and commitment.

pub(super) mod acknowledgements;
pub(super) mod commitment;
pub(super) mod confirmations;
pub(super) mod elections;
pub(super) mod flow_control;
pub(super) mod hints;
pub(super) mod placement;
pub(super) mod read_leases;
