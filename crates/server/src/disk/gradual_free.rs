//! Frees the blocks of a removed file in small steps.
//!
//! A file system that is mounted with `discard` passes freed blocks to the device. Discarding a
//! whole journal segment at once blocks all syncs for tens of milliseconds.
//!
//! A program that still has the file open, such as `cp`, sees it shrink for up to a second. A hard
//! link keeps it whole. On a nearly full disk, the file is freed at once.

use std::{
    fs::File,
    io,
    os::unix::fs::MetadataExt as _,
    time::{Duration, Instant},
};

const STEP_BYTES: u64 = 2 << 20;

/// The pause after each step, in which the device serves other requests.
const PAUSE: Duration = Duration::from_millis(15);

/// The time after which the rest is freed at once, so that removed files cannot accumulate.
const DURATION_MAX: Duration = Duration::from_secs(1);

/// Shrinks `file` unless it still has a name, such as an operator's hard link. Closing the file
/// frees the rest.
pub(super) fn shrink(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    if metadata.nlink() > 0 {
        return Ok(());
    }
    let began = Instant::now();
    let mut size = metadata.len();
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
    fn file_shrinks_only_after_its_last_name_is_removed() {
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        file.set_len(2 * STEP_BYTES).unwrap();
        shrink(&file).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 2 * STEP_BYTES);
        path.close().unwrap();
        shrink(&file).unwrap();
        assert_eq!(file.metadata().unwrap().len(), STEP_BYTES);
    }
}
