//! The simulator's own account of a run, which does not rely on a server's claims.

pub(super) mod causes;
pub(super) mod ledger;
pub(super) mod plan_notes;
pub(super) mod shadow_log;
