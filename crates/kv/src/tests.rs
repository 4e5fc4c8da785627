//! Tests of the state machine: scripts, a reference model, and corrupt input.

mod alarms;
mod applying;
mod auth;
mod codec;
mod deferred;
mod disk_space;
pub(crate) mod harness;
mod index;
mod leases;
mod limits;
mod metadata;
mod model;
mod quotas;
mod random;
mod record_hash;
mod salvage;
mod script;
mod sessions;
mod slices;
mod table;
mod versions;
mod watch;
