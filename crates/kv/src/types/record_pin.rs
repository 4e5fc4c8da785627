//! Pins that delay the removal of compacted records while a response or a watcher needs them.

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
pub(crate) struct PinSource {
    expiring: Arc<()>,
    lasting: Arc<()>,
}

/// Counts the pins that were issued before one compaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct PinCount {
    expiring: Weak<()>,
    lasting: Weak<()>,
}

impl PinSource {
    /// A pin that expires [`PIN_TIME_MAX`] after the compaction. Its holder must detect that a
    /// record is missing.
    pub(crate) fn pin(&self) -> RecordPin {
        RecordPin { _count: Arc::clone(&self.expiring) }
    }

    /// A pin that never expires, because a scan cannot detect a missing record. Drop it within
    /// [`PIN_TIME_MAX`].
    pub(crate) fn lasting_pin(&self) -> RecordPin {
        RecordPin { _count: Arc::clone(&self.lasting) }
    }

    /// Returns the count of the pins issued so far, and starts a new one.
    pub(crate) fn rotate(&mut self) -> PinCount {
        let Self { expiring, lasting } = std::mem::take(self);
        PinCount { expiring: Arc::downgrade(&expiring), lasting: Arc::downgrade(&lasting) }
    }
}

/// A copy of the state must not pin the records of the original.
impl Clone for PinSource {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PinCount {
    /// Whether the removal must wait. `has_expired` means that [`PIN_TIME_MAX`] has passed.
    pub(crate) fn is_pinned(&self, has_expired: bool) -> bool {
        self.lasting.strong_count() > 0 || (self.expiring.strong_count() > 0 && !has_expired)
    }
}
