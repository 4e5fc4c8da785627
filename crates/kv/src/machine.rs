//! The state machine [`Kv`](kv::Kv), which owns the index and the state. It loads them, applies
//! entries and answers queries.

pub(crate) mod applying;
mod changes;
mod deletion_limit;
pub(crate) mod disk_demand;
mod events;
mod expansion;
mod index_work;
pub(crate) mod kv;
mod load;
pub(crate) mod lost;
pub(crate) mod memory;
mod metadata;
pub(crate) mod prefetch;
mod quotas;
pub(crate) mod read_cursor;
pub(crate) mod record_hash;
mod revocation;
mod salvage;
mod txn;
mod watched_history;
