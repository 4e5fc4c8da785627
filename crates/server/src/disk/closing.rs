//! Closes a removed segment on a thread of its own. That frees its blocks, which takes milliseconds,
//! and its last user is often the thread that sends heartbeats or syncs the log.
//!
//! A file system that is mounted with `discard` passes freed blocks to the device, and a whole
//! segment then blocks all syncs for tens of milliseconds. So a journal segment first shrinks in
//! steps. A record segment must not, because a view of an older table may still read it.
//!
//! A program that still has the file open, such as `cp`, sees it shrink for up to a second. A hard
//! link keeps it whole. On a nearly full disk, the file is freed at once.

use std::{
    fs::File,
    io,
    os::unix::fs::MetadataExt as _,
    thread::JoinHandle,
    time::{Duration, Instant},
};

/// A smaller file is closed at once.
const SIZE_BYTES_MIN: u64 = 1 << 20;

const STEP_BYTES: u64 = 2 << 20;

/// The pause after each step, in which the device serves other requests.
const PAUSE: Duration = Duration::from_millis(15);

/// The time after which the rest is freed at once, so that removed files cannot accumulate.
const DURATION_MAX: Duration = Duration::from_secs(1);

/// Takes over a large file that has no name left, not even an operator's hard link. `file` is then
/// a placeholder.
pub(super) fn close_if_removed(file: &mut File, may_shrink: bool) -> Option<JoinHandle<()>> {
    let metadata = file.metadata().ok()?;
    if metadata.nlink() > 0 || metadata.len() < SIZE_BYTES_MIN {
        return None;
    }
    let file = std::mem::replace(file, File::open("/dev/null").ok()?);
    let close = move || {
        if may_shrink {
            // After any error, closing the file frees its space at once.
            drop(shrink(&file, metadata.len()));
        }
    };
    // If the thread cannot start, the file is closed here.
    std::thread::Builder::new().name("kvraft-close".into()).spawn(close).ok()
}

fn shrink(file: &File, mut size: u64) -> io::Result<()> {
    let began = Instant::now();
    while size > STEP_BYTES {
        size -= STEP_BYTES;
        file.set_len(size)?;
        if began.elapsed() >= DURATION_MAX {
            break;
        }
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_shrinks_only_with_permission_and_after_its_last_name_is_removed() {
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        file.set_len(2 * STEP_BYTES).unwrap();
        let size_after_closing = |may_shrink| {
            if let Some(thread) = close_if_removed(&mut file.try_clone().unwrap(), may_shrink) {
                thread.join().unwrap();
            }
            file.metadata().unwrap().len()
        };
        assert_eq!(size_after_closing(true), 2 * STEP_BYTES);
        path.close().unwrap();
        assert_eq!([false, true].map(size_after_closing), [2 * STEP_BYTES, STEP_BYTES]);
    }
}
