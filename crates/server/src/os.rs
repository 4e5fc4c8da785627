//! Process-wide resources: blocking threads, memory pages, open files, output and randomness.

pub(crate) mod blocking;
pub(crate) mod memory;
pub(crate) mod open_files;
pub(crate) mod output;

/// A random number from the operating system.
#[must_use]
pub fn random_u64() -> u64 {
    let bytes = ring::rand::generate(&ring::rand::SystemRandom::new());
    u64::from_le_bytes(bytes.expect("the operating system has random numbers").expose())
}
