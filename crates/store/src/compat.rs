//! Deprecated methods of earlier releases, kept for compatibility.

use kvraft_base::Damage;

use crate::{error::ImportError, table::TableReader};

impl ImportError {
    /// The former name of [`ImportError::is_out_of_space`].
    #[deprecated(note = "it is called `is_out_of_space` now")]
    #[must_use]
    pub fn is_want_of_room(&self) -> bool {
        self.is_out_of_space()
    }
}

impl TableReader {
    /// The former name of [`TableReader::mark_damaged`].
    #[deprecated(note = "it is called `mark_damaged` now")]
    pub fn condemn(&self, damage: &Damage) {
        self.mark_damaged(damage);
    }
}
