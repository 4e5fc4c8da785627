//! Process-wide memory settings.

/// Disables transparent huge pages. Each batch of inputs allocates and frees buffers of a few
/// hundred kilobytes. With huge pages, the kernel zeroes 2 MiB for each buffer, which costs a sixth
/// of a put's CPU time.
pub fn use_small_pages() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot disable transparent huge pages");
    }
}
