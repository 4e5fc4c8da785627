//! Tests that etcd's launch configurations and dashboards work unchanged with kvraft.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod containers;
mod damage_advice;
#[path = "../support/evidence.rs"]
mod evidence;
mod file;
mod identity;
mod joining;
mod launch;
mod layout;
mod logs;
mod manifests;
mod metrics;
mod network;
mod rejoin;
mod restore;
mod root_password;
mod site;
mod start_scripts;
mod starts;
mod systemd;
mod version_hold;
