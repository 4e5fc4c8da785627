//! Checks that parts of the released Rust API still compile.
#![expect(deprecated, reason = "former names are under test")]

mod client;
mod restored;
mod stage;
