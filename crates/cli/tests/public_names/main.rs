//! Checks the parts of the released Rust API that the listing of `cargo xtask api` lacks.
#![expect(deprecated, reason = "former names are under test")]

mod client;
mod restored;
mod stage;
