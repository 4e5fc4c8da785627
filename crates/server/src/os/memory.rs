//! Process-wide memory settings.

/// Disables transparent huge pages. Each turn allocates and frees buffers of a few hundred
/// kilobytes, and the kernel would zero 2 MiB for each: a sixth of a put's CPU time.
pub fn use_small_pages() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot disable transparent huge pages");
    }
}
