//! Deprecated methods of earlier releases, kept for compatibility.

use kvraft_base::{Checkpoint, Damage, Position, Records};

use crate::{Answer, Kv, PermissionKind, ReadCursor, RequestError, Versions, WorkBudget};

impl Kv {
    /// The former name of [`Kv::with_versions`].
    #[deprecated(note = "it is called `with_versions` now")]
    #[must_use]
    pub fn of_versions(versions: Versions) -> Self {
        Self::with_versions(versions)
    }

    /// The rows of [`Kv::pending_checkpoint`].
    #[deprecated(note = "use `pending_checkpoint`")]
    #[must_use]
    pub fn checkpoint(&self, size_bytes_max: usize) -> Option<Checkpoint> {
        self.pending_checkpoint(size_bytes_max).map(|pending| pending.checkpoint())
    }

    /// The limit for a deletion whose keys have not been counted.
    #[deprecated(note = "use `deletion_memory_max`, and the function `deletion_bytes_within`")]
    #[must_use]
    pub fn deletion_bytes_within(&self, memory_bytes: u64) -> Option<u64> {
        let memory_bytes = self.deletion_memory_max(memory_bytes)?;
        Some(crate::deletion_bytes_within(memory_bytes, u64::MAX))
    }

    /// The former name of [`Kv::on_checkpointed`].
    #[deprecated(note = "it is called `on_checkpointed` now")]
    pub fn settle(&mut self, applied: Position) {
        self.on_checkpointed(applied);
    }

    /// The former name of [`Kv::read_within`].
    #[deprecated(note = "it is called `read_within` now")]
    pub fn read_on(
        &self,
        records: &dyn Records,
        reading: &mut ReadCursor,
        budget: &mut WorkBudget,
    ) -> Result<Option<Result<Answer, RequestError>>, Damage> {
        self.read_within(records, reading, budget)
    }
}

impl PermissionKind {
    /// The former name of [`PermissionKind::from_number`].
    #[deprecated(note = "it is called `from_number` now")]
    #[must_use]
    pub fn of_number(number: i32) -> Option<Self> {
        Self::from_number(number)
    }
}

impl WorkBudget {
    /// The former name of [`WorkBudget::refund`].
    #[deprecated(note = "it is called `refund` now")]
    pub fn give_back(&mut self, part: Self) {
        self.refund(part);
    }
}
