//! Pins that delay the removal of compacted records while a response still needs them.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

/// How long a slow client can delay the removal of compacted records.
pub(crate) const PIN_TIME_MAX: Duration = Duration::from_secs(120);

/// A guard that keeps records readable: while it exists, the records that later compactions drop
/// are not deleted from the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordPin {
    _count: Arc<()>,
}

/// Issues `RecordPin`s. The next compaction deletes no records while one of these pins exists.
/// Compactions delete in order, so all later ones wait as well.
#[derive(Debug, Default)]
pub(crate) struct PinSource(Arc<()>);

impl PinSource {
    pub(crate) fn pin(&self) -> RecordPin {
        RecordPin { _count: Arc::clone(&self.0) }
    }

    /// Returns a handle that counts the pins issued so far, and starts a new count.
    pub(crate) fn rotate(&mut self) -> Weak<()> {
        Arc::downgrade(&std::mem::take(&mut self.0))
    }
}

/// A copy of the state must not pin the records of the original.
impl Clone for PinSource {
    fn clone(&self) -> Self {
        Self::default()
    }
}
