//! Deprecated methods of earlier releases, kept for compatibility.

use crate::DiskError;

impl DiskError {
    /// The former name of [`DiskError::is_out_of_space`].
    #[deprecated(note = "it is called `is_out_of_space` now")]
    #[must_use]
    pub fn is_want_of_room(&self) -> bool {
        self.is_out_of_space()
    }
}
