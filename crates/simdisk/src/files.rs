//! Access to whole files, for setting up and inspecting tests.

use kvraft_base::{Disk, DiskFile};

use super::{SimDisk, lock};

impl SimDisk {
    /// Returns the paths of all files, sorted. Works without power.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        lock(&self.state).names.paths().map(str::to_owned).collect()
    }

    /// Returns a file's content, including unsynced writes. Works without power.
    ///
    /// # Panics
    /// If the file does not exist.
    #[must_use]
    pub fn contents(&self, path: &str) -> Vec<u8> {
        let state = lock(&self.state);
        let bytes = state.image(path).and_then(|image| image.read_vec(0, image.size()));
        bytes.unwrap_or_else(|| panic!("no such file: {path}"))
    }

    /// Creates or overwrites a file, syncs its content but not its name, and returns it.
    ///
    /// # Panics
    /// If a disk operation fails.
    pub fn set_contents(&self, path: &str, bytes: &[u8]) -> Box<dyn DiskFile> {
        let file = self.create(path).expect("the file can be created");
        file.write_at(0, bytes).and_then(|()| file.sync()).expect("the file can be written");
        file
    }
}
