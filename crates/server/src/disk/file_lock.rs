//! Releases a file's lock without relying on `close`.
//!
//! A child process has a copy of every descriptor until it calls `exec`. Closing a file in that
//! interval does not release its lock, so locking it again could fail.

use std::{fs::File, ops::Deref};

/// A file that is unlocked on drop. That also unlocks every copy of its descriptor.
#[derive(Debug)]
pub struct UnlockOnDrop(pub File);

impl Deref for UnlockOnDrop {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for UnlockOnDrop {
    fn drop(&mut self) {
        // If this fails, closing the last descriptor still releases the lock.
        drop(self.0.unlock());
    }
}
