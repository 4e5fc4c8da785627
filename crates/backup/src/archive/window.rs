//! Buffered reads of a file that is too large for memory.
//!
//! Invariant: while the requested offsets do not decrease, no byte of the file is read twice. A
//! file in a bucket can be read efficiently only in that order.

use bytes::Bytes;
use kvraft_base::{DiskError, DiskFile};

#[derive(Debug)]
pub(super) struct Window {
    file: Box<dyn DiskFile>,
    file_size_bytes: u64,
    read_ahead_bytes: usize,
    /// The offset of `buffer` in the file.
    start: u64,
    buffer: Bytes,
}

impl Window {
    /// Bytes that are appended to the file later are ignored.
    pub(super) fn new(file: Box<dyn DiskFile>, read_ahead_bytes: usize) -> Result<Self, DiskError> {
        let file_size_bytes = file.size()?;
        Ok(Self { file, file_size_bytes, read_ahead_bytes, start: 0, buffer: Bytes::new() })
    }

    pub(super) fn file_size_bytes(&self) -> u64 {
        self.file_size_bytes
    }

    /// Returns `size` bytes from `offset`, or `None` if the file ends before them.
    pub(super) fn read(&mut self, offset: u64, size: usize) -> Result<Option<Bytes>, DiskError> {
        let to_usize = |size| usize::try_from(size).unwrap_or(usize::MAX);
        let left = to_usize(self.file_size_bytes.saturating_sub(offset));
        if size > left {
            return Ok(None);
        }
        let skipped = offset.checked_sub(self.start).map_or(usize::MAX, to_usize);
        let buffered = self.buffer.get(skipped..).unwrap_or_default();
        if let Some(wanted) = buffered.get(..size) {
            return Ok(Some(self.buffer.slice_ref(wanted)));
        }
        let kept = buffered.to_vec();
        // Free the old buffer before allocating the new one.
        self.buffer = Bytes::new();
        let mut buffer = vec![0; size.saturating_add(self.read_ahead_bytes).min(left)];
        let (old, new) = buffer.split_at_mut(kept.len());
        old.copy_from_slice(&kept);
        self.file.read_at(offset + kept.len() as u64, new)?;
        self.start = offset;
        self.buffer = buffer.into();
        Ok(Some(self.buffer.slice(..size)))
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::Prng;
    use kvraft_simdisk::SimDisk;

    use super::*;

    #[test]
    fn reads_in_any_order_equal_slices_of_the_file() {
        let mut prng = Prng::new(1);
        let bytes = Vec::from_iter(0..200);
        let mut draw = |max| usize::try_from(prng.between(0, max)).unwrap();
        for read_ahead_bytes in [0, 1, 30, 500] {
            let file = SimDisk::default().set_contents("file", &bytes);
            let mut window = Window::new(file, read_ahead_bytes).unwrap();
            for _ in 0..5000 {
                let offset = draw(210);
                let size = 1 + draw(60);
                let found = window.read(offset as u64, size).unwrap();
                assert_eq!(found.as_deref(), bytes.get(offset..offset + size));
            }
        }
    }
}
