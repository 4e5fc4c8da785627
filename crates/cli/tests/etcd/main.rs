//! Whoever has started etcd so far starts this program in the same way, and looks at it with the same
//! dashboards.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod containers;
mod file;
mod identity;
mod joining;
mod launch;
mod manifests;
mod metrics;
mod network;
