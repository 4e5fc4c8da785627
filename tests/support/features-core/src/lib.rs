//! An empty dev-dependency that enables the same library features as a build of the workspace.
//!
//! Cargo derives features from the selected packages, so `cargo test -p CRATE` would otherwise
//! compile other variants of the libraries, and of every crate that uses them.
//! `xtask/tests/dependencies.rs` reports a missing feature.
