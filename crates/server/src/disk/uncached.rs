//! Reads that bypass the page cache, for the scrubber. They also leave the cache as it is.

use std::{fs::File, io};

/// Reads `size` bytes from the device. Returns `None` if the system or the file system has no
/// direct IO.
#[cfg(target_os = "linux")]
pub(super) fn read(file: &File, offset: u64, size: usize) -> Option<io::Result<Vec<u8>>> {
    use std::os::{fd::AsRawFd as _, unix::fs::FileExt as _};

    use rustix::fs::{Mode, OFlags};

    /// Direct IO needs buffer, offset and size to be multiples of the device's block size.
    const ALIGNMENT: usize = 4096;

    // Open the file again through its descriptor, because it may have been renamed or removed.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let direct = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    // Read whole blocks into an aligned part of the buffer, and then trim it to the requested
    // bytes.
    let skipped = usize::try_from(offset % ALIGNMENT as u64).ok()?;
    let aligned_size = (skipped + size).next_multiple_of(ALIGNMENT);
    let mut buffer = vec![0; aligned_size + ALIGNMENT];
    let start = buffer.as_ptr().addr().wrapping_neg() % ALIGNMENT;
    match direct.read_at(&mut buffer[start..start + aligned_size], offset - skipped as u64) {
        Ok(count) if count >= skipped + size => {
            buffer.truncate(start + skipped + size);
            buffer.drain(..start + skipped);
            Some(Ok(buffer))
        }
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => {
            Some(Err(error))
        }
        // Let the caller fall back to a buffered read, which succeeds or reports the end of the
        // file.
        Ok(_) | Err(_) => None,
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn read(_: &File, _: u64, _: usize) -> Option<io::Result<Vec<u8>>> {
    None
}

#[cfg(test)]
mod tests {
    use kvraft_base::Disk as _;

    use crate::disk::RealDisk;

    #[test]
    fn unaligned_ranges_of_a_removed_file_are_read_exactly() {
        let directory = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(directory.path()).unwrap();
        let bytes: Vec<u8> = (0..=250).cycle().take(10_000).collect();
        let file = disk.create("file").unwrap();
        file.write_at(0, &bytes).unwrap();
        disk.remove("file").unwrap();
        for (offset, size) in [(0, 4096), (1, 1), (4000, 200), (512, 9488), (10_000, 0)] {
            let read = file.read_uncached(offset as u64, size).unwrap();
            assert_eq!(read, bytes[offset..offset + size]);
        }
        assert!(file.read_uncached(9_999, 2).is_err());
    }
}
