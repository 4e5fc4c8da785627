//! Operations on a data directory that no server is using.

pub(crate) mod copy;
pub(crate) mod dump;
pub(crate) mod format;
pub(crate) mod new_cluster;
pub(crate) mod owner_evidence;
pub(crate) mod ownership;
pub(crate) mod restore;
pub(crate) mod salvage;
