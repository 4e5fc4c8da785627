//! Opens a data directory in three steps, identically in production and in the simulator:
//! [`inspect`] reads it, [`decide`] chooses a plan, and [`open`] carries that out.

pub(crate) mod decide;
pub(crate) mod inspect;
pub(crate) mod new_cluster;
pub(crate) mod open;
