//! The memory of the process: its page size, its use, and its return to the system.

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

/// Makes mimalloc return the pages that have been free for a second. It looks for them only when it
/// frees a whole block of pages, which an idle server rarely does. The allocation is never written.
pub(crate) fn release_expired_pages() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(1 << 20)));
}

/// Makes mimalloc return all free pages at once, as it does when an allocation fails. Calling
/// `mi_collect` would need unsafe code. The size exceeds a 64-bit process's address space.
pub(crate) fn release_free_pages() {
    let mut impossible = Vec::<u8>::new();
    _ = impossible.try_reserve_exact(usize::MAX >> 16);
    std::hint::black_box(impossible);
}

/// Parses a size in kB from a file such as `/proc/self/status`, and returns it in bytes.
pub(crate) fn size_in(text: &str, key: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    line.split_ascii_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}
