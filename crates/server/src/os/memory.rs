//! The memory of the process: its page size, its use, and its return to the system.

use std::sync::OnceLock;

static RELEASE_HOOK: OnceLock<fn(bool)> = OnceLock::new();

/// Disables transparent huge pages. Each batch of inputs allocates and frees buffers of a few
/// hundred kilobytes. With huge pages, the kernel zeroes 2 MiB for each buffer, which costs a sixth
/// of a put's CPU time.
pub fn use_small_pages() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot disable transparent huge pages");
    }
}

/// The resident memory that no file backs, and that the kernel thus cannot reclaim. Linux only.
pub(crate) fn anonymous_bytes() -> Option<u64> {
    size_in(&std::fs::read_to_string("/proc/self/status").ok()?, "RssAnon:")
}

/// Sets the function that makes the program's allocator return free pages to the system. Servers
/// call it at least once a second. Its argument is true if memory is short, and all free pages
/// must be returned at once. Only the first call has an effect.
pub fn set_memory_release_hook(release: fn(is_urgent: bool)) {
    RELEASE_HOOK.get_or_init(|| release);
}

pub(crate) fn release_free_pages(is_urgent: bool) {
    if let Some(release) = RELEASE_HOOK.get() {
        release(is_urgent);
    }
}

/// Parses a size in kB from a file such as `/proc/self/status`, and returns it in bytes.
pub(crate) fn size_in(text: &str, key: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    line.split_ascii_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}
