//! Releases a file's lock without relying on `close`.
//!
//! While any thread starts a child process, that child has a copy of every descriptor. Closing a
//! file would leave it locked until the child calls `exec`, so locking it again could fail.

use std::{fs::File, ops::Deref};

/// A file that is unlocked when this is dropped.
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
