//! Commands that simulate, inject faults, check, replay and benchmark.

pub(crate) mod bench;
pub(crate) mod chaos;
pub(crate) mod check;
pub(crate) mod noop_server;
mod pages;
pub(crate) mod replay;
pub(crate) mod replication_test;
pub(crate) mod sim;
pub(crate) mod tour;
pub(crate) mod trace;
