//! Values that all other folders share: record keys and their encoding, spans, cluster versions,
//! the state's scalar values and work budgets.

pub(crate) mod codec;
pub(crate) mod damage;
pub(crate) mod disk_cost;
pub(crate) mod event;
pub(crate) mod indexed_change;
pub(crate) mod key_value;
pub(crate) mod meta;
pub(crate) mod record_pin;
pub(crate) mod rev_key;
pub(crate) mod span;
pub(crate) mod span_set;
pub(crate) mod version;
pub(crate) mod visits;
pub(crate) mod work_budget;
