//! The number of seeds in tests whose seeds are expensive.

/// The environment variable with which tests run all their seeds. The nightly run sets it.
const ALL_SEEDS: &str = "KVRAFT_ALL_SEEDS";

/// By default, a test runs one in this many of its seeds.
const SHARE: u32 = 8;

/// Returns `all` if `KVRAFT_ALL_SEEDS` is set, and otherwise an eighth of it, rounded up.
#[must_use]
pub fn seed_count<T: From<u32>>(all: u32) -> T {
    T::from(if std::env::var_os(ALL_SEEDS).is_some() { all } else { all.div_ceil(SHARE) })
}
