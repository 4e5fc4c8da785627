//! Deterministic tests of a Rust program against whole kvraft servers, in virtual time.
//!
//! A [`Simulation`] runs `kvraft chaos`, the servers and the program in one process, whose clock,
//! thread scheduler, network and random numbers it replaces. `docs/guides/rust-tests.md` is the
//! guide, and `docs/internals/virtual-time.md` has the design.
//!
//! This crate replaces functions of libc in the executable that links it, so use it only as a
//! dev-dependency. Outside a simulation, those functions behave as usual.

#![warn(missing_docs)]

cfg_if::cfg_if! {
    if #[cfg(all(
        target_os = "linux",
        target_env = "gnu",
        any(target_arch = "x86_64", target_arch = "aarch64"),
        not(target_feature = "crt-static"),
    ))] {
        mod cluster;
        mod kernel;
        mod run;
        mod search;
        mod settings;
        mod simulation;

        pub use cluster::{Cluster, ProgramResult};
        pub use search::Failure;
        pub use simulation::{Simulation, is_supported};
    } else {
        // Only a use fails to compile. `compile_error!` would fail the whole workspace.
        /// Not available on this system.
        #[deprecated = "kvraft-test needs Linux with a dynamic glibc, on x86-64 or ARM64"]
        pub struct Simulation;
        /// Not available on this system.
        pub struct Cluster;
        /// The result of a program or check.
        pub type ProgramResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;
        /// Whether this system can run a simulation.
        #[must_use]
        pub fn is_supported() -> bool {
            false
        }
    }
}
