//! Reads from the page cache without blocking, and records misses to trigger read-ahead.

use std::{cell::Cell, fs::File};

thread_local! {
    /// Whether a read has missed the page cache. The flag is per thread, so that misses on the
    /// table's thread do not trigger read-ahead for client requests.
    static HAS_MISSED: Cell<bool> = const { Cell::new(false) };
}

/// Whether a read on this thread has missed the page cache since the last call.
pub(crate) fn take_miss() -> bool {
    HAS_MISSED.take()
}

/// Tries to fill `buffer` from the page cache. If this returns false, the caller must do a blocking
/// read, which also reports any error.
#[cfg(target_os = "linux")]
pub(super) fn try_read(file: &File, offset: u64, buffer: &mut [u8]) -> bool {
    use rustix::io::{Errno, ReadWriteFlags, preadv2};

    // `preadv2` takes this offset to mean the file's current position.
    if offset == u64::MAX {
        return false;
    }
    let size = buffer.len();
    match preadv2(file, &mut [std::io::IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) {
        Ok(read) if read == size => return true,
        Ok(_) | Err(Errno::AGAIN) => HAS_MISSED.set(true),
        // Other errors are not cache misses: the file system may not support `RWF_NOWAIT`.
        Err(_) => {}
    }
    false
}

#[cfg(not(target_os = "linux"))]
pub(super) fn try_read(_: &File, _: u64, _: &mut [u8]) -> bool {
    false
}

/// Starts to load a part of a file into the page cache.
#[cfg(target_os = "linux")]
pub(super) fn prefetch(file: &File, offset: u64, size: usize) {
    // Without a size, the advice would cover the rest of the file.
    let Some(size) = std::num::NonZero::new(size as u64) else { return };
    // The read that follows reports any error.
    rustix::fs::fadvise(file, offset, Some(size), rustix::fs::Advice::WillNeed).ok();
}

#[cfg(not(target_os = "linux"))]
pub(super) fn prefetch(_: &File, _: u64, _: usize) {}

/// Starts to write a file's dirty pages, and drops its clean ones.
#[cfg(target_os = "linux")]
pub(super) fn evict(file: &File) {
    // The next sync reports any failed write.
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).ok();
}

#[cfg(not(target_os = "linux"))]
pub(super) fn evict(_: &File) {}
