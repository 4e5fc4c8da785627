//! OS resources: threads, panics, memory pages, open files, output, randomness and clocks.

pub(crate) mod blocking;
pub(crate) mod cgroup;
pub(crate) mod contain;
pub(crate) mod exit;
pub(crate) mod memory;
pub(crate) mod open_files;
pub(crate) mod output;

/// A random number from the operating system.
#[must_use]
pub fn random_u64() -> u64 {
    let bytes = ring::rand::generate(&ring::rand::SystemRandom::new());
    u64::from_le_bytes(bytes.expect("the operating system has random numbers").expose())
}

/// A monotonic clock that keeps running while the machine is suspended, unlike
/// [`std::time::Instant`]. To the replica, a suspend then looks like a paused process.
pub(crate) fn boot_time() -> std::time::Duration {
    // `nix` calls libc, whose clock `kvraft-test` replaces. `rustix` would bypass it.
    use nix::time::{ClockId, clock_gettime};
    #[cfg(target_os = "linux")]
    const CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
    // On macOS, this clock counts sleep.
    #[cfg(not(target_os = "linux"))]
    const CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;
    clock_gettime(CLOCK).expect("every supported system has this clock").into()
}

/// The wall clock, as the time since the Unix epoch.
pub(crate) fn wall_time() -> std::time::Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The wall clock, in milliseconds since the Unix epoch.
pub(crate) fn wall_ms() -> u64 {
    u64::try_from(wall_time().as_millis()).unwrap_or(u64::MAX)
}
